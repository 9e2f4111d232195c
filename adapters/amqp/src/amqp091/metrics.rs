//! Counters and state of one broker: written by its connections and routes, read by the gateway. [gateway 6] [amqp 18]

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::RouteId;
use weida_bridge::metrics as general;

use crate::metrics::{Counter, Kind, Sample, Samples, labels};

labels! {
    /// Why a connection to a broker ended, or did not open.
    Ended {
        /// The address has no answer: no such name, refused, unreachable, or too slow.
        Unreachable = "unreachable",
        /// TLS failed: the certificate, its name, or ours.
        Tls = "tls",
        /// The broker says no: to our login, to the virtual host, or to the connection.
        Refused = "refused",
        /// The network went away, or nothing was heard for two heartbeats.
        Lost = "lost",
        /// The gateway stops.
        Shutdown = "shutdown",
    }
}

labels! {
    /// What the connector is doing with one broker, the best state first.
    BrokerState {
        /// Connected.
        Running = "running",
        /// Connected, and the broker takes no messages for now.
        Blocked = "blocked",
        /// There is no connection, and one is being made or waited for.
        Connecting = "connecting",
        /// Somebody has to change something first; it is tried again from time to time.
        Broken = "broken",
    }
}

/// State of a broker with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerStatus {
    /// What is going on.
    pub state: BrokerState,
    /// Why it is not running; for people.
    pub reason: Option<&'static str>,
    /// Since when.
    pub since: Instant,
}

/// Everything that is counted for one broker, its connections and routes together.
#[derive(Debug)]
pub struct BrokerMetrics {
    links: Mutex<Vec<BrokerStatus>>,
    blocked: Mutex<Blocked>,
    problems: Mutex<BTreeMap<RouteId, Box<str>>>,
    /// Connections that opened.
    pub connects: Counter,
    ended: [Counter; Ended::ALL.len()],
    /// Our messages that the broker has not confirmed.
    pub in_flight: Counter,
    /// Deliveries that are unsettled.
    pub prefetch_used: Counter,
    /// Deliveries whose connection ended before they were settled: the broker delivers them again.
    pub settle_stale: Counter,
    /// Deliveries that were given back.
    pub nacked: Counter,
    /// Times a broker ended the reading of a queue, as it does when the queue goes.
    pub consumer_cancelled: Counter,
    /// Messages that no queue took.
    pub unroutable: Counter,
    /// Messages sent again after a connection ended before their confirmation.
    pub republished: Counter,
    /// Answers that nobody waited for.
    pub reply_orphan: Counter,
    /// Answers whose requester was gone.
    pub reply_undeliverable: Counter,
    /// Deliveries that the route dead-lettered.
    pub dead_lettered: Counter,
    /// Headers with reserved names that were removed.
    pub reserved_meta_removed: Counter,
    /// Properties and headers that do not cross and were left out.
    pub meta_left_out: Counter,
}

#[derive(Debug, Default)]
struct Blocked {
    before: Duration,
    since: Option<Instant>,
}

impl BrokerMetrics {
    /// For a broker with so many connections.
    pub(crate) fn new(connections: usize, now: Instant) -> Self {
        let status = BrokerStatus {
            state: BrokerState::Connecting,
            reason: Some("the broker was not reached yet"),
            since: now,
        };
        Self {
            links: Mutex::new(vec![status; connections.max(1)]),
            blocked: Mutex::default(),
            problems: Mutex::default(),
            connects: Counter::default(),
            ended: Default::default(),
            in_flight: Counter::default(),
            prefetch_used: Counter::default(),
            settle_stale: Counter::default(),
            nacked: Counter::default(),
            consumer_cancelled: Counter::default(),
            unroutable: Counter::default(),
            republished: Counter::default(),
            reply_orphan: Counter::default(),
            reply_undeliverable: Counter::default(),
            dead_lettered: Counter::default(),
            reserved_meta_removed: Counter::default(),
            meta_left_out: Counter::default(),
        }
    }

    /// The state of the broker: that of its worst connection.
    ///
    /// # Panics
    ///
    /// Never: a broker has at least one connection.
    #[must_use]
    pub fn status(&self) -> BrokerStatus {
        let links = lock(&self.links);
        let worst = links
            .iter()
            .max_by_key(|status| (status.state.index(), status.since));
        worst.expect("one link at least").clone()
    }

    /// Connections that ended, or did not open, for one reason.
    #[must_use]
    pub fn ended(&self, reason: Ended) -> &Counter {
        &self.ended[reason.index()]
    }

    /// Why a route does not run, in the broker's own words where it said any.
    #[must_use]
    pub fn problem(&self, route: &RouteId) -> Option<Box<str>> {
        lock(&self.problems).get(route).cloned()
    }

    /// How long the broker has taken no messages, in all.
    #[must_use]
    pub fn blocked_for(&self, now: Instant) -> Duration {
        let blocked = lock(&self.blocked);
        let lasting = blocked
            .since
            .map(|since| now.saturating_duration_since(since));
        blocked.before + lasting.unwrap_or_default()
    }

    /// Adds a link that connects only on demand, and returns its number.
    pub(crate) fn add_link(&self, now: Instant) -> usize {
        let mut links = lock(&self.links);
        links.push(BrokerStatus {
            state: BrokerState::Running,
            reason: None,
            since: now,
        });
        links.len() - 1
    }

    pub(crate) fn set_status(&self, link: usize, status: BrokerStatus) {
        if let Some(known) = lock(&self.links).get_mut(link) {
            *known = status;
        }
    }

    pub(crate) fn set_blocked(&self, is_blocked: bool, now: Instant) {
        let mut blocked = lock(&self.blocked);
        match (is_blocked, blocked.since) {
            (true, None) => blocked.since = Some(now),
            (false, Some(since)) => {
                blocked.before += now.saturating_duration_since(since);
                blocked.since = None;
            }
            _ => {}
        }
    }

    /// Says why a route does not run; true when that is news.
    pub(crate) fn set_problem(&self, route: &RouteId, problem: Option<&str>) -> bool {
        let mut problems = lock(&self.problems);
        let known = problems.get(route).map(|it| &**it);
        if known == problem {
            return false;
        }
        match problem {
            Some(problem) => problems.insert(route.clone(), problem.into()),
            None => problems.remove(route),
        };
        true
    }

    /// Every value now, labelled with `broker`.
    #[must_use]
    pub fn snapshot(&self, broker: &str, now: Instant) -> Vec<Sample> {
        let mut out = Samples::new(("broker", broker));
        let up = matches!(
            self.status().state,
            BrokerState::Running | BrokerState::Blocked
        );
        out.gauge(general::BROKER_UP.name, up.into());
        out.counter(general::BROKER_CONNECTS.name, &self.connects, &[]);
        for reason in Ended::ALL {
            let labels = [("reason", reason.as_str())];
            out.counter(
                general::BROKER_DISCONNECTS.name,
                self.ended(*reason),
                &labels,
            );
        }
        out.gauge(general::BROKER_IN_FLIGHT.name, self.in_flight.get());
        out.amqp("prefetch_used", Kind::Gauge, self.prefetch_used.get(), &[]);
        let blocked = self.blocked_for(now).as_secs();
        out.amqp("blocked_seconds_total", Kind::Counter, blocked, &[]);
        for (name, counter) in [
            ("settle_stale_total", &self.settle_stale),
            ("nacked_total", &self.nacked),
            ("consumer_cancelled_total", &self.consumer_cancelled),
            ("unroutable_total", &self.unroutable),
            ("republished_total", &self.republished),
            ("reply_orphan_total", &self.reply_orphan),
            ("reply_undeliverable_total", &self.reply_undeliverable),
            ("dead_lettered_total", &self.dead_lettered),
            ("reserved_meta_removed_total", &self.reserved_meta_removed),
            ("meta_left_out_total", &self.meta_left_out),
        ] {
            out.amqp(name, Kind::Counter, counter.get(), &[]);
        }
        out.into_vec()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn amqp_9_blocked_time_adds_up() {
        let now = Instant::now();
        let at = |secs| now + Duration::from_secs(secs);
        let metrics = BrokerMetrics::new(2, now);
        metrics.set_blocked(true, at(1));
        metrics.set_blocked(true, at(2));
        assert_eq!(metrics.blocked_for(at(4)).as_secs(), 3);
        metrics.set_blocked(false, at(5));
        metrics.set_blocked(true, at(10));
        assert_eq!(metrics.blocked_for(at(11)).as_secs(), 5);
    }

    #[tokio::test]
    async fn a_problem_is_news_once() {
        let metrics = BrokerMetrics::new(1, Instant::now());
        let route = RouteId::new("orders");
        assert!(metrics.set_problem(&route, Some("no queue")));
        assert!(!metrics.set_problem(&route, Some("no queue")));
        assert_eq!(metrics.problem(&route).as_deref(), Some("no queue"));
        assert!(metrics.set_problem(&route, None) && metrics.problem(&route).is_none());
    }
}
