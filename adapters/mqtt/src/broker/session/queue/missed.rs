//! The retained messages that a session has missed because its queue was full.
//!
//! A retained message is state, so the client must still get each topic's newest value.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::OutboundQueue;
use crate::broker::session::Reservation;
use crate::broker::session::message::Message;
use crate::codec::TopicName;

/// The memory of an entry beside its topic.
const ENTRY_BYTES: usize = 96;

/// A retained message, identified without its content.
#[derive(Debug, Clone)]
pub(crate) struct RetainedVersion {
    topic: TopicName,
    received_at: Instant,
}

impl RetainedVersion {
    /// Returns `None` unless the message sets a retained value.
    pub(crate) fn of(message: &Message) -> Option<Self> {
        let publish = message.publish();
        let sets_value = publish.retain && !publish.payload.is_empty();
        sets_value.then(|| Self {
            topic: publish.topic.detached(),
            received_at: message.received_at(),
        })
    }
}

/// The topics whose newest value a session may lack.
#[derive(Debug)]
pub(crate) struct MissedRetained {
    /// When the last missed message of each topic was received.
    topics: BTreeMap<TopicName, Instant>,
    /// Set if there was no memory for a topic. Then every value since this time counts as missed.
    all_since: Option<Instant>,
    /// The last topic that was checked for `all_since`.
    checked: Option<TopicName>,
    /// Whether the scan must start again, because a value that it has passed may be missed.
    is_scan_outdated: bool,
    bytes: usize,
    memory: Reservation,
}

impl MissedRetained {
    fn insert(&mut self, version: RetainedVersion) {
        let RetainedVersion { topic, received_at } = version;
        let bytes = self.bytes + ENTRY_BYTES + topic.len();
        if let Some(last) = self.topics.get_mut(&topic) {
            *last = received_at.max(*last);
        } else if self.memory.try_set_spare(bytes) {
            self.bytes = bytes;
            self.topics.insert(topic, received_at);
        } else {
            self.miss_all_since(received_at);
        }
    }

    fn miss_all_since(&mut self, at: Instant) {
        self.all_since = Some(self.all_since.map_or(at, |since| since.min(at)));
        self.is_scan_outdated = true;
    }

    /// Removes a missed topic. Returns it with the time at which its last missed message was
    /// received.
    pub(crate) fn pop(&mut self) -> Option<(TopicName, Instant)> {
        let (topic, received_at) = self.topics.pop_first()?;
        self.bytes -= ENTRY_BYTES + topic.len();
        self.memory.set(self.bytes);
        Some((topic, received_at))
    }

    /// Returns the time since which every value counts as missed, and the last topic that has been
    /// checked for it.
    pub(crate) fn scan(&mut self) -> Option<(Instant, Option<TopicName>)> {
        if std::mem::take(&mut self.is_scan_outdated) {
            self.checked = None;
        }
        Some((self.all_since?, self.checked.clone()))
    }

    /// Records that the scan has passed `topic`, or with `None` that it is complete.
    pub(crate) fn advance_scan(&mut self, topic: Option<TopicName>) {
        if topic.is_none() && !self.is_scan_outdated {
            self.all_since = None;
        }
        self.checked = topic;
    }
}

impl OutboundQueue {
    /// Records that the queue has dropped `message`.
    pub(crate) fn miss(&mut self, message: &Message) {
        if let Some(version) = RetainedVersion::of(message) {
            self.miss_version(version);
        }
    }

    pub(super) fn miss_version(&mut self, version: RetainedVersion) {
        let missed = self.missed.get_or_insert_with(|| {
            Box::new(MissedRetained {
                topics: BTreeMap::new(),
                all_since: None,
                checked: None,
                is_scan_outdated: false,
                bytes: 0,
                memory: self.reservation.sibling(),
            })
        });
        missed.insert(version);
    }

    /// Returns the missed messages, if there are any.
    pub(crate) fn missed(&mut self) -> Option<&mut MissedRetained> {
        self.missed
            .take_if(|missed| missed.topics.is_empty() && missed.all_since.is_none());
        self.missed.as_deref_mut()
    }
}
