//! Holds each requeued message back for its own backoff.
//!
//! At first the failure may be an outage of the consumers, so the message also holds back the later
//! ones of its topic. It is *overtaken* when one of those has been processed, or when it has failed
//! again after a later message of any topic was. Its topic then flows past it.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;

use super::group::Group;
use super::log::Log;
use super::{ConsumerKey, QueueState};
use crate::codec::Codec;

/// The longest backoff of a message or a consumer, whatever the limits say.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The most messages that are held back by their topics and passed in one search.
const MAX_PASSED: usize = 1024;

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

    pub(super) fn is_overtaken(&self, seq: u64) -> bool {
        let requeues = self
            .failures
            .get(&seq)
            .and_then(|failures| failures.requeues);
        requeues.is_some_and(|requeues| requeues.is_overtaken)
    }

    /// Marks a requeued message as overtaken if the last processed one is a later one of its topic.
    fn check_overtaken(&mut self, seq: u64, topic: &str) {
        if let Some((last, last_topic)) = &self.last_processed
            && *last > seq
            && **last_topic == *topic
            && let Some(failures) = self.failures.get_mut(&seq)
            && let Some(requeues) = &mut failures.requeues
        {
            requeues.is_overtaken = true;
        }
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
        if self.retries.is_empty() {
            return self.peek(log, filter, from);
        }
        // This comes first, because it finds the messages that have been overtaken.
        let in_order = self.next_in_order(log, filter, from);
        if self.has_just_retried && in_order.is_some() {
            return in_order;
        }
        self.next_retry(log, filter).or(in_order)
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
        let mut held_topics = HashSet::new();
        let mut passed = 0;
        let mut position = *from;
        while passed < MAX_PASSED {
            let next = self.peek(log, filter, &mut position);
            if passed == 0 {
                *from = position;
            }
            let seq = next?;
            position = seq + 1;
            let topic = log.row(seq).map_or("", |row| &row.topic);
            if self.retry_at(seq).is_some() {
                self.check_overtaken(seq, topic);
                if self.is_overtaken(seq) {
                    continue;
                }
            }
            if !self.is_backing_off(seq) && !held_topics.contains(topic) {
                return Some(seq);
            }
            held_topics.insert(topic);
            passed += 1;
        }
        None
    }
}

impl<C: Codec> QueueState<C> {
    /// Returns whether a message that a consumer holds has failed before, and has been overtaken. Its
    /// next failure then says nothing about the consumer.
    pub(crate) fn is_known_to_fail(&self, key: ConsumerKey, seq: u64) -> bool {
        let consumer = self.consumers.get(&key);
        let group = consumer.and_then(|consumer| self.groups.get(&consumer.attachment.group));
        group.is_some_and(|group| group.is_overtaken(seq))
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
