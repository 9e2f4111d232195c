//! What the broker sends again at every subscribe: values that crossed already do not cross again, and what disappeared
//! while we were away is cleared. [mqtt 13: retained]

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::codec::{Publish, SubscriptionId, TopicName};

/// Topics remembered; values of further ones cross at every connect.
const MAX: usize = 10_000;
/// The protocol has no mark for the end of the broker's set. It counts as complete when nothing retained has come for so long
/// and the broker, asked whether it is there, answers without sending more of it.
const QUIET: Duration = Duration::from_secs(2);

/// The last value of each topic, as a number that only this process can make.
#[derive(Debug, Default)]
pub(super) struct Retained {
    hasher: RandomState,
    /// By the subscription they came for: the broker sends its set once for each.
    known: HashMap<Option<SubscriptionId>, HashMap<Bytes, Known>>,
    /// Topics in there.
    topics: usize,
    /// Counts the broker's sets.
    set: u64,
    progress: Progress,
}

/// How far the broker's set has come.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// None is being sent.
    #[default]
    Idle,
    /// It comes, and may be complete then.
    Coming { quiet_at: Instant },
    /// It seems complete; the broker was asked for a sign of life.
    Asked,
}

#[derive(Debug, Clone, Copy)]
struct Known {
    /// The last value that crossed, whether it was retained or not: 3.1.1 does not say. None where it is not certain.
    value: Option<u64>,
    /// The broker retained one, as far as it said so.
    retained: bool,
    /// The last set that held it.
    set: u64,
}

impl Retained {
    /// The filters were asked for: a set will come.
    pub(super) fn begin(&mut self, now: Instant) {
        self.set += 1;
        self.wait(now);
    }

    /// The set may still be coming.
    pub(super) fn wait(&mut self, now: Instant) {
        let quiet_at = now + QUIET;
        self.progress = Progress::Coming { quiet_at };
    }

    /// Whether the message brings nothing new: part of a set, and its value crossed before.
    ///
    /// A set has each topic once. What comes again under it is live, even when the value is the same: it crosses, and the set
    /// does not last longer for it.
    pub(super) fn is_known(&mut self, publish: &Publish, now: Instant) -> bool {
        let subscription = publish.properties.subscription_ids.as_slice().first();
        let subscription = subscription.copied();
        let topic = publish.topic.as_bytes();
        if publish.retain && publish.payload.is_empty() {
            if let Some(known) = self.known.get_mut(&subscription) {
                self.topics -= usize::from(known.remove(topic).is_some());
                if known.is_empty() {
                    self.known.remove(&subscription);
                }
            }
            return false;
        }
        let value = Some(self.hasher.hash_one(&publish.payload));
        let (retained, set) = (publish.retain, self.set);
        let coming = retained && self.progress != Progress::Idle;
        let known = self.known.get_mut(&subscription);
        let Some(known) = known.and_then(|known| known.get_mut(topic)) else {
            // Only a topic makes an entry: a broker may name any number of subscriptions.
            if self.topics < MAX {
                let new = Known {
                    value,
                    retained,
                    set,
                };
                let known = self.known.entry(subscription).or_default();
                known.insert(Bytes::copy_from_slice(topic), new);
                self.topics += 1;
                if coming {
                    self.wait(now);
                }
            }
            return false;
        };
        let in_set = coming && known.set < set;
        // Sent again it was never answered, so it has not crossed.
        let same = known.value == value && !publish.dup;
        known.value = value;
        known.retained |= retained;
        if in_set {
            known.set = set;
            self.wait(now);
        }
        in_set && same
    }

    /// The message did not cross after all.
    pub(super) fn forget(&mut self, publish: &Publish) {
        let subscription = publish.properties.subscription_ids.as_slice().first();
        let known = self.known.get_mut(&subscription.copied());
        if let Some(known) = known.and_then(|known| known.get_mut(publish.topic.as_bytes())) {
            known.value = None;
        }
    }

    /// Returns whether the broker may still be sending its retained set.
    pub(super) fn is_receiving_set(&self) -> bool {
        self.progress != Progress::Idle
    }

    /// When the broker is to be asked whether that was all.
    pub(super) const fn ask_at(&self) -> Option<Instant> {
        match self.progress {
            Progress::Coming { quiet_at } => Some(quiet_at),
            Progress::Idle | Progress::Asked => None,
        }
    }

    /// It is being asked.
    pub(super) const fn ask(&mut self) {
        self.progress = Progress::Asked;
    }

    /// The broker is there. When nothing of the set has come since it was asked, the set is complete: gives the topics that an
    /// earlier one held and this one does not, with the subscription that had them. Only what `is_read` now can be missed.
    pub(super) fn on_answer(
        &mut self,
        is_read: impl Fn(Option<SubscriptionId>, &TopicName) -> bool,
    ) -> Vec<(Option<SubscriptionId>, TopicName)> {
        if self.progress != Progress::Asked {
            return Vec::new();
        }
        self.progress = Progress::Idle;
        let set = self.set;
        let mut gone = Vec::new();
        for (subscription, known) in &mut self.known {
            known.retain(|topic, known| {
                if !known.retained || known.set >= set {
                    return true;
                }
                let text = std::str::from_utf8(topic).ok();
                let name = text.and_then(|text| TopicName::parse(text).ok());
                let gone_now = name.filter(|name| is_read(*subscription, name));
                let stays = gone_now.is_none();
                gone.extend(gone_now.map(|name| (*subscription, name)));
                stays
            });
        }
        self.topics -= gone.len();
        gone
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

    fn finish(retained: &mut Retained) -> Vec<TopicName> {
        retained.ask();
        let gone = retained.on_answer(|_, _| true);
        gone.into_iter().map(|(_, topic)| topic).collect()
    }

    /// Unchanged values of a set do not cross again; changed ones and live repetitions do.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_an_unchanged_retained_value_is_known() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        assert!(!retained.is_known(&publish("a", "1", true), now));
        assert!(finish(&mut retained).is_empty());
        assert!(!retained.is_known(&publish("a", "1", true), now), "live");
        retained.begin(now);
        assert!(retained.is_known(&publish("a", "1", true), now));
        retained.begin(now);
        assert!(!retained.is_known(&publish("a", "2", true), now));
    }

    /// 3.1.1 sends live messages without their flag: the value it retains then crossed already, under either reading.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_a_value_that_came_live_is_known_too() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        retained.is_known(&publish("a", "1", true), now);
        finish(&mut retained);
        assert!(!retained.is_known(&publish("a", "2", false), now));
        retained.begin(now);
        assert!(retained.is_known(&publish("a", "2", true), now));
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_what_disappeared_during_an_outage_is_named() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        for topic in ["a", "b", "c"] {
            retained.is_known(&publish(topic, "1", true), now);
        }
        assert!(finish(&mut retained).is_empty());
        retained.is_known(&publish("c", "", true), now);
        retained.begin(now);
        retained.is_known(&publish("a", "1", true), now + QUIET / 2);
        assert_eq!(retained.ask_at(), Some(now + QUIET / 2 + QUIET));
        let gone = [TopicName::parse("b").unwrap()];
        assert_eq!(finish(&mut retained), gone);
        assert_eq!(retained.ask_at(), None);
    }

    /// An answer that does not close the set: nobody asked, or more of it came in between.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_a_slow_set_loses_nothing() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        for topic in ["a", "b"] {
            retained.is_known(&publish(topic, "1", true), now);
        }
        finish(&mut retained);
        retained.begin(now);
        assert!(
            retained.on_answer(|_, _| true).is_empty(),
            "an ordinary keep-alive response"
        );
        retained.ask();
        retained.is_known(&publish("a", "1", true), now);
        assert!(
            retained.on_answer(|_, _| true).is_empty(),
            "the set continues"
        );
        retained.is_known(&publish("b", "1", true), now);
        assert!(finish(&mut retained).is_empty());
    }

    /// 3.1.1: a value that was replaced by a live one is news when it is back after an outage.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_a_value_that_returns_is_news() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        retained.is_known(&publish("a", "off", true), now);
        finish(&mut retained);
        retained.is_known(&publish("a", "on", false), now);
        retained.begin(now);
        assert!(!retained.is_known(&publish("a", "off", true), now));
    }

    /// Only what crossed is known: neither what a route dropped nor what comes again unanswered.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_what_did_not_cross_is_news() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        retained.is_known(&publish("a", "1", true), now);
        retained.forget(&publish("a", "1", true));
        retained.begin(now);
        assert!(!retained.is_known(&publish("a", "1", true), now));
        retained.begin(now);
        let again = Publish {
            dup: true,
            ..publish("a", "1", true)
        };
        assert!(!retained.is_known(&again, now));
        // A filter that the broker refuses now says nothing about its topics.
        retained.begin(now);
        retained.ask();
        assert!(retained.on_answer(|_, _| false).is_empty());
    }

    /// A publisher that repeats its retained value while the set comes is heard each time, and the set ends all the same.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_a_live_repetition_is_no_part_of_the_set() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.begin(now);
        retained.is_known(&publish("a", "1", true), now);
        finish(&mut retained);
        retained.begin(now);
        assert!(retained.is_known(&publish("a", "1", true), now));
        for n in 1..5 {
            let later = now + Duration::from_secs(n);
            assert!(!retained.is_known(&publish("a", "1", true), later));
        }
        assert_eq!(retained.ask_at(), Some(now + QUIET));
        assert!(finish(&mut retained).is_empty());
    }

    /// The broker sends its set once for each subscription that it matches.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_12_each_subscription_has_a_set_of_its_own() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        let copy = |id| {
            let mut publish = publish("a", "1", true);
            let id = SubscriptionId::new(id).unwrap();
            publish.properties.subscription_ids = std::iter::once(id).collect();
            publish
        };
        retained.begin(now);
        assert!(!retained.is_known(&copy(1), now) && !retained.is_known(&copy(2), now));
        finish(&mut retained);
        retained.begin(now);
        assert!(retained.is_known(&copy(1), now));
        retained.ask();
        let gone = [(SubscriptionId::new(2), TopicName::parse("a").unwrap())];
        assert_eq!(retained.on_answer(|_, _| true), gone);
    }
}
