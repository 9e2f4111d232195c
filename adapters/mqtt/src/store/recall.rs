//! Copies that were left to the store, back for their client. [mqtt 12.1]

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use tracing::warn;
use weida_bridge::store::KeyRange;
use weida_bridge::{Store, StoreError};

use super::clock::Clock;
use super::keys::{self, Lane};
use super::rows::{Body, MessageRow, QueueRow, open};
use crate::codec::{QoS, SubscriptionId};
use crate::router::{Message, Stored};
use crate::session::MessageCopy;

/// How long a store is left alone that did not answer.
const PAUSE: Duration = Duration::from_millis(200);

/// Rows of one look at the store.
const PAGE: usize = 64;

/// Reads copies of one lane. Rows that are missing or damaged are left out.
pub(super) async fn recall(
    store: Arc<dyn Store>,
    clock: Clock,
    lane: Lane,
    copies: RangeInclusive<u64>,
) -> Vec<MessageCopy> {
    let mut told = false;
    loop {
        match read(&*store, &clock, lane, &copies).await {
            Ok(copies) => return copies,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    warn!(err = %error, "failed to read queued messages from the store, retrying");
                }
                sleep(PAUSE).await;
            }
        }
    }
}

async fn read(
    store: &dyn Store,
    clock: &Clock,
    lane: Lane,
    copies: &RangeInclusive<u64>,
) -> Result<Vec<MessageCopy>, StoreError> {
    let last = keys::queued(lane, *copies.end());
    let mut range = KeyRange {
        start: keys::queued(lane, *copies.start()),
        end: KeyRange::prefix(last).end,
    };
    let mut read = Vec::new();
    loop {
        let rows = store.scan(range.clone(), PAGE).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(read);
        };
        range = range.after(last);
        for (key, record) in rows {
            let row: Result<QueueRow<'_>, _> = open(&key, &record);
            let (Ok(row), Some(seq)) = (row, keys::number_of(&key)) else {
                continue;
            };
            if let Some(message) = content(store, clock, row.body).await? {
                let ids = row.subscription_ids.into_iter();
                read.push(MessageCopy {
                    retain: row.retain,
                    subscription_ids: ids.filter_map(SubscriptionId::new).collect(),
                    seq,
                    lane: Some(lane),
                    ..MessageCopy::new(message, QoS::from_bits(row.qos).unwrap_or_default())
                });
            }
        }
    }
}

pub(super) async fn content(
    store: &dyn Store,
    clock: &Clock,
    body: Body<'_>,
) -> Result<Option<Arc<Message>>, StoreError> {
    Ok(match body {
        Body::Released => None,
        Body::Own(row) => message(*row, clock, Stored::Own),
        Body::Shared(id) => {
            let key = keys::body(id);
            let record: Option<Bytes> = store.get(key.clone()).await?;
            let row: Option<MessageRow<'_>> = record.and_then(|record| open(&key, &record).ok());
            row.and_then(|row| message(row, clock, Stored::Shared(id)))
        }
    })
}

/// A message as it was; `None` when no client could have published it.
pub(super) fn message(row: MessageRow<'_>, clock: &Clock, place: Stored) -> Option<Arc<Message>> {
    let expires_at = row.expires_at.map(|at| clock.instant(at));
    let (publish, _) = row.into_publish()?;
    let message = Message::until(publish, Instant::now(), expires_at);
    message.store_as(|| place);
    Some(Arc::new(message))
}
