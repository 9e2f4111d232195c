//! Decides which messages go into the next request.
//!
//! Concurrent requests can overtake each other. To keep the order, a key has messages in at most
//! one request at a time, and a request never takes a message ahead of an earlier one of its key.

use std::collections::VecDeque;
use std::time::Duration;

use http::Uri;
use rustc_hash::FxHashSet;
use tokio::time::Instant;
use weida_engine::engine::KeyHealth;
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

/// The messages for the next request. It is kept while that fills up, so that an arrival does not
/// cost a pass over thousands of earlier messages.
#[derive(Debug, Default)]
struct Selection {
    /// How many messages of the queue were examined.
    examined: usize,
    /// The positions of the selected ones.
    positions: Vec<usize>,
    /// Their size, with a separator after each.
    bytes: usize,
    is_full: bool,
    /// The keys of which a message was skipped.
    skipped: FxHashSet<u64>,
    /// Whether the caller has held a message back. It may decide otherwise the next time.
    is_provisional: bool,
}

impl Selection {
    fn clear(&mut self) {
        self.examined = 0;
        self.positions.clear();
        self.bytes = 0;
        self.is_full = false;
        self.skipped.clear();
        self.is_provisional = false;
    }
}

/// The messages that the sink has received and not yet sent.
#[derive(Debug)]
pub(super) struct Outbox {
    queue: VecDeque<(Delivery, Uri)>,
    /// The keys of the requests in flight. Empty unless `is_ordered`.
    busy: FxHashSet<u64>,
    next: Selection,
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
            next: Selection::default(),
            is_ordered,
            is_flushing: false,
            max_messages: batch.map_or(1, |batch| batch.max_messages()),
            max_bytes: batch.map_or(usize::MAX, |batch| batch.max_bytes.get()),
            max_delay: batch.map_or(Duration::ZERO, |batch| batch.max_delay.get()),
        }
    }

    /// Returns how many more messages it takes to fill `requests` requests.
    /// The messages of keys below the `lowest` health cannot fill them.
    pub(super) fn room(&self, requests: usize, lowest: KeyHealth) -> usize {
        let mut queued = self.queue.len();
        if lowest > KeyHealth::Silent {
            let held = self
                .queue
                .iter()
                .filter(|(message, _)| message.health < lowest);
            queued -= held.count();
        }
        (requests * self.max_messages).saturating_sub(queued)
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
        let is_held_back = self.oldest().is_some_and(|(oldest, _)| !may_send(oldest));
        if self.next.is_provisional || is_held_back {
            self.next.clear();
        }
        self.select(may_send);
        let Some((oldest, target)) = self.oldest() else {
            return NextRequest::None;
        };
        let due = oldest.envelope.received_at + self.max_delay;
        if !self.next.is_full && !self.is_flushing && now < due {
            return NextRequest::At(due);
        }
        let target = target.clone();
        let messages = self.take_selected();
        if self.is_ordered {
            self.busy.extend(messages.iter().map(|message| message.key));
        }
        NextRequest::Ready(Batch { target, messages })
    }

    /// Returns the first selected message.
    fn oldest(&self) -> Option<&(Delivery, Uri)> {
        self.queue.get(*self.next.positions.first()?)
    }

    /// Examines further messages, until the next request is full.
    fn select(&mut self, may_send: impl Fn(&Delivery) -> bool) {
        let next = &mut self.next;
        while !next.is_full
            && let Some((delivery, target)) = self.queue.get(next.examined)
        {
            let position = next.examined;
            next.examined += 1;
            if self.busy.contains(&delivery.key) || next.skipped.contains(&delivery.key) {
                continue;
            }
            if !may_send(delivery) {
                next.is_provisional = true;
                next.skipped.extend(self.is_ordered.then_some(delivery.key));
                continue;
            }
            let first = next.positions.first().map(|first| &self.queue[*first].1);
            if first.is_some_and(|first| first != target) {
                next.skipped.extend(self.is_ordered.then_some(delivery.key));
                continue;
            }
            next.bytes += delivery.envelope.payload.len() + 1;
            // An array has one more byte at its end.
            let body_bytes = next.bytes + 1;
            if first.is_none() || body_bytes <= self.max_bytes {
                next.positions.push(position);
            }
            next.is_full =
                body_bytes >= self.max_bytes || next.positions.len() == self.max_messages;
        }
    }

    fn take_selected(&mut self) -> Vec<Delivery> {
        let mut messages = Vec::with_capacity(self.next.positions.len());
        let mut passed = Vec::new();
        for position in &self.next.positions {
            let gap = position - messages.len() - passed.len();
            passed.extend(self.queue.drain(..gap));
            messages.extend(self.queue.pop_front().map(|(delivery, _)| delivery));
        }
        for entry in passed.into_iter().rev() {
            self.queue.push_front(entry);
        }
        self.next.clear();
        messages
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
        self.next.clear();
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
        self.next.clear();
        self.queue.drain(..).map(|(delivery, _)| delivery.id)
    }
}
