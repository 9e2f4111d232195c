//! Names the topics of messages that were acknowledged and discarded because nothing takes them.
//!
//! Clients choose the topics. So each listener and path has its own limits, and a flood at one hides
//! nothing at another.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::Untrusted;

use super::GatewayState;

/// The most topics that one place keeps, and that the status lists.
const MAX_TOPICS: usize = 100;
/// How long a topic is kept after its last message.
const RETENTION: Duration = Duration::from_hours(24);
/// The most topics that one place logs in a [`LOG_PERIOD`].
const MAX_LOGGED: usize = 10;
const LOG_PERIOD: Duration = Duration::from_mins(10);

/// A topic whose messages no route or subscriber has taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct UnmatchedTopic {
    /// The name of the listener, or the path, which starts with `/`.
    pub(crate) at: String,
    /// The first 256 bytes of the topic. At a path, it is the topic at the writing route's source.
    pub(crate) topic: String,
    /// Seconds since the last message.
    pub(crate) last_seen_seconds: u64,
}

/// The recent unmatched topics, by listener or path.
#[derive(Debug, Default)]
pub(super) struct UnmatchedLog(HashMap<Arc<str>, Place>);

#[derive(Debug)]
struct Place {
    topics: HashMap<Box<str>, Sighting>,
    period_start: Instant,
    /// The number of topics that were logged since then.
    logged: usize,
}

#[derive(Debug)]
struct Sighting {
    at: Instant,
    is_logged: bool,
}

impl UnmatchedLog {
    /// Adds the `topics` that `place` has seen, and returns those to log. A topic that exceeds the
    /// limit is returned when it is seen in a later period.
    fn add(&mut self, place: &Arc<str>, topics: HashSet<Box<str>>, now: Instant) -> Vec<Box<str>> {
        let place = self.0.entry(Arc::clone(place)).or_insert_with(|| Place {
            topics: HashMap::new(),
            period_start: now,
            logged: 0,
        });
        if now >= place.period_start + LOG_PERIOD {
            place.period_start = now;
            place.logged = 0;
        }
        let mut to_log = Vec::new();
        for topic in topics {
            let mut is_logged = place.topics.get(&topic).is_some_and(|seen| seen.is_logged);
            if !is_logged && place.logged < MAX_LOGGED {
                is_logged = true;
                place.logged += 1;
                to_log.push(topic.clone());
            }
            place.topics.insert(topic, Sighting { at: now, is_logged });
        }
        if place.topics.len() > MAX_TOPICS {
            let mut all = Vec::from_iter(place.topics.drain());
            all.sort_by_key(|(_, seen)| Reverse(seen.at));
            place.topics.extend(all.into_iter().take(MAX_TOPICS));
        }
        to_log
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, place| {
            place.topics.retain(|_, seen| now < seen.at + RETENTION);
            !place.topics.is_empty()
        });
    }

    /// Returns the latest topic of each place, then the second latest of each, and so on.
    fn list(&self, now: Instant) -> Vec<UnmatchedTopic> {
        let mut ranked = Vec::new();
        for (name, place) in &self.0 {
            let topics = place.topics.iter();
            let mut topics = Vec::from_iter(topics.map(|(topic, seen)| (Reverse(seen.at), topic)));
            topics.sort_unstable();
            let topics = topics.into_iter().enumerate();
            ranked.extend(topics.map(|(rank, (at, topic))| (rank, at, name, topic)));
        }
        ranked.sort_unstable();
        let listed = ranked.into_iter().take(MAX_TOPICS);
        let listed = listed.map(|(_, Reverse(at), name, topic)| UnmatchedTopic {
            at: name.to_string(),
            topic: topic.to_string(),
            last_seen_seconds: now.saturating_duration_since(at).as_secs(),
        });
        listed.collect()
    }
}

impl GatewayState {
    /// Returns up to 100 topics that nothing has taken in the last day.
    pub(crate) fn unmatched_topics(&self, now: Instant) -> Vec<UnmatchedTopic> {
        self.monitor.unmatched_log.lock().list(now)
    }

    /// Collects the unmatched topics of all listeners and paths, and logs the new ones.
    pub(super) fn sample_unmatched_topics(&self, now: Instant) {
        let mut seen = Vec::new();
        for component in self.components().iter() {
            seen.extend(component.handle.take_unmatched_topics());
        }
        for route in self.routes().iter() {
            let topics = route.stats().unmatched_topics.take();
            if !topics.is_empty()
                && let Some(path) = &route.config().sink.address
            {
                seen.push((path.as_str().into(), topics));
            }
        }
        let mut log = self.monitor.unmatched_log.lock();
        for (place, topics) in seen {
            for topic in log.add(&place, topics, now) {
                info!(
                    code = "RTE027", at = %place, topic = ?Untrusted(&topic),
                    "no route or subscriber takes this topic"
                );
            }
        }
        log.expire(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_bounded_and_hides_no_topic_of_another_place() {
        let mut log = UnmatchedLog::default();
        let start = Instant::now();
        let quiet = Arc::from("/plant");
        let batch = || HashSet::from(["plant/3/Batch".into()]);
        assert_eq!(log.add(&quiet, batch(), start).len(), 1);
        assert!(log.add(&quiet, batch(), start).is_empty());

        let mut logged = 0;
        let mut now = start;
        while now < start + 2 * LOG_PERIOD {
            let topics = (0..50).map(|number| format!("{now:?}/{number}").into());
            logged += log.add(&Arc::from("devices"), topics.collect(), now).len();
            now += Duration::from_secs(10);
        }
        assert_eq!(logged, 2 * MAX_LOGGED);
        assert_eq!(log.0["devices"].topics.len(), MAX_TOPICS);
        let listed = log.list(now);
        assert_eq!(listed.len(), MAX_TOPICS);
        assert_eq!(listed[1].topic, "plant/3/Batch");
        assert_eq!(listed[1].last_seen_seconds, 1200);

        log.expire(now + RETENTION);
        assert!(log.0.is_empty());
    }
}
