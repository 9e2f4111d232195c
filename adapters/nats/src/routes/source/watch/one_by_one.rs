//! Reads a bucket's changes through the JSON API, to get past a value with malformed headers.
//!
//! async-nats closes the connection when a watch delivers such a value, and so would every new watch.

use super::{BucketSource, MAX_IN_FLIGHT};
use crate::client::{ApiError, JetStreamApi, StoredMessage, last_message, next_message};
use crate::codec::Subject;
use crate::metrics::BrokerMetrics;
use crate::state::AckSubject;

impl BucketSource {
    /// Forwards what a watch would deliver: the changes `after` a revision, or else the last change
    /// of each key.
    pub(super) async fn read_one_by_one(
        &mut self,
        api: &JetStreamApi,
        filter: &Subject,
        after: Option<u64>,
        metrics: &BrokerMetrics,
    ) -> Result<(), ApiError> {
        let stream = self.stream.clone();
        let only_last = after.is_none();
        let next_after = |revision| next_change(api, &stream, filter, revision, only_last);
        let mut next = next_after(after.unwrap_or(0)).await?;
        while let Some(change) = next {
            let revision = change.revision;
            let time = change.timestamp;
            next = next_after(revision).await?;
            while self.source.outstanding() >= MAX_IN_FLIGHT as usize {
                self.source.acks(&mut self.acks).await;
                self.on_acks();
            }
            let pending = u8::from(next.is_some());
            let reply = format!("$JS.ACK.{stream}.watch.1.{revision}.{revision}.{time}.{pending}");
            let ack_subject = AckSubject::parse(&reply).map_err(|_| ApiError::Malformed)?;
            self.on_change(change.into_delivery(reply), &ack_subject, metrics);
        }
        Ok(())
    }
}

/// Returns the first change after `revision`. With `only_last`, skips a key's older changes.
async fn next_change(
    api: &JetStreamApi,
    stream: &str,
    filter: &Subject,
    mut revision: u64,
    only_last: bool,
) -> Result<Option<StoredMessage>, ApiError> {
    while let Some(change) = next_message(api, stream, revision + 1, filter.as_str()).await? {
        revision = change.revision;
        let last = if only_last {
            last_message(api, stream, &change.subject).await?
        } else {
            None
        };
        if last.is_none_or(|last| last.revision == revision) {
            return Ok(Some(change));
        }
    }
    Ok(None)
}
