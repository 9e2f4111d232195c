//! Recognizes the retained messages that a broker resends on every subscribe (its "retained set"),
//! and detects those that were deleted while we were disconnected.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::Via;

use crate::codec::{Publish, SubscriptionId, TopicName};
use crate::routes::client::Novelty;

/// Maximum memory for tracked topics. Values of other topics are forwarded on every connect.
const MAX_BYTES: usize = 16 << 20;
/// The memory for one topic, apart from its name.
const ENTRY_BYTES: usize = 128;
/// MQTT does not mark the end of the retained set. It is considered complete when no retained
/// message has arrived for this long, and none arrives between a following PINGREQ and its
/// PINGRESP.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// Whether a message can be part of the retained set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetMembership {
    /// No set was requested for its subscription.
    Impossible,
    /// It arrived before the SUBACK, so the session has probably queued it.
    Unlikely,
    Possible,
}

/// A keyed hash of the last value of each topic.
#[derive(Debug, Default)]
pub(super) struct RetainedTracker {
    hasher: RandomState,
    /// Values by subscription, because the broker sends its set once for each.
    values: HashMap<Option<SubscriptionId>, HashMap<Bytes, LastValue>>,
    /// The memory that `values` is estimated to use.
    bytes: usize,
    /// Sequence number of the current set.
    set_number: u64,
    progress: SetProgress,
}

/// The progress of the broker's retained set.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum SetProgress {
    /// No set is being received.
    #[default]
    Idle,
    /// A set is being received, and may be complete at `quiet_at`.
    Receiving { quiet_at: Instant },
    /// The set seems complete, and PINGREQ has been sent.
    AwaitingPingresp,
}

#[derive(Debug, Default)]
struct LastValue {
    /// Hash of the last forwarded value, or `None` if forwarding is uncertain. It includes live
    /// values, because MQTT 3.1.1 does not show whether they are retained.
    value: Option<u64>,
    /// Whether a message on this topic had the RETAIN flag.
    retained: bool,
    /// The last set that contained the topic.
    set: u64,
    /// The last set during which the topic was known to have a value.
    present_in: u64,
    /// The loop markers of a value that we published with MQTT 3.1.1.
    via: Option<Box<Via>>,
}

impl RetainedTracker {
    /// Starts a new set after subscribing.
    pub(super) fn start_set(&mut self, now: Instant) {
        self.set_number += 1;
        self.restart_quiet_period(now);
    }

    /// Abandons the set that an earlier connection did not finish.
    pub(super) const fn cancel_set(&mut self) {
        self.progress = SetProgress::Idle;
    }

    /// Restarts the quiet period.
    pub(super) fn restart_quiet_period(&mut self, now: Instant) {
        let quiet_at = now + QUIET_PERIOD;
        self.progress = SetProgress::Receiving { quiet_at };
    }

    /// Records a message from the broker. Returns its novelty, and the loop markers of an unchanged
    /// value that we published.
    ///
    /// A set contains each topic once. A further message on the topic is live, even with the same
    /// value: it is forwarded and does not extend the quiet period.
    pub(super) fn received(
        &mut self,
        publish: &Publish,
        membership: SetMembership,
        now: Instant,
    ) -> (Novelty, Option<Via>) {
        let value = Some(self.hasher.hash_one(&publish.payload));
        let set = self.set_number;
        let may_be_in_set =
            publish.retain && self.is_receiving_set() && membership == SetMembership::Possible;
        let Some((entry, is_new)) = self.entry(publish) else {
            return (Novelty::Live, None);
        };
        let in_set = may_be_in_set && entry.set < set;
        if std::mem::replace(&mut entry.value, value) != value {
            entry.via = None;
        } else if in_set && !publish.dup {
            // A redelivery was never acknowledged, so it may not have been forwarded.
            entry.set = set;
            entry.retained = true;
            entry.present_in = set;
            let via = entry.via.as_deref().cloned();
            self.restart_quiet_period(now);
            return (Novelty::Unchanged, via);
        }
        entry.retained |= publish.retain;
        if publish.retain {
            entry.present_in = set;
        }
        if !in_set {
            return (Novelty::Live, None);
        }
        entry.set = set;
        self.restart_quiet_period(now);
        (
            if is_new {
                Novelty::New
            } else {
                Novelty::Changed
            },
            None,
        )
    }

    /// Records a retained message that we publish with MQTT 3.1.1, on a topic that we subscribe to.
    /// The broker may not send it back now, but will as part of the next set.
    pub(super) fn sent(&mut self, publish: &Publish, via: &Via) {
        let value = Some(self.hasher.hash_one(&publish.payload));
        let set = self.set_number;
        if let Some((entry, _)) = self.entry(publish) {
            entry.value = value;
            entry.present_in = set;
            entry.via = Some(Box::new(via.clone()));
        }
    }

    /// Returns the entry of a message's topic, and whether it was created. A deletion removes it.
    fn entry(&mut self, publish: &Publish) -> Option<(&mut LastValue, bool)> {
        let subscription = publish.properties.subscription_ids.as_slice().first();
        let subscription = subscription.copied();
        let topic = publish.topic.as_bytes();
        let topics = self.values.get(&subscription);
        let is_new = !topics.is_some_and(|topics| topics.contains_key(topic));
        if publish.retain && publish.payload.is_empty() {
            let topics = self.values.get_mut(&subscription)?;
            topics.remove(topic)?;
            self.bytes -= ENTRY_BYTES + topic.len();
            if topics.is_empty() {
                self.values.remove(&subscription);
            }
            return None;
        }
        // Create a subscription's map only together with a topic, because a broker may send any
        // number of identifiers.
        if is_new && self.bytes < MAX_BYTES {
            self.bytes += ENTRY_BYTES + topic.len();
            let topics = self.values.entry(subscription).or_default();
            topics.insert(Bytes::copy_from_slice(topic), LastValue::default());
        }
        Some((self.values.get_mut(&subscription)?.get_mut(topic)?, is_new))
    }

    /// Forgets the value of a message that was not forwarded after all.
    pub(super) fn forget(&mut self, publish: &Publish) {
        let subscription = publish.properties.subscription_ids.as_slice().first();
        let topics = self.values.get_mut(&subscription.copied());
        if let Some(entry) = topics.and_then(|entry| entry.get_mut(publish.topic.as_bytes())) {
            entry.value = None;
        }
    }

    /// Returns whether the broker may still be sending its retained set.
    pub(super) fn is_receiving_set(&self) -> bool {
        self.progress != SetProgress::Idle
    }

    /// Returns when to send the PINGREQ that confirms the end of the set.
    pub(super) const fn ping_at(&self) -> Option<Instant> {
        match self.progress {
            SetProgress::Receiving { quiet_at } => Some(quiet_at),
            SetProgress::Idle | SetProgress::AwaitingPingresp => None,
        }
    }

    /// Returns when the set started or its latest message arrived, if it is being received.
    pub(super) fn last_arrival(&self) -> Option<Instant> {
        self.ping_at().map(|at| at - QUIET_PERIOD)
    }

    /// Records that the PINGREQ has been sent.
    pub(super) const fn ping_sent(&mut self) {
        self.progress = SetProgress::AwaitingPingresp;
    }

    /// Handles PINGRESP. If it completes the set, returns the topics that an earlier set contained
    /// and this one does not, with their subscriptions. Only topics for which `is_subscribed` is
    /// true can be missing.
    pub(super) fn on_pingresp(
        &mut self,
        is_subscribed: impl Fn(Option<SubscriptionId>, &TopicName) -> bool,
    ) -> Option<Vec<(Option<SubscriptionId>, TopicName)>> {
        if self.progress != SetProgress::AwaitingPingresp {
            return None;
        }
        self.progress = SetProgress::Idle;
        let set = self.set_number;
        let mut removed = Vec::new();
        for (subscription, topics) in &mut self.values {
            topics.retain(|topic, entry| {
                if !entry.retained || entry.present_in >= set {
                    return true;
                }
                let text = std::str::from_utf8(topic).ok();
                let name = text.and_then(|text| TopicName::parse(text).ok());
                let removed_topic = name.filter(|name| is_subscribed(*subscription, name));
                let keep = removed_topic.is_none();
                removed.extend(removed_topic.map(|name| (*subscription, name)));
                keep
            });
        }
        let sizes = removed.iter().map(|(_, topic)| ENTRY_BYTES + topic.len());
        self.bytes -= sizes.sum::<usize>();
        Some(removed)
    }
}

#[cfg(test)]
mod tests;
