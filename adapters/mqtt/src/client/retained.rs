//! Deduplicates the retained messages that a broker resends on every subscribe (its "retained
//! set"), and detects those that were deleted while we were disconnected.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::codec::{Publish, SubscriptionId, TopicName};

/// Maximum number of tracked topics. Values of other topics are forwarded on every connect.
const MAX_TOPICS: usize = 10_000;
/// MQTT does not mark the end of the retained set. It is considered complete when no retained
/// message has arrived for this long, and none arrives between a following PINGREQ and its
/// PINGRESP.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// A keyed hash of the last value of each topic.
#[derive(Debug, Default)]
pub(super) struct RetainedTracker {
    hasher: RandomState,
    /// Values by subscription, because the broker sends its set once for each.
    values: HashMap<Option<SubscriptionId>, HashMap<Bytes, LastValue>>,
    /// Total number of topics in `values`.
    topics: usize,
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

#[derive(Debug, Clone, Copy)]
struct LastValue {
    /// Hash of the last forwarded value, or `None` if forwarding is uncertain. It includes live
    /// values, because MQTT 3.1.1 does not show whether they are retained.
    value: Option<u64>,
    /// Whether a message on this topic had the RETAIN flag.
    retained: bool,
    /// The last set that contained the topic.
    set: u64,
}

impl RetainedTracker {
    /// Starts a new set after subscribing.
    pub(super) fn start_set(&mut self, now: Instant) {
        self.set_number += 1;
        self.restart_quiet_period(now);
    }

    /// Restarts the quiet period.
    pub(super) fn restart_quiet_period(&mut self, now: Instant) {
        let quiet_at = now + QUIET_PERIOD;
        self.progress = SetProgress::Receiving { quiet_at };
    }

    /// Records a message, and returns whether it is part of a set and its value has already been
    /// forwarded.
    ///
    /// A set contains each topic once. A further message on the topic is live, even with the same
    /// value: it is forwarded and does not extend the quiet period.
    pub(super) fn is_duplicate(&mut self, publish: &Publish, now: Instant) -> bool {
        let subscription = publish.properties.subscription_ids.as_slice().first();
        let subscription = subscription.copied();
        let topic = publish.topic.as_bytes();
        if publish.retain && publish.payload.is_empty() {
            if let Some(topics) = self.values.get_mut(&subscription) {
                self.topics -= usize::from(topics.remove(topic).is_some());
                if topics.is_empty() {
                    self.values.remove(&subscription);
                }
            }
            return false;
        }
        let value = Some(self.hasher.hash_one(&publish.payload));
        let (retained, set) = (publish.retain, self.set_number);
        let may_be_in_set = retained && self.progress != SetProgress::Idle;
        let topics = self.values.get_mut(&subscription);
        let Some(entry) = topics.and_then(|entry| entry.get_mut(topic)) else {
            // Create a subscription's map only together with a topic, because a broker may send any
            // number of identifiers.
            if self.topics < MAX_TOPICS {
                let new = LastValue {
                    value,
                    retained,
                    set,
                };
                let topics = self.values.entry(subscription).or_default();
                topics.insert(Bytes::copy_from_slice(topic), new);
                self.topics += 1;
                if may_be_in_set {
                    self.restart_quiet_period(now);
                }
            }
            return false;
        };
        let in_set = may_be_in_set && entry.set < set;
        // A redelivery was never acknowledged, so it may not have been forwarded.
        let same = entry.value == value && !publish.dup;
        entry.value = value;
        entry.retained |= retained;
        if in_set {
            entry.set = set;
            self.restart_quiet_period(now);
        }
        in_set && same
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
    ) -> Vec<(Option<SubscriptionId>, TopicName)> {
        if self.progress != SetProgress::AwaitingPingresp {
            return Vec::new();
        }
        self.progress = SetProgress::Idle;
        let set = self.set_number;
        let mut removed = Vec::new();
        for (subscription, topics) in &mut self.values {
            topics.retain(|topic, entry| {
                if !entry.retained || entry.set >= set {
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
        self.topics -= removed.len();
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(topic: &str, payload: &'static str, retain: bool) -> Publish {
        Publish {
            retain,
            topic: TopicName::parse(topic).unwrap(),
            payload: payload.into(),
            ..Publish::default()
        }
    }

    fn finish_set(retained: &mut RetainedTracker) -> Vec<TopicName> {
        retained.ping_sent();
        let removed = retained.on_pingresp(|_, _| true);
        removed.into_iter().map(|(_, topic)| topic).collect()
    }

    /// Changed values and live repetitions are forwarded.
    #[tokio::test(start_paused = true)]
    async fn unchanged_retained_value_is_a_duplicate() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        assert!(!retained.is_duplicate(&publish("a", "1", true), now));
        assert!(finish_set(&mut retained).is_empty());
        assert!(
            !retained.is_duplicate(&publish("a", "1", true), now),
            "live"
        );
        retained.start_set(now);
        assert!(retained.is_duplicate(&publish("a", "1", true), now));
        retained.start_set(now);
        assert!(!retained.is_duplicate(&publish("a", "2", true), now));
    }

    /// MQTT 3.1.1 clears the RETAIN flag on live messages.
    #[tokio::test(start_paused = true)]
    async fn value_that_arrived_live_is_a_duplicate_in_the_next_set() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        retained.is_duplicate(&publish("a", "1", true), now);
        finish_set(&mut retained);
        assert!(!retained.is_duplicate(&publish("a", "2", false), now));
        retained.start_set(now);
        assert!(retained.is_duplicate(&publish("a", "2", true), now));
    }

    #[tokio::test(start_paused = true)]
    async fn topics_deleted_during_an_outage_are_reported() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        for topic in ["a", "b", "c"] {
            retained.is_duplicate(&publish(topic, "1", true), now);
        }
        assert!(finish_set(&mut retained).is_empty());
        retained.is_duplicate(&publish("c", "", true), now);
        retained.start_set(now);
        retained.is_duplicate(&publish("a", "1", true), now + QUIET_PERIOD / 2);
        assert_eq!(
            retained.ping_at(),
            Some(now + QUIET_PERIOD / 2 + QUIET_PERIOD)
        );
        let removed = [TopicName::parse("b").unwrap()];
        assert_eq!(finish_set(&mut retained), removed);
        assert_eq!(retained.ping_at(), None);
    }

    /// A PINGRESP ends the set only if it confirms an uninterrupted quiet period.
    #[tokio::test(start_paused = true)]
    async fn slow_set_reports_no_missing_topics() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        for topic in ["a", "b"] {
            retained.is_duplicate(&publish(topic, "1", true), now);
        }
        finish_set(&mut retained);
        retained.start_set(now);
        assert!(
            retained.on_pingresp(|_, _| true).is_empty(),
            "an ordinary keep-alive response"
        );
        retained.ping_sent();
        retained.is_duplicate(&publish("a", "1", true), now);
        assert!(
            retained.on_pingresp(|_, _| true).is_empty(),
            "the set continues"
        );
        retained.is_duplicate(&publish("b", "1", true), now);
        assert!(finish_set(&mut retained).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn value_restored_during_an_outage_is_forwarded() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        retained.is_duplicate(&publish("a", "off", true), now);
        finish_set(&mut retained);
        retained.is_duplicate(&publish("a", "on", false), now);
        retained.start_set(now);
        assert!(!retained.is_duplicate(&publish("a", "off", true), now));
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_or_redelivered_values_are_not_duplicates() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        retained.is_duplicate(&publish("a", "1", true), now);
        retained.forget(&publish("a", "1", true));
        retained.start_set(now);
        assert!(!retained.is_duplicate(&publish("a", "1", true), now));
        retained.start_set(now);
        let redelivery = Publish {
            dup: true,
            ..publish("a", "1", true)
        };
        assert!(!retained.is_duplicate(&redelivery, now));
        // Topics of a filter that the broker now rejects are not reported as missing.
        retained.start_set(now);
        retained.ping_sent();
        assert!(retained.on_pingresp(|_, _| false).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn live_repetition_is_forwarded_and_does_not_extend_the_set() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        retained.start_set(now);
        retained.is_duplicate(&publish("a", "1", true), now);
        finish_set(&mut retained);
        retained.start_set(now);
        assert!(retained.is_duplicate(&publish("a", "1", true), now));
        for n in 1..5 {
            let later = now + Duration::from_secs(n);
            assert!(!retained.is_duplicate(&publish("a", "1", true), later));
        }
        assert_eq!(retained.ping_at(), Some(now + QUIET_PERIOD));
        assert!(finish_set(&mut retained).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn each_subscription_has_its_own_set() {
        let (mut retained, now) = (RetainedTracker::default(), Instant::now());
        let copy = |id| {
            let mut publish = publish("a", "1", true);
            let id = SubscriptionId::new(id).unwrap();
            publish.properties.subscription_ids = std::iter::once(id).collect();
            publish
        };
        retained.start_set(now);
        assert!(!retained.is_duplicate(&copy(1), now) && !retained.is_duplicate(&copy(2), now));
        finish_set(&mut retained);
        retained.start_set(now);
        assert!(retained.is_duplicate(&copy(1), now));
        retained.ping_sent();
        let removed = [(SubscriptionId::new(2), TopicName::parse("a").unwrap())];
        assert_eq!(retained.on_pingresp(|_, _| true), removed);
    }
}
