//! Counters of a route that its engine does not keep.

use std::collections::HashSet;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use crate::metrics::{RefusedCause, ReportLossCause};

/// The reason a message counted as a loop: the `how` label of `loop_suppressed_total`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LoopKind {
    /// It had already passed this route.
    Via,
    /// It had passed more than `max_hops` routes.
    Hops,
    /// The route would have sent it back to its origin.
    Echo,
}

impl LoopKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Via, Self::Hops, Self::Echo];

    /// Returns the metric label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Via => "via",
            Self::Hops => "hops",
            Self::Echo => "echo",
        }
    }
}

/// Counters of a route's loop detection and of its ends. They are kept across reloads.
#[derive(Debug, Default)]
pub struct RouteStats {
    loops: [AtomicU64; LoopKind::ALL.len()],
    respelled: AtomicU64,
    lost_copies: AtomicU64,
    rejections: [AtomicU64; RefusedCause::ALL.len()],
    connects: AtomicU64,
    interventions: AtomicU64,
    reports: DeliveryReports,
    tokens: RandomState,
    /// Samples the topics that match no route of the route's listener. A listener uses the sampler
    /// of one of its routes.
    pub unrouted_topics: TopicSampler,
    /// The topics, as at the route's source, of the messages that nothing has taken at its path.
    pub unmatched_topics: UnmatchedTopics,
}

impl RouteStats {
    /// Returns a number that repeats for the same `value` until the route starts again.
    #[must_use]
    pub fn token(&self, value: impl Hash) -> u64 {
        self.tokens.hash_one(value)
    }

    /// Counts a message that was stopped as a loop.
    pub fn record_loop(&self, kind: LoopKind) {
        self.loops[kind as usize].fetch_add(1, Relaxed);
    }

    /// Counts a topic that changes when it is converted to the destination's syntax and back.
    pub fn record_respelled(&self) {
        self.respelled.fetch_add(1, Relaxed);
    }

    /// Counts the copies that slow weida subscribers have missed, of a message that the route neither
    /// retries nor counts as dropped.
    pub fn record_lost_copies(&self, copies: usize) {
        if copies > 0 {
            self.lost_copies.fetch_add(copies as u64, Relaxed);
        }
    }

    /// Returns the number of copies counted by [`record_lost_copies`](Self::record_lost_copies).
    #[must_use]
    pub fn lost_copies(&self) -> u64 {
        self.lost_copies.load(Relaxed)
    }

    /// Counts a rejected operation of a peer at the route's path.
    pub fn record_rejection(&self, cause: RefusedCause) {
        self.rejections[cause as usize].fetch_add(1, Relaxed);
    }

    /// Counts a replay or a reload, before which an operator may have corrected the destination.
    pub fn record_intervention(&self) {
        self.interventions.fetch_add(1, Relaxed);
    }

    /// Returns the number of replays and reloads.
    #[must_use]
    pub fn interventions(&self) -> u64 {
        self.interventions.load(Relaxed)
    }

    /// Counts a connection to the route's peer.
    pub fn record_connect(&self) {
        self.connects.fetch_add(1, Relaxed);
    }

    /// Returns the number of messages that were stopped as a loop of this kind.
    #[must_use]
    pub fn loops(&self, kind: LoopKind) -> u64 {
        self.loops[kind as usize].load(Relaxed)
    }

    /// Returns the number of topics counted by [`record_respelled`](Self::record_respelled).
    #[must_use]
    pub fn names_respelled(&self) -> u64 {
        self.respelled.load(Relaxed)
    }

    /// Returns the number of rejected operations with this cause.
    #[must_use]
    pub fn rejections(&self, cause: RefusedCause) -> u64 {
        self.rejections[cause as usize].load(Relaxed)
    }

    /// Returns the number of connections after the first.
    #[must_use]
    pub fn reconnects(&self) -> u64 {
        self.connects.load(Relaxed).saturating_sub(1)
    }

    /// Returns the state of the delivery reports that the route's senders have requested.
    #[must_use]
    pub const fn reports(&self) -> &DeliveryReports {
        &self.reports
    }
}

/// Collects a few topics, so that the gateway can suggest them for a route that matches nothing.
///
/// It collects nothing until [`take`](Self::take) gives it a budget. Without a budget, a topic
/// costs one relaxed load.
#[derive(Debug, Default)]
pub struct TopicSampler {
    budget: AtomicUsize,
    topics: Mutex<Vec<Box<str>>>,
}

impl TopicSampler {
    /// Longer topics are ignored.
    pub const MAX_TOPIC_BYTES: usize = 256;

    /// Keeps `topic` if there is budget left.
    #[inline]
    pub fn offer(&self, topic: impl AsRef<[u8]>) {
        if self.budget.load(Relaxed) > 0 {
            self.keep(&String::from_utf8_lossy(topic.as_ref()));
        }
    }

    #[cold]
    fn keep(&self, topic: &str) {
        let spend = |budget: usize| budget.checked_sub(1);
        if topic.len() <= Self::MAX_TOPIC_BYTES
            && self.budget.fetch_update(Relaxed, Relaxed, spend).is_ok()
        {
            self.topics.lock().push(topic.into());
        }
    }

    /// Returns the collected topics, and collects up to `budget` new ones.
    pub fn take(&self, budget: usize) -> Vec<Box<str>> {
        let topics = std::mem::take(&mut *self.topics.lock());
        self.budget.store(budget, Relaxed);
        topics
    }
}

/// Collects the topics of messages that were discarded because no route or subscriber takes them.
///
/// It keeps each topic once, so that a busy one cannot hide another.
#[derive(Debug, Default)]
pub struct UnmatchedTopics(Mutex<HashSet<Box<str>>>);

impl UnmatchedTopics {
    /// The most topics that are collected between two calls of [`take`](Self::take).
    pub const MAX_TOPICS: usize = 100;

    /// Keeps the first [`TopicSampler::MAX_TOPIC_BYTES`] of `topic`, unless the set is full.
    pub fn record(&self, topic: &str) {
        let topic = &topic[..topic.floor_char_boundary(TopicSampler::MAX_TOPIC_BYTES)];
        let mut topics = self.0.lock();
        if topics.len() < Self::MAX_TOPICS && !topics.contains(topic) {
            topics.insert(topic.into());
        }
    }

    /// Removes and returns the collected topics.
    pub fn take(&self) -> HashSet<Box<str>> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Tracks the delivery reports that a route sends to its senders. This state is kept across
/// reloads, which replace the route's sources.
#[derive(Debug, Default)]
pub struct DeliveryReports {
    stopped_sources: TaskTracker,
    lost: [AtomicU64; ReportLossCause::ALL.len()],
}

impl DeliveryReports {
    /// Spawns the remaining work of a stopped source: reading the messages that it has started to
    /// receive, and reporting their outcomes.
    pub fn spawn(&self, source: impl Future<Output = ()> + Send + 'static) {
        self.stopped_sources.spawn(source);
    }

    /// Waits until all stopped sources have finished reading and reporting their messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn finished(&self) {
        self.stopped_sources.close();
        self.stopped_sources.wait().await;
    }

    /// Returns the number of reports that were not sent for this cause.
    #[must_use]
    pub fn lost(&self, cause: ReportLossCause) -> u64 {
        self.lost[cause as usize].load(Relaxed)
    }

    /// Counts a report that was not sent.
    pub fn count_lost(&self, cause: ReportLossCause) {
        self.lost[cause as usize].fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampler_keeps_only_short_topics_within_its_budget() {
        let sampler = TopicSampler::default();
        sampler.offer("unwanted");
        assert!(sampler.take(2).is_empty());
        for topic in [&*"x".repeat(257), "a", "b", "c"] {
            sampler.offer(topic);
        }
        assert_eq!(sampler.take(0).concat(), "ab");
    }

    #[test]
    fn busy_unmatched_topic_hides_no_other_and_the_set_is_bounded() {
        let topics = UnmatchedTopics::default();
        for _ in 0..1000 {
            topics.record("busy");
        }
        topics.record(&"ä".repeat(1000));
        for number in 0..1000 {
            topics.record(&number.to_string());
        }
        let taken = topics.take();
        assert_eq!(taken.len(), UnmatchedTopics::MAX_TOPICS);
        assert!(taken.contains(&*"ä".repeat(128)));
        assert!(topics.take().is_empty());
    }
}
