//! Decides which messages go into the next request.
//!
//! Concurrent requests can overtake each other. To keep the order, a key has messages in at most
//! one request at a time, and a request never takes a message ahead of an earlier one of its key.

use std::collections::VecDeque;
use std::time::Duration;

use http::Uri;
use rustc_hash::FxHashSet;
use tokio::time::Instant;
use weida_engine::{Delivery, DeliveryId};

use crate::config::broker::BatchConfig;

/// The messages of one request. It has at least one.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) target: Uri,
    pub(super) messages: Vec<Delivery>,
}

/// The result of [`Outbox::pop`].
#[derive(Debug)]
pub(super) enum NextRequest {
    Ready(Batch),
    /// A batch is due at this time, unless it fills up earlier.
    At(Instant),
    None,
}

/// The messages that the sink has received and not yet sent.
#[derive(Debug)]
pub(super) struct Outbox {
    queue: VecDeque<(Delivery, Uri)>,
    /// The keys of the requests in flight. Empty unless `is_ordered`.
    busy: FxHashSet<u64>,
    /// The keys of which `pop` has skipped a message.
    skipped: FxHashSet<u64>,
    /// The positions in `queue` that `pop` has selected.
    selected: Vec<usize>,
    pub(super) is_ordered: bool,
    /// Whether a batch is due at once.
    pub(super) is_flushing: bool,
    max_messages: usize,
    max_bytes: usize,
    max_delay: Duration,
}

impl Outbox {
    pub(super) fn new(is_ordered: bool, batch: Option<&BatchConfig>) -> Self {
        Self {
            queue: VecDeque::new(),
            busy: FxHashSet::default(),
            skipped: FxHashSet::default(),
            selected: Vec::new(),
            is_ordered,
            is_flushing: false,
            max_messages: batch.map_or(1, |batch| batch.max_messages.get()),
            max_bytes: batch.map_or(usize::MAX, |batch| batch.max_bytes.get()),
            max_delay: batch.map_or(Duration::ZERO, |batch| batch.max_delay.get()),
        }
    }

    /// Returns how many more messages it takes to fill `requests` requests.
    pub(super) fn room(&self, requests: usize) -> usize {
        (requests * self.max_messages).saturating_sub(self.queue.len())
    }

    pub(super) fn push(&mut self, delivery: Delivery, target: Uri) {
        self.queue.push_back((delivery, target));
    }

    /// Takes the oldest message that can be sent, with the later ones that fit into its request.
    pub(super) fn pop(
        &mut self,
        may_send: impl Fn(&Delivery) -> bool,
        now: Instant,
    ) -> NextRequest {
        self.skipped.clear();
        self.selected.clear();
        // One byte for each separator, and one for the end of an array.
        let mut bytes = 1;
        let mut is_full = false;
        for (index, (delivery, target)) in self.queue.iter().enumerate() {
            let is_behind =
                self.busy.contains(&delivery.key) || self.skipped.contains(&delivery.key);
            if is_behind || !may_send(delivery) {
                continue;
            }
            let first = self.selected.first().map(|first| &self.queue[*first].1);
            if first.is_some_and(|first| first != target) {
                self.skipped.extend(self.is_ordered.then_some(delivery.key));
                continue;
            }
            bytes += delivery.envelope.payload.len() + 1;
            if first.is_none() || bytes <= self.max_bytes {
                self.selected.push(index);
            }
            is_full = bytes >= self.max_bytes || self.selected.len() == self.max_messages;
            if is_full {
                break;
            }
        }
        let Some((oldest, target)) = self.selected.first().map(|first| &self.queue[*first]) else {
            return NextRequest::None;
        };
        let due = oldest.envelope.received_at + self.max_delay;
        if !is_full && !self.is_flushing && now < due {
            return NextRequest::At(due);
        }
        let target = target.clone();
        let mut messages = Vec::with_capacity(self.selected.len());
        for (removed, index) in self.selected.iter().enumerate() {
            messages.extend(
                self.queue
                    .remove(index - removed)
                    .map(|(delivery, _)| delivery),
            );
        }
        if self.is_ordered {
            self.busy.extend(messages.iter().map(|message| message.key));
        }
        NextRequest::Ready(Batch { target, messages })
    }

    /// Records that a request has ended. Removes and returns the later messages of the keys that
    /// have `failed`, which must not overtake the messages that the route sends again.
    pub(super) fn finish(
        &mut self,
        batch: &[Delivery],
        failed: &FxHashSet<u64>,
    ) -> Vec<DeliveryId> {
        let mut returned = Vec::new();
        if !self.is_ordered {
            return returned;
        }
        for message in batch {
            self.busy.remove(&message.key);
        }
        if !failed.is_empty() {
            self.queue.retain(|(delivery, _)| {
                let is_behind = failed.contains(&delivery.key);
                returned.extend(is_behind.then_some(delivery.id));
                !is_behind
            });
        }
        returned
    }

    /// Removes all messages that have not been sent.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = DeliveryId> {
        self.queue.drain(..).map(|(delivery, _)| delivery.id)
    }
}
