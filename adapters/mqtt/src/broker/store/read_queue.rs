//! Reloads queued copies that were spilled to the store.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use tracing::warn;
use weida_engine::store::KeyRange;
use weida_engine::store::StoreClock;
use weida_engine::{Store, StoreError};

use super::keys;
use super::rows::{MessageRow, QueueBody, QueueRow, decode_row};
use crate::broker::session::MessageCopy;
use crate::broker::session::message::{ContentLocation, Message};
use crate::broker::session::stored_key::QueueId;
use crate::codec::{QoS, SubscriptionId};

/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Rows per scan.
const PAGE_ROWS: usize = 64;

/// Reads copies of one queue, retrying until the store responds. Skips missing and corrupt rows.
pub(super) async fn read_copies(
    store: Arc<dyn Store>,
    clock: StoreClock,
    queue_id: QueueId,
    copies: RangeInclusive<u64>,
) -> Vec<MessageCopy> {
    let mut logged = false;
    loop {
        match try_read(&*store, &clock, queue_id, &copies).await {
            Ok(copies) => return copies,
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    warn!(err = %error, "failed to read queued messages from the store, retrying");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn try_read(
    store: &dyn Store,
    clock: &StoreClock,
    queue_id: QueueId,
    copies: &RangeInclusive<u64>,
) -> Result<Vec<MessageCopy>, StoreError> {
    let last = keys::queued(queue_id, *copies.end());
    let mut range = KeyRange {
        start: keys::queued(queue_id, *copies.start()),
        end: KeyRange::prefix(last).end,
    };
    let mut loaded = Vec::new();
    loop {
        let rows = store.scan(range.clone(), PAGE_ROWS).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(loaded);
        };
        range = range.after(last);
        for (key, record) in rows {
            let row: Result<QueueRow<'_>, _> = decode_row(&key, &record);
            let (Ok(row), Some(seq)) = (row, keys::number_of(&key)) else {
                continue;
            };
            if let Some(message) = load_message(store, clock, row.body).await? {
                let ids = row.subscription_ids.into_iter();
                loaded.push(MessageCopy {
                    retain: row.retain,
                    subscription_ids: ids.filter_map(SubscriptionId::new).collect(),
                    seq,
                    queue_id: Some(queue_id),
                    stored_seq: seq,
                    ..MessageCopy::new(message, QoS::from_bits(row.qos).unwrap_or_default())
                });
            }
        }
    }
}

pub(super) async fn load_message(
    store: &dyn Store,
    clock: &StoreClock,
    body: QueueBody<'_>,
) -> Result<Option<Arc<Message>>, StoreError> {
    Ok(match body {
        QueueBody::Released => None,
        QueueBody::Own(row) => decode_message(*row, clock, ContentLocation::Inline),
        QueueBody::Shared(id) => {
            let key = keys::body(id);
            let record: Option<Bytes> = store.get(key.clone()).await?;
            let row: Option<MessageRow<'_>> =
                record.and_then(|record| decode_row(&key, &record).ok());
            row.and_then(|row| decode_message(row, clock, ContentLocation::Shared(id)))
        }
    })
}

/// Converts a row to a message. Returns `None` if the row is not a valid MQTT message.
pub(super) fn decode_message(
    row: MessageRow<'_>,
    clock: &StoreClock,
    location: ContentLocation,
) -> Option<Arc<Message>> {
    let expires_at = row.expires_at;
    let has_timeout = row.has_timeout;
    let (publish, _) = row.into_publish()?;
    let mut message = Message::restored(publish, expires_at, clock);
    message.has_timeout = has_timeout;
    message.store_as(|| location);
    Some(Arc::new(message))
}
