//! Reads messages from the stream when a pull cannot bring them: because they have reached
//! `max_deliver`, or because their delivery [ends the connection](crate::routes::source::losses).

use std::ops::RangeInclusive;

use tokio::time::Instant;
use tracing::{debug, info};
use weida_net::Disconnect;

use super::ConsumerSession;
use crate::client::{
    ApiError, JetStreamApi, RequestError, StoredMessage, get_message, next_message, reason,
};
use crate::codec::{Subject, matches};

/// Maximum number of messages to inspect in search of the missing ones.
const MAX_INSPECTED: usize = 512;

/// The result of reading the first message of a range.
enum Read {
    Received {
        seq: u64,
        bytes: usize,
    },
    /// The source holds this message already, or has acknowledged it.
    Known {
        seq: u64,
    },
    Empty,
    Failed,
}

impl ConsumerSession<'_> {
    /// Reads the unacknowledged messages that never arrived.
    pub(super) async fn read_missing(&mut self) -> Result<(), Disconnect> {
        let state = self.state().await?;
        let pending = &self.consumer.pending;
        let capacity = pending.capacity(self.consumer.spec.in_flight);
        let mut remaining = state.missing(pending).min(capacity.into());
        let mut free_bytes = self.consumer.source.settings().window_bytes;
        let mut last = state.ack_floor;
        for _ in 0..MAX_INSPECTED {
            if remaining == 0 || free_bytes == 0 || last >= state.last_stream_seq {
                break;
            }
            match self.read(last + 1..=state.last_stream_seq, 1).await? {
                Read::Received { seq, bytes } => {
                    let stream = &self.bound.stream;
                    info!(%stream, seq, "fetched a message that was in transit at repeated disconnects");
                    free_bytes = free_bytes.saturating_sub(bytes);
                    remaining -= 1;
                    last = seq;
                }
                Read::Known { seq } => last = seq,
                Read::Empty | Read::Failed => break,
            }
        }
        Ok(())
    }

    /// Reads the messages that have reached `max_deliver`, until the source holds `limit` messages.
    pub(super) async fn read_exhausted(&mut self, limit: u32) -> Result<(), Disconnect> {
        let Some(max_deliver) = self.bound.max_deliver else {
            return Ok(());
        };
        // An advisory may have arrived together with the state that ended the recovery.
        while let Some(advisory) = self.advisories.try_next() {
            self.consumer.exhausted.on_advisory(&self.bound, &advisory);
        }
        if let Some(scan) = self.consumer.exhausted.scan(&self.consumer.pending) {
            let api = self.api.clone();
            let bound = self.bound.clone();
            let filters = self.consumer.spec.filters.clone();
            let found = self.request(scan.run(&api, &bound, &filters)).await?;
            check_open(&found)?;
            self.consumer.exhausted.on_scan(found);
        }
        let source = &self.consumer.source;
        let window_bytes = source.settings().window_bytes;
        let mut free_bytes = window_bytes.saturating_sub(source.backlog_bytes());
        while self.consumer.pending.capacity(limit) > 0
            && free_bytes > 0
            && let Some(seq) = self.consumer.exhausted.first()
        {
            match self.read(seq..=seq, max_deliver).await? {
                Read::Received { bytes, .. } => {
                    self.context.metrics.max_deliveries.inc();
                    free_bytes = free_bytes.saturating_sub(bytes);
                }
                Read::Known { .. } | Read::Empty => {}
                Read::Failed => {
                    self.consumer.exhausted.pause();
                    break;
                }
            }
            self.consumer.exhausted.remove(seq);
        }
        Ok(())
    }

    /// Receives the consumer's first message in `range`, as its delivery number `delivered`.
    async fn read(
        &mut self,
        range: RangeInclusive<u64>,
        delivered: u64,
    ) -> Result<Read, Disconnect> {
        let seq = *range.start();
        if self.is_known(seq) {
            return Ok(Read::Known { seq });
        }
        let api = self.api.clone();
        let stream = self.bound.stream.clone();
        let filters = self.consumer.spec.filters.clone();
        let request = first_selected(&api, &stream, range, &filters);
        let found = self.request(request).await?;
        check_open(&found)?;
        let stored = match found {
            Ok(Some(stored)) => stored,
            Ok(None) => return Ok(Read::Empty),
            Err(error) => {
                debug!(%error, seq, "failed to read a message from the stream");
                return Ok(Read::Failed);
            }
        };
        let seq = stored.revision;
        if self.is_known(seq) {
            return Ok(Read::Known { seq });
        }
        let message = stored.into_delivery(self.bound.ack_subject(delivered, seq, seq));
        let bytes = message.size;
        self.consumer
            .receive(message, Instant::now(), &self.context.metrics);
        Ok(Read::Received { seq, bytes })
    }

    fn is_known(&self, seq: u64) -> bool {
        self.consumer.pending.contains(seq) || self.consumer.pending.was_confirmed(seq)
    }
}

/// Fails if the connection has ended in a response, so that later messages do not pass it.
fn check_open<T>(response: &Result<T, ApiError>) -> Result<(), Disconnect> {
    if matches!(response, Err(ApiError::Request(RequestError::Closed))) {
        return Err(reason::LOST);
    }
    Ok(())
}

/// Returns the first message in `range` that a consumer with these filters receives.
async fn first_selected(
    api: &JetStreamApi,
    stream: &str,
    range: RangeInclusive<u64>,
    filters: &[Subject],
) -> Result<Option<StoredMessage>, ApiError> {
    let mut filters: Vec<&str> = filters.iter().map(Subject::as_str).collect();
    if filters.is_empty() {
        filters.push(">");
    }
    let (first, last) = range.into_inner();
    if first == last {
        let is_selected = |stored: &StoredMessage| {
            filters
                .iter()
                .any(|filter| matches(filter, &stored.subject))
        };
        return Ok(get_message(api, stream, first).await?.filter(is_selected));
    }
    let mut found = Vec::new();
    for filter in filters {
        found.extend(next_message(api, stream, first, filter).await?);
    }
    found.retain(|stored| stored.revision <= last);
    Ok(found.into_iter().min_by_key(|stored| stored.revision))
}
