//! Keeps a denied topic from costing the other messages of its route their connection.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::RouteStats;
use crate::Reason;

/// The first and the longest time between two offers.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of topics that are remembered.
const MAX_TOPICS: usize = 1024;

/// What a sink does with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicAccess {
    /// Send it.
    Unknown,
    /// Send it although its topic was denied, and call [`DeniedTopics::record_offer`].
    Due,
    /// Reject it for this reason, without sending it.
    Denied(Reason),
}

/// The topics of one route that a broker has denied by ending the connection, session or channel.
///
/// The sink rejects their messages itself. The topics take turns to be offered again, at doubling
/// intervals. All are forgotten when the broker accepts one of them, at a replay, and at a reload.
///
/// A topic is any value that identifies what the broker has denied.
#[derive(Debug)]
pub struct DeniedTopics {
    stats: Arc<RouteStats>,
    /// The route's [`RouteStats::interventions`] when `topics` were recorded.
    interventions: u64,
    /// By [`RouteStats::token`].
    topics: HashMap<u64, Denial>,
    /// The number of topics that have not been offered in this round.
    unoffered: usize,
    offer_at: Instant,
    interval: Duration,
}

#[derive(Debug)]
struct Denial {
    reason: Reason,
    was_offered: bool,
}

impl DeniedTopics {
    /// Creates an empty table for the route with these `stats`.
    #[must_use]
    pub fn new(stats: Arc<RouteStats>) -> Self {
        Self {
            interventions: stats.interventions(),
            stats,
            topics: HashMap::new(),
            unoffered: 0,
            offer_at: Instant::now(),
            interval: FIRST_INTERVAL,
        }
    }

    /// Returns what to do with a message on `topic`.
    #[must_use]
    pub fn check(&self, topic: impl Hash, now: Instant) -> TopicAccess {
        if self.is_empty() {
            return TopicAccess::Unknown;
        }
        let Some(denial) = self.topics.get(&self.stats.token(topic)) else {
            return TopicAccess::Unknown;
        };
        // The other topics go first, but they may have no more messages.
        let due_at = if denial.was_offered && self.unoffered > 0 {
            self.offer_at + self.interval
        } else {
            self.offer_at
        };
        if now >= due_at {
            TopicAccess::Due
        } else {
            TopicAccess::Denied(denial.reason.clone())
        }
    }

    /// Records that a message on `topic` is being sent. This has no effect unless it was denied.
    pub fn record_offer(&mut self, topic: impl Hash, now: Instant) {
        if self.is_empty() {
            return;
        }
        let token = self.stats.token(topic);
        let Some(offered) = self.topics.get_mut(&token) else {
            return;
        };
        if std::mem::replace(&mut offered.was_offered, true) {
            // A new round begins.
            for (other, denial) in &mut self.topics {
                denial.was_offered = *other == token;
            }
            self.unoffered = self.topics.len();
        }
        self.unoffered -= 1;
        self.interval = (self.interval * 2).min(MAX_INTERVAL);
        self.offer_at = now + self.interval;
    }

    /// Records a denial. Returns `false` if the topic was already known as denied.
    pub fn record_denial(&mut self, topic: impl Hash, reason: Reason, now: Instant) -> bool {
        let token = self.stats.token(topic);
        if !self.is_empty() && self.topics.contains_key(&token) {
            return false;
        }
        if self.is_empty() || self.topics.len() == MAX_TOPICS {
            *self = Self::new(Arc::clone(&self.stats));
            self.offer_at = now + FIRST_INTERVAL;
        }
        let denial = Denial {
            reason,
            was_offered: false,
        };
        self.topics.insert(token, denial);
        self.unoffered += 1;
        true
    }

    /// Records that the broker has accepted a message on `topic`.
    pub fn record_accepted(&mut self, topic: impl Hash) {
        // The permissions have changed, probably for the other topics too.
        if !self.is_empty() && self.topics.contains_key(&self.stats.token(topic)) {
            self.topics = HashMap::new();
        }
    }

    fn is_empty(&self) -> bool {
        self.topics.is_empty() || self.interventions != self.stats.interventions()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Presents a message on each of `topics` every second, and returns those that are offered.
    fn offers(denied: &mut DeniedTopics, topics: &str, start: Instant) -> Vec<(u64, char)> {
        let mut offers = Vec::new();
        for second in 0..200 {
            let now = start + Duration::from_secs(second);
            for topic in topics.chars() {
                if denied.check(topic, now) == TopicAccess::Due {
                    denied.record_offer(topic, now);
                    assert!(!denied.record_denial(topic, "again".into(), now));
                    offers.push((second, topic));
                }
            }
        }
        offers
    }

    fn with_denied(topics: &str, now: Instant) -> DeniedTopics {
        let mut denied = DeniedTopics::new(Arc::default());
        for topic in topics.chars() {
            assert!(denied.record_denial(topic, "why".into(), now));
        }
        denied
    }

    #[test]
    fn topics_take_turns_at_doubling_intervals() {
        let now = Instant::now();
        let mut denied = with_denied("ab", now);
        assert_eq!(denied.check('a', now), TopicAccess::Denied("why".into()));
        assert_eq!(denied.check('c', now), TopicAccess::Unknown);
        let expected = [1, 3, 7, 15, 31, 63, 123, 183]
            .into_iter()
            .zip("abababab".chars());
        assert_eq!(offers(&mut denied, "ab", now), Vec::from_iter(expected));
    }

    #[test]
    fn topic_without_messages_only_delays_the_others() {
        let now = Instant::now();
        let offered = offers(&mut with_denied("ab", now), "a", now);
        assert_eq!(offered[..3], [(1, 'a'), (5, 'a'), (13, 'a')]);
    }

    #[test]
    fn acceptance_or_an_operator_starts_anew() {
        let now = Instant::now();
        let resets: [fn(&mut DeniedTopics); 2] = [
            |denied| denied.record_accepted('b'),
            |denied| denied.stats.record_intervention(),
        ];
        for reset in resets {
            let mut denied = with_denied("ab", now);
            offers(&mut denied, "ab", now);
            denied.record_accepted('c');
            assert_ne!(denied.check('a', now), TopicAccess::Unknown);
            reset(&mut denied);
            assert_eq!(denied.check('a', now), TopicAccess::Unknown);
            assert!(denied.record_denial('a', "why".into(), now));
            assert_eq!(denied.check('b', now), TopicAccess::Unknown);
            assert_eq!(denied.check('a', now + FIRST_INTERVAL), TopicAccess::Due);
        }
    }
}
