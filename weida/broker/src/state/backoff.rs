//! Holds each requeued message back for its own backoff.
//!
//! Until a later message has been processed, the failure may be an outage of the consumers. The
//! message then keeps its place, and only probes pass it. Once it is *overtaken*, the others flow
//! past it, and it is delivered again when its backoff has ended.

use std::time::Duration;

use tokio::time::Instant;

use super::group::Group;
use super::log::Log;
use super::{ConsumerKey, QueueState};
use crate::codec::Codec;

/// The longest backoff of a message or a consumer, whatever the limits say.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(30);

impl Group {
    /// Returns the end of the backoff of a message that was requeued and not delivered since.
    pub(super) fn retry_at(&self, seq: u64) -> Option<Instant> {
        if self.retries.is_empty() {
            return None;
        }
        let at = self.failures.get(&seq)?.requeues?.retry_at;
        self.retries.contains(&(at, seq)).then_some(at)
    }

    pub(super) fn is_backing_off(&self, seq: u64) -> bool {
        self.retry_at(seq).is_some_and(|at| at > self.retry_clock)
    }

    pub(super) const fn is_overtaken(&self, seq: u64) -> bool {
        seq < self.processed_end
    }

    /// Removes a message from `retries`, and returns whether it was there.
    pub(super) fn end_backoff(&mut self, seq: u64) -> bool {
        self.retry_at(seq)
            .is_some_and(|at| self.retries.remove(&(at, seq)))
    }

    /// Like [`peek`](Self::peek), for the message that a consumer gets next.
    ///
    /// Retries take turns with other messages, or enough failing ones would occupy the consumers.
    pub(super) fn next_for(
        &mut self,
        log: &Log<impl Codec>,
        filter: &str,
        from: &mut u64,
    ) -> Option<u64> {
        if self.has_just_retried {
            let in_order = self.next_in_order(log, filter, from);
            in_order.or_else(|| self.next_retry(log, filter))
        } else {
            let retry = self.next_retry(log, filter);
            retry.or_else(|| self.next_in_order(log, filter, from))
        }
    }

    /// Returns the overtaken message whose backoff has ended first.
    fn next_retry(&self, log: &Log<impl Codec>, filter: &str) -> Option<u64> {
        let due = self.retries.range(..=(self.retry_clock, u64::MAX));
        due.map(|(_, seq)| *seq).find(|seq| {
            self.is_overtaken(*seq) && self.ready.contains(seq) && log.matches(*seq, filter)
        })
    }

    fn next_in_order(
        &mut self,
        log: &Log<impl Codec>,
        filter: &str,
        from: &mut u64,
    ) -> Option<u64> {
        loop {
            let seq = self.peek(log, filter, from)?;
            if !self.is_overtaken(seq) || self.retry_at(seq).is_none() {
                return (!self.is_backing_off(seq)).then_some(seq);
            }
            *from = seq + 1;
        }
    }
}

impl<C: Codec> QueueState<C> {
    /// Returns whether a message that a consumer holds has failed before, and has been overtaken. Its
    /// next failure then says nothing about the consumer.
    pub(crate) fn is_known_to_fail(&self, key: ConsumerKey, seq: u64) -> bool {
        let consumer = self.consumers.get(&key);
        let group = consumer.and_then(|consumer| self.groups.get(&consumer.attachment.group));
        group.is_some_and(|group| {
            let failures = group.failures.get(&seq);
            group.is_overtaken(seq) && failures.is_some_and(|failures| failures.requeues.is_some())
        })
    }

    /// Delivers the messages whose backoff has ended. Returns when the next one ends.
    pub(crate) fn retry_due(&mut self, now: Instant) -> Option<Instant> {
        while let Some(&(at, id)) = self.wakeups.first() {
            if at > now {
                return Some(at);
            }
            self.wakeups.pop_first();
            if let Some(group) = self.groups.get_mut(&id) {
                group.retry_clock = now;
                self.dispatch(id);
            }
        }
        None
    }

    /// Returns whether [`retry_due`](Self::retry_due) must be called earlier than it has said.
    pub(crate) fn take_has_earlier_retry(&mut self) -> bool {
        std::mem::take(&mut self.has_earlier_retry)
    }
}
