//! Tells a broker that has stopped accepting messages from a message that it will never accept.
//!
//! MQTT 5 answers both with Not Authorized, and MQTT 3.1.1 by closing the connection. A topic that
//! was never allowed is a fault of the message. If the broker used to accept the topic, a mistake in
//! its ACL or a full queue is more likely, so the route should wait.

use std::hash::BuildHasher;

use rustc_hash::{FxBuildHasher, FxHashSet};

use crate::codec::TopicName;

/// The number of most recent topics that are always remembered. The table holds twice as many.
const MAX_TOPICS: usize = 16_384;
/// The number of topics that are kept across a restart.
const MAX_STORED: usize = 4096;
/// A payload up to this size is never suspected of exceeding a limit of the broker.
const SMALL_BYTES: usize = 1024;

/// The topics that a broker has accepted, as hashes.
#[derive(Debug, Default)]
pub(crate) struct AcceptedTopics {
    topics: FxHashSet<u64>,
    /// What `topics` held when it was last full, or what an earlier process stored.
    older: FxHashSet<u64>,
    /// The number of topics that were added since the table was stored.
    unstored: usize,
    /// The size of the largest payload that this process got accepted.
    largest: Option<usize>,
    /// Whether one of the topics was denied, and nothing has been accepted since.
    is_withdrawn: bool,
    /// Whether nothing has been accepted since a message was lost at its first attempt.
    is_failing: bool,
}

impl AcceptedTopics {
    pub(super) fn hash(topic: &TopicName) -> u64 {
        FxBuildHasher.hash_one(topic.as_bytes())
    }

    pub(crate) fn restore(&mut self, stored: &[u64]) {
        self.older.extend(stored);
    }

    /// Returns whether enough topics are new to store the table again. A crash forgets the rest.
    pub(crate) fn should_store(&self, is_disconnected: bool) -> bool {
        if is_disconnected {
            return self.unstored > 0;
        }
        self.unstored > self.topics.len() / 32
    }

    /// Returns the topics to store.
    pub(crate) fn take_snapshot(&mut self) -> Vec<u64> {
        self.unstored = 0;
        let topics = self
            .topics
            .iter()
            .chain(self.older.difference(&self.topics));
        topics.copied().take(MAX_STORED).collect()
    }

    pub(super) fn record_accepted(&mut self, topic: u64, bytes: usize) {
        self.is_withdrawn = false;
        self.is_failing = false;
        self.largest = self.largest.max(Some(bytes));
        if self.topics.len() >= MAX_TOPICS {
            self.older = std::mem::take(&mut self.topics);
        }
        if self.topics.insert(topic) && !self.older.contains(&topic) {
            self.unstored += 1;
        }
    }

    /// Records a denial, and returns whether it may be due to a withdrawn permission.
    pub(super) fn record_denied(&mut self, topic: u64) -> bool {
        self.is_withdrawn |= self.topics.contains(&topic) || self.older.contains(&topic);
        self.is_withdrawn
    }

    /// Records that an MQTT 3.1.1 connection ended with a message in flight. Returns whether the
    /// broker may be at fault: it accepts nothing, or it used to accept such a message.
    pub(super) fn record_lost(&mut self, topic: u64, bytes: usize, is_first: bool) -> bool {
        self.is_failing |= is_first;
        let is_outsized = |largest: usize| bytes > SMALL_BYTES.max(2 * largest);
        !self.largest.is_some_and(is_outsized) && (self.record_denied(topic) || self.is_failing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_topics_are_forgotten() {
        let mut accepted = AcceptedTopics::default();
        let max = MAX_TOPICS as u64;
        for topic in 0..=2 * max {
            accepted.record_accepted(topic, 0);
        }
        assert!(!accepted.record_denied(0));
        assert!(accepted.record_denied(max + 1));
    }

    #[test]
    fn lost_message_is_blamed_only_if_it_differs_from_what_the_broker_accepts() {
        let mut accepted = AcceptedTopics::default();
        assert!(accepted.record_lost(1, 1 << 20, true), "nothing works");
        accepted.record_accepted(2, 10);
        assert!(!accepted.record_lost(1, 10, false), "another topic works");
        assert!(!accepted.record_lost(2, 1 << 20, true), "too large");
        accepted.record_accepted(3, 10);
        assert!(accepted.record_lost(2, 100, false), "it used to work");
    }
}
