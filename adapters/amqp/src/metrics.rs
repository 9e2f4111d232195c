//! The metrics of AMQP brokers and listeners.
//!
//! A metric without declared labels has either `broker` or `listener`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::metrics::{Counter, Gauge};
use weida_engine::{ComponentContext, RouteId};

weida_engine::metrics! {
    PREFETCH_USED: Gauge "amqp_prefetch_used" ["broker"]
        "Deliveries from the broker that are not settled yet.";
    BLOCKED_SECONDS: Counter "amqp_blocked_seconds_total" ["broker"]
        "Time for which the broker has blocked publishing.";
    SETTLE_STALE: Counter "amqp_settle_stale_total" ["broker"]
        "Deliveries whose connection ended before they were settled. The broker delivers them \
         again.";
    NACKED: Counter "amqp_nacked_total" ["broker"]
        "Deliveries that were rejected or returned to their queue.";
    CONSUMER_CANCELLED: Counter "amqp_consumer_cancelled_total" ["broker"]
        "Consumers that the broker ended, for example because their queue was deleted.";
    UNROUTABLE: Counter "amqp_unroutable_total" ["broker"]
        "Published messages that reached no queue.";
    REPUBLISHED: Counter "amqp_republished_total" ["broker"]
        "Messages that were published again after an unconfirmed attempt.";
    DEAD_LETTERED: Counter "amqp_dead_lettered_total" ["broker"]
        "Deliveries that their route dead-lettered.";
    RECEIVED: Counter "amqp_received_total" ["listener"]
        "Messages received from clients.";
    SENT: Counter "amqp_sent_total" ["listener"]
        "Messages sent to clients.";
    RELEASED: Counter "amqp_released_total" ["listener"]
        "Messages released to the client that sent them.";
    RETURNED: Counter "amqp_returned_total" ["listener"]
        "Messages that a client returned, and that go to another one.";
    COPIES_DROPPED: Counter "amqp_copies_dropped_total" ["listener"]
        "Fan-out copies dropped because a client was too slow.";
    REPLY_ORPHAN: Counter "amqp_reply_orphan_total" []
        "Replies that matched no pending request, by `broker` or `listener`.";
    REPLY_UNDELIVERABLE: Counter "amqp_reply_undeliverable_total" []
        "Replies whose requester was gone, by `broker` or `listener`.";
    RESERVED_HEADERS_REMOVED: Counter "amqp_reserved_meta_removed_total" []
        "Headers removed because their names are reserved, by `broker` or `listener`.";
    HEADERS_DROPPED: Counter "amqp_meta_left_out_total" []
        "Properties and headers that could not be converted, by `broker` or `listener`.";
}

/// The status and metrics of one broker. All of its connections and routes share them.
#[derive(Debug)]
pub struct BrokerMetrics {
    /// The state of the connections, and the metrics that all brokers have.
    pub status: BrokerStatus,
    /// See [`PREFETCH_USED`].
    pub prefetch_used: Gauge,
    /// See [`SETTLE_STALE`].
    pub settle_stale: Counter,
    /// See [`NACKED`].
    pub nacked: Counter,
    /// See [`CONSUMER_CANCELLED`].
    pub consumer_cancelled: Counter,
    /// See [`UNROUTABLE`].
    pub unroutable: Counter,
    /// See [`REPUBLISHED`].
    pub republished: Counter,
    /// See [`REPLY_ORPHAN`].
    pub reply_orphan: Counter,
    /// See [`REPLY_UNDELIVERABLE`].
    pub reply_undeliverable: Counter,
    /// See [`DEAD_LETTERED`].
    pub dead_lettered: Counter,
    /// See [`RESERVED_HEADERS_REMOVED`].
    pub reserved_headers_removed: Counter,
    /// See [`HEADERS_DROPPED`].
    pub headers_dropped: Counter,
    blocked_seconds: Counter,
    blocked: Mutex<BlockedTime>,
    problems: Mutex<BTreeMap<RouteId, Box<str>>>,
}

#[derive(Debug, Default)]
struct BlockedTime {
    /// The time, less than a second, that the counter does not include yet.
    uncounted: Duration,
    since: Option<Instant>,
}

impl BrokerMetrics {
    pub(crate) fn new(broker: &str, cx: &ComponentContext) -> Self {
        let scope = cx.metrics.with_label("broker", broker);
        Self {
            status: cx.status.clone(),
            prefetch_used: scope.gauge(&PREFETCH_USED),
            settle_stale: scope.counter(&SETTLE_STALE),
            nacked: scope.counter(&NACKED),
            consumer_cancelled: scope.counter(&CONSUMER_CANCELLED),
            unroutable: scope.counter(&UNROUTABLE),
            republished: scope.counter(&REPUBLISHED),
            reply_orphan: scope.counter(&REPLY_ORPHAN),
            reply_undeliverable: scope.counter(&REPLY_UNDELIVERABLE),
            dead_lettered: scope.counter(&DEAD_LETTERED),
            reserved_headers_removed: scope.counter(&RESERVED_HEADERS_REMOVED),
            headers_dropped: scope.counter(&HEADERS_DROPPED),
            blocked_seconds: scope.counter(&BLOCKED_SECONDS),
            blocked: Mutex::default(),
            problems: Mutex::default(),
        }
    }

    /// Returns the error that keeps a route from running.
    #[must_use]
    pub fn problem(&self, route: &RouteId) -> Option<Box<str>> {
        self.problems.lock().get(route).cloned()
    }

    /// Forgets the errors of all routes, so that those of removed ones do not accumulate.
    pub(crate) fn clear_problems(&self) {
        self.problems.lock().clear();
    }

    /// Records why a route does not run. Returns whether that has changed, so it is logged once.
    pub(crate) fn set_problem(&self, route: &RouteId, problem: Option<&str>) -> bool {
        let mut problems = self.problems.lock();
        let previous = match problem {
            Some(problem) => problems.insert(route.clone(), problem.into()),
            None => problems.remove(route),
        };
        previous.as_deref() != problem
    }

    /// Resets the gauge that an aborted previous run may have left at a non-zero value.
    pub(crate) fn reset_prefetch_gauge(&self) {
        self.prefetch_used.set(0);
    }

    pub(crate) fn set_blocked(&self, is_blocked: bool, now: Instant) {
        self.refresh(now);
        self.blocked.lock().since = is_blocked.then_some(now);
    }

    /// Counts the time for which the broker has been blocked up to `now`.
    pub(crate) fn refresh(&self, now: Instant) {
        let blocked = &mut *self.blocked.lock();
        if let Some(since) = &mut blocked.since {
            let total = blocked.uncounted + now.saturating_duration_since(*since);
            self.blocked_seconds.inc_by(total.as_secs());
            blocked.uncounted = Duration::new(0, total.subsec_nanos());
            *since = now;
        }
    }
}

/// The number of headers that were dropped from a message.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DroppedHeaders {
    /// Headers with reserved names.
    pub(crate) reserved: u64,
    /// Properties and headers that cannot be represented.
    pub(crate) others: u64,
}

/// Adds to a counter that is shared between tasks. A count of zero is skipped, to avoid contention
/// on the counter.
pub(crate) fn add(counter: &Counter, count: impl Into<u64>) {
    let count = count.into();
    if count > 0 {
        counter.inc_by(count);
    }
}

/// Converts a number of messages to the value of a gauge.
pub(crate) fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryRouteTable;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blocked_time_adds_up() {
        let now = Instant::now();
        let at = |millis| now + Duration::from_millis(millis);
        let metrics = BrokerMetrics::new("rabbit", &MemoryRouteTable::new().context());
        metrics.set_blocked(true, at(1000));
        metrics.set_blocked(true, at(2000));
        metrics.refresh(at(4000));
        assert_eq!(metrics.blocked_seconds.get(), 3);
        metrics.set_blocked(false, at(4500));
        metrics.set_blocked(true, at(10_000));
        metrics.refresh(at(10_500));
        assert_eq!(metrics.blocked_seconds.get(), 4);
    }

    #[tokio::test]
    async fn repeated_problem_is_not_a_change() {
        let metrics = BrokerMetrics::new("rabbit", &MemoryRouteTable::new().context());
        let route = RouteId::new("orders");
        assert!(metrics.set_problem(&route, Some("no queue")));
        assert!(!metrics.set_problem(&route, Some("no queue")));
        assert_eq!(metrics.problem(&route).as_deref(), Some("no queue"));
        assert!(metrics.set_problem(&route, None) && metrics.problem(&route).is_none());
    }
}
