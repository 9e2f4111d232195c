//! Recovers exhausted messages: those that have reached the consumer's `max_deliver` and that the
//! server will not redeliver. They are fetched directly from the stream.
//!
//! The source does not NAK a message when delivery fails, so only crashes, restarts and other
//! clients count toward the limit. The server sends one advisory for each exhausted message, which
//! only current subscribers receive.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use tracing::{error, warn};

use crate::client::{
    ApiError, BoundConsumer, ClientHandle, IncomingMessage, JetStreamApi, RequestError,
    SubscriptionReader, consumer_state, next_message,
};
use crate::codec::{QueueGroup, Subject};
use crate::routes::source::advisory::ADVISORIES;
use crate::state::{ConsumerState, PendingAcks};

/// Maximum number of messages that a scan finds.
const MAX_SCANNED: usize = 4096;
/// Maximum number of tracked sequences.
const MAX_SEQUENCES: usize = 65_536;

/// The exhausted messages that have yet to be fetched from the stream.
#[derive(Debug, Default)]
pub(super) struct ExhaustedMessages {
    sequences: BTreeSet<u64>,
    /// The consumer's state at connect time. `Some` until the stream has been scanned for messages
    /// that were exhausted before that.
    pending_scan: Option<ConsumerState>,
    /// Whether every unacknowledged message counts as exhausted. With a `max_deliver` of 1, servers
    /// since 2.12 do not report how many there are.
    resends_all: bool,
    /// Set after an inconclusive scan or a failed fetch, respectively. Both flags are cleared
    /// periodically.
    is_scan_paused: bool,
    is_fetch_paused: bool,
}

impl ExhaustedMessages {
    pub(super) fn has_work(&self, bound: &BoundConsumer) -> bool {
        bound.max_deliver.is_some() && (self.is_scan_due() || self.first().is_some())
    }

    const fn is_scan_due(&self) -> bool {
        self.pending_scan.is_some() && !self.is_scan_paused
    }

    /// Schedules a scan, because advisories are missed while there is no connection.
    pub(super) fn on_connect(
        &mut self,
        state: &ConsumerState,
        bound: &BoundConsumer,
        is_at_most_once: bool,
    ) {
        let earlier = self.pending_scan.unwrap_or(*state);
        self.pending_scan = bound.max_deliver.map(|_| ConsumerState {
            ack_floor: earlier.ack_floor,
            ..*state
        });
        self.resends_all = bound.max_deliver == Some(1) && !is_at_most_once;
        if self.resends_all {
            warn!(
                stream = %bound.stream,
                consumer = %bound.name,
                "consumer has max_deliver = 1, so a kill or a lost connection can lose messages; \
                 set max_deliver to -1"
            );
        }
    }

    /// Prepares a scan, if one is due.
    pub(super) fn scan(&self, pending: &PendingAcks) -> Option<ExhaustedScan> {
        if self.is_scan_paused {
            return None;
        }
        let at_connect = self.pending_scan?;
        let redelivered = pending.unacked().filter(|message| message.delivered > 1);
        Some(ExhaustedScan {
            at_connect,
            resends_all: self.resends_all,
            known: (redelivered.count() + self.sequences.len()) as u64,
        })
    }

    pub(super) fn on_scan(&mut self, found: Result<Option<Vec<u64>>, ApiError>) {
        match found {
            Ok(Some(sequences)) => {
                self.pending_scan = None;
                self.sequences.extend(sequences);
            }
            Ok(None) | Err(_) => self.is_scan_paused = true,
        }
    }

    pub(super) fn on_advisory(&mut self, bound: &BoundConsumer, advisory: &IncomingMessage) {
        if let Ok(advisory) = serde_json::from_slice::<Json>(&advisory.payload)
            && let Some(seq) = advisory["stream_seq"].as_u64()
        {
            warn!(stream = %bound.stream, seq, "message reached max_deliver");
            self.insert(seq);
        }
    }

    pub(super) fn insert(&mut self, seq: u64) {
        if self.sequences.len() < MAX_SEQUENCES {
            self.sequences.insert(seq);
        }
    }

    /// Returns the next message to fetch.
    pub(super) fn first(&self) -> Option<u64> {
        if self.is_fetch_paused {
            return None;
        }
        self.sequences.first().copied()
    }

    pub(super) fn remove(&mut self, seq: u64) {
        self.sequences.remove(&seq);
    }

    pub(super) const fn pause(&mut self) {
        self.is_fetch_paused = true;
    }

    pub(super) const fn resume(&mut self) {
        self.is_scan_paused = false;
        self.is_fetch_paused = false;
    }
}

/// Subscribes to the consumer's `max_deliver` advisories. A queue group ensures that only one
/// gateway receives each advisory.
pub(super) async fn subscribe(
    client: &ClientHandle,
    bound: &BoundConsumer,
) -> Result<SubscriptionReader, RequestError> {
    let subject = format!("{ADVISORIES}{}.{}", bound.stream, bound.name);
    let group = QueueGroup::parse("weida-gateway").ok();
    client.subscribe(&subject, group.as_ref()).await
}

/// A search for exhausted messages whose advisory was missed.
pub(super) struct ExhaustedScan {
    at_connect: ConsumerState,
    resends_all: bool,
    /// The number of redelivered or exhausted messages that the source already tracks.
    known: u64,
}

impl ExhaustedScan {
    /// Returns the messages that may be exhausted, or `None` if that cannot be decided yet.
    ///
    /// A work queue keeps exactly the unacknowledged messages. For other streams the server reports
    /// only how many there are, as redelivered messages, so all messages above the ack floor are
    /// resent.
    pub(super) async fn run(
        self,
        api: &JetStreamApi,
        bound: &BoundConsumer,
        filters: &[Subject],
    ) -> Result<Option<Vec<u64>>, ApiError> {
        let BoundConsumer { stream, name, .. } = bound;
        let info = api
            .request(&format!("STREAM.INFO.{stream}"), &json!({}))
            .await?;
        let state = consumer_state(api, bound).await?;
        let missed = state.redelivered.saturating_sub(self.known);
        let is_work_queue = info["config"]["retention"] == "workqueue";
        let start = self.at_connect;
        let resends_all = self.resends_all && start.last_consumer_seq > 0;
        let range = if is_work_queue {
            // A pending message is indistinguishable from an exhausted one.
            if state.ack_pending > 0 {
                return Ok(None);
            }
            1..=state.last_stream_seq
        } else {
            if missed == 0 && !resends_all {
                return Ok(Some(Vec::new()));
            }
            start.ack_floor + 1..=start.last_stream_seq
        };
        let mut found = Vec::new();
        let all = filters.is_empty().then_some(">");
        for filter in filters.iter().map(Subject::as_str).chain(all) {
            let mut next = *range.start();
            while range.contains(&next)
                && found.len() < MAX_SCANNED
                && let Some(message) = next_message(api, stream, next, filter).await?
                && range.contains(&message.revision)
            {
                found.push(message.revision);
                next = message.revision + 1;
            }
        }
        let mut lost = missed.saturating_sub(found.len() as u64);
        // A consumer that starts in the middle of the stream has an ack floor of 0 at first. The
        // scan then also finds messages that were never delivered, so keep only the newest.
        let deliveries = usize::try_from(start.last_consumer_seq).unwrap_or(usize::MAX);
        if found.len() > deliveries && !is_work_queue {
            if found.len() == MAX_SCANNED {
                found.clear();
                lost = start.last_consumer_seq;
            }
            found.sort_unstable_by_key(|seq| Reverse(*seq));
            found.truncate(deliveries);
        }
        if !found.is_empty() {
            let messages = found.len();
            warn!(%stream, messages, "resending messages that may have reached max_deliver");
        }
        if lost > 0 && !is_work_queue {
            error!(
                %stream,
                consumer = %name,
                messages = lost,
                "messages reached max_deliver unacknowledged and cannot be identified; they remain \
                 in the stream. Set max_deliver to -1"
            );
        }
        Ok(Some(found))
    }
}
