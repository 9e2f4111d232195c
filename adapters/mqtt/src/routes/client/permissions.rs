//! Tells a permission that a broker has withdrawn from one that it never gave.
//!
//! Both are answered with Not Authorized. A topic that was never allowed is a fault of the message.
//! A denial of a topic that the broker used to accept is more likely a mistake in its ACL, so the
//! route should wait.

use std::hash::BuildHasher;

use rustc_hash::{FxBuildHasher, FxHashSet};

use crate::codec::TopicName;

/// The number of most recent topics that are always remembered. The table holds twice as many.
const MAX_TOPICS: usize = 16_384;

/// The topics that a broker has accepted from this process, as hashes.
#[derive(Debug, Default)]
pub(super) struct AcceptedTopics {
    topics: FxHashSet<u64>,
    /// What `topics` held when it was last full.
    older: FxHashSet<u64>,
    /// Whether one of them was denied, and nothing has been accepted since.
    is_withdrawn: bool,
}

impl AcceptedTopics {
    pub(super) fn hash(topic: &TopicName) -> u64 {
        FxBuildHasher.hash_one(topic.as_bytes())
    }

    pub(super) fn record_accepted(&mut self, topic: u64) {
        self.is_withdrawn = false;
        if self.topics.len() >= MAX_TOPICS {
            self.older = std::mem::take(&mut self.topics);
        }
        self.topics.insert(topic);
    }

    /// Records a denial, and returns whether it may be due to a withdrawn permission.
    pub(super) fn record_denied(&mut self, topic: u64) -> bool {
        self.is_withdrawn |= self.topics.contains(&topic) || self.older.contains(&topic);
        self.is_withdrawn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_topics_are_forgotten() {
        let (mut accepted, max) = (AcceptedTopics::default(), MAX_TOPICS as u64);
        for topic in 0..=2 * max {
            accepted.record_accepted(topic);
        }
        assert!(!accepted.record_denied(0));
        assert!(accepted.record_denied(max + 1));
    }
}
