//! A radio sender's per-topic state: segment numbers and the in-flight copies (one per receiver) of
//! the latest segment. See `docs/internals/wire-protocol.md#segments`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use weida_core::{Error, Result};

use super::copy::SegmentCopy;
use super::dish_flow::DishFlow;
use crate::connection::ConnectionId;

/// Identifies a radio or dialing peer. A segment supersedes only copies from the same sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SenderId(u64);

impl SenderId {
    pub(super) fn next() -> Self {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        Self(SERIAL.fetch_add(1, Ordering::Relaxed))
    }
}

/// A table of at most `max` topics. When it is full, the least recently used idle topic is evicted.
pub(crate) struct TopicTable {
    by_name: HashMap<Arc<str>, TopicState>,
    max: usize,
    /// Logical clock for the LRU order.
    clock: u64,
    /// First number for a new topic. It exceeds the numbers of all evicted topics, so that segments
    /// of a returning topic are not discarded as stale.
    first_number: u64,
}

pub(super) struct TopicState {
    name: Arc<str>,
    next: u64,
    last_used: u64,
    /// The latest copies. Their writer tasks hold the strong references.
    latest_copies: Vec<(SenderId, Weak<SegmentCopy>)>,
    /// The datagram flows of this topic, by dish connection.
    pub(super) flows: HashMap<ConnectionId, DishFlow>,
}

impl TopicTable {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            by_name: HashMap::new(),
            max,
            clock: 0,
            first_number: 0,
        }
    }

    /// Returns the topic `name`, inserting it if necessary.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Full`] if the table is full and every topic has a copy in flight.
    pub(super) fn get_or_insert(&mut self, name: &str) -> Result<&mut TopicState> {
        self.clock += 1;
        if !self.by_name.contains_key(name) {
            self.evict_if_full()?;
            let name: Arc<str> = name.into();
            let topic = TopicState {
                name: Arc::clone(&name),
                next: self.first_number,
                last_used: 0,
                latest_copies: Vec::new(),
                flows: HashMap::new(),
            };
            self.by_name.insert(name, topic);
        }
        let topic = self.by_name.get_mut(name).ok_or(Error::Full)?;
        topic.last_used = self.clock;
        Ok(topic)
    }

    fn evict_if_full(&mut self) -> Result<()> {
        if self.by_name.len() < self.max {
            return Ok(());
        }
        let idle = self.by_name.values().filter(|topic| topic.is_idle());
        let oldest = idle.min_by_key(|topic| topic.last_used);
        let oldest = oldest.map(|topic| Arc::clone(&topic.name));
        let evicted = oldest.and_then(|oldest| self.by_name.remove(&oldest));
        let evicted = evicted.ok_or(Error::Full)?;
        self.first_number = self.first_number.max(evicted.next);
        Ok(())
    }
}

impl TopicState {
    pub(super) fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Supersedes the latest copies of `sender` and returns the next segment number.
    pub(super) fn next_segment(&mut self, sender: SenderId) -> u64 {
        self.latest_copies.retain(|(copy_sender, copy)| {
            let Some(copy) = copy.upgrade() else {
                return false;
            };
            let superseded = *copy_sender == sender;
            if superseded {
                copy.supersede();
            }
            !superseded && !copy.is_complete()
        });
        let number = self.next;
        self.next += 1;
        number
    }

    /// Stores the copies of the segment that was just numbered.
    pub(super) fn track(&mut self, sender: SenderId, copies: &[Arc<SegmentCopy>]) {
        let copies = copies.iter().map(|copy| (sender, Arc::downgrade(copy)));
        self.latest_copies.extend(copies);
    }

    fn is_idle(&self) -> bool {
        let mut copies = self
            .latest_copies
            .iter()
            .filter_map(|(_, copy)| copy.upgrade());
        copies.all(|copy| copy.is_complete())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_numbers_increase_per_topic() {
        let mut topics = TopicTable::new(2);
        let sender = SenderId::next();
        let mut next = |topic: &str| topics.get_or_insert(topic).unwrap().next_segment(sender);
        assert_eq!([next("a"), next("a"), next("b"), next("a")], [0, 1, 0, 2]);
    }

    #[test]
    fn evicted_topic_resumes_with_a_higher_number() {
        let mut topics = TopicTable::new(2);
        let sender = SenderId::next();
        let mut next = |topic: &str| topics.get_or_insert(topic).unwrap().next_segment(sender);
        let numbers = ["a", "a", "b", "c", "a", "b"].map(&mut next);
        assert_eq!(numbers, [0, 1, 0, 2, 2, 3]);
        assert_eq!(topics.by_name.len(), 2);
        let mut empty = TopicTable::new(0);
        assert!(empty.get_or_insert("a").is_err());
    }
}
