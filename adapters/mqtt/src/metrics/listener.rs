//! The counters of one listener.

use std::array::from_fn;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weida_engine::adapter::{IdConflicts, SlowSubscriber, UnmatchedTopics};
use weida_engine::metrics::{
    self as general, Histogram, LossCause, MetricsScope, RefusedCause, RefusedOp,
};
use weida_engine::{DropCause, Reason};

use super::{CloseCause, Counter, Gauge, LossCounter, PublishResult, Traffic};
use crate::codec::{ReasonCode, Version};
use crate::config::QueueFull;

/// The overflow policies, in the order of their discriminants.
const POLICIES: [QueueFull; 5] = [
    QueueFull::DropNewest,
    QueueFull::DropOldest,
    QueueFull::DropOldestQos0First,
    QueueFull::EndSession,
    QueueFull::Block,
];

/// The counters of one listener. It dereferences to its [`Traffic`].
///
/// The metrics of a listener group are counted at its first listener.
#[derive(Debug)]
pub struct ListenerMetrics {
    /// Weak, because sessions can outlast the listener, and its series must disappear with it.
    scope: Weak<MetricsScope>,
    traffic: Traffic,
    /// SUBACK counters by reason code, each created on first use.
    subacks: Mutex<BTreeMap<u8, Counter>>,
    pub(crate) slow_subscriber: SlowSubscriber,
    pub(crate) id_conflicts: IdConflicts,
    pub(crate) unmatched_topics: UnmatchedTopics,
    /// Whether the log has a warning that anonymous clients get no persistent session.
    pub(crate) has_warned_of_anonymous_session: AtomicBool,
    /// Sessions with a connection.
    pub sessions: Gauge,
    /// The value of `sessions` again, exported as `mqtt_sessions`.
    sessions_connected: Gauge,
    /// Sessions without a connection.
    pub sessions_offline: Gauge,
    /// Sessions of absent clients that were deleted to make room.
    pub sessions_evicted: Counter,
    /// The same, and each time that an absent session has lost its oldest messages.
    pub(crate) evictions: AtomicU64,
    /// The description of the last of them, for the alarm.
    pub(crate) last_eviction: Mutex<Reason>,
    /// Accepted connections.
    pub accepted: Counter,
    /// Successful logins with MQTT 3.1.1 and MQTT 5.
    connected: [Counter; 2],
    refused: [[Counter; RefusedCause::ALL.len()]; RefusedOp::ALL.len()],
    /// Each reason is exported twice: in the metric common to all listeners, and in
    /// `mqtt_disconnects_total`.
    closed: [[Counter; 2]; CloseCause::ALL.len()],
    queue_dropped: [LossCounter; POLICIES.len()],
    /// QoS 0 messages dropped because their client reads too slowly.
    pub qos0_dropped: LossCounter,
    /// QoS 0 messages dropped because their client was disconnected.
    pub qos0_offline: LossCounter,
    /// Messages of QoS 1 and 2 that are queued or in flight.
    pub queue_messages: Gauge,
    /// Total size of the QoS 1 and 2 messages that are queued or in flight.
    pub queue_bytes: Gauge,
    /// Queued messages that expired.
    pub expired: LossCounter,
    /// The same series, for messages that reached a route's `timeout`.
    timed_out: LossCounter,
    /// Messages of shared subscriptions that wait for a member.
    pub share_messages: Gauge,
    /// Retained messages.
    pub retained_messages: Gauge,
    /// Total size of the retained messages.
    pub retained_bytes: Gauge,
    /// Retained messages that expired.
    pub retained_expired: LossCounter,
    /// Wills that wait for their delay to pass.
    pub wills_pending: Gauge,
    /// Received messages that are not acknowledged yet.
    pub inflight: Gauge,
    /// Connections closed by the keep-alive timeout.
    pub keepalive_timeouts: Counter,
    /// Takeovers by the same principal.
    pub takeovers_same: Counter,
    /// Takeovers that were rejected because the principal differs.
    pub takeovers_other: Counter,
    /// The time from accepting a connection to its CONNACK.
    pub handshakes: Histogram,
    /// The time to authenticate a client, including its wait for a CPU core.
    pub logins: Histogram,
}

impl ListenerMetrics {
    /// Creates the series. `scope` has the label `listener`.
    pub(crate) fn new(scope: &Arc<MetricsScope>) -> Self {
        let counter = |metric, labels: &[(&'static str, &str)]| Counter::new(scope, metric, labels);
        let gauge = |metric| Gauge::new(scope, metric, &[]);
        let dropped = |policy, cause: DropCause| {
            let own = counter(&super::QUEUE_DROPPED, &[("policy", policy)]);
            LossCounter::new(own, scope, cause)
        };
        let expired = |place, cause: LossCause| {
            LossCounter::new(counter(&super::EXPIRED, &[("where", place)]), scope, cause)
        };
        Self {
            scope: Arc::downgrade(scope),
            traffic: Traffic::new(scope),
            subacks: Mutex::default(),
            slow_subscriber: SlowSubscriber::default(),
            id_conflicts: IdConflicts::default(),
            unmatched_topics: UnmatchedTopics::default(),
            has_warned_of_anonymous_session: AtomicBool::new(false),
            sessions: gauge(&general::LISTENER_SESSIONS),
            sessions_connected: Gauge::new(scope, &super::SESSIONS, &[("state", "connected")]),
            sessions_offline: Gauge::new(scope, &super::SESSIONS, &[("state", "away")]),
            sessions_evicted: counter(&super::SESSIONS_EVICTED, &[]),
            evictions: AtomicU64::new(0),
            last_eviction: Mutex::default(),
            accepted: counter(&general::LISTENER_ACCEPTED, &[]),
            connected: ["3.1.1", "5"].map(|version| {
                counter(
                    &super::CONNECTS,
                    &[("version", version), ("result", "success")],
                )
            }),
            refused: from_fn(|op| {
                from_fn(|cause| {
                    let op = RefusedOp::ALL[op].as_str();
                    let cause = RefusedCause::ALL[cause].as_str();
                    counter(&general::LISTENER_REFUSED, &[("op", op), ("cause", cause)])
                })
            }),
            closed: from_fn(|index| {
                let reason = CloseCause::ALL[index];
                let labels = [("reason", reason.as_str()), ("side", reason.side())];
                [
                    counter(&general::LISTENER_CLOSED, &labels[..1]),
                    counter(&super::DISCONNECTS, &labels),
                ]
            }),
            queue_dropped: POLICIES.map(|policy| dropped(policy.as_str(), DropCause::QueueFull)),
            qos0_dropped: dropped("qos0-oldest", DropCause::QueueFull),
            qos0_offline: dropped("qos0-away", DropCause::Qos0Disconnected),
            queue_messages: gauge(&super::QUEUE_MESSAGES),
            queue_bytes: gauge(&super::QUEUE_BYTES),
            expired: expired("queue", LossCause::SenderExpiry),
            timed_out: expired("queue", DropCause::Expired.into()),
            share_messages: gauge(&super::SHARED_GROUP_MESSAGES),
            retained_messages: gauge(&super::RETAINED_MESSAGES),
            retained_bytes: gauge(&super::RETAINED_BYTES),
            retained_expired: expired("retained", LossCause::SenderExpiry),
            wills_pending: gauge(&super::WILLS_PENDING),
            inflight: gauge(&super::INFLIGHT),
            keepalive_timeouts: counter(&super::KEEPALIVE_TIMEOUTS, &[]),
            takeovers_same: counter(&general::SESSION_TAKEOVERS, &[("same_principal", "yes")]),
            takeovers_other: counter(&general::SESSION_TAKEOVERS, &[("same_principal", "no")]),
            handshakes: scope.histogram(&general::LISTENER_HANDSHAKE),
            logins: scope.histogram(&super::AUTH_SECONDS),
        }
    }

    pub(crate) fn session_connected(&self) {
        self.sessions.add(1);
        self.sessions_connected.add(1);
    }

    pub(crate) fn session_disconnected(&self) {
        self.sessions_connected.sub(1);
        self.sessions.sub(1);
    }

    pub(crate) fn connected(&self, version: Version) -> &Counter {
        &self.connected[usize::from(version.is_v5())]
    }

    /// Returns the counter of operations that were rejected for `cause`.
    pub fn refused(&self, op: RefusedOp, cause: RefusedCause) -> &Counter {
        &self.refused[op as usize][cause as usize]
    }

    /// Returns the number of all rejected operations.
    pub fn refused_total(&self) -> u64 {
        self.refused.iter().flatten().map(Counter::get).sum()
    }

    /// Returns the counter of connections that ended for `reason`.
    pub fn closed(&self, reason: CloseCause) -> &Counter {
        &self.closed[reason.index()][0]
    }

    pub(crate) fn count_closed(&self, reason: CloseCause) {
        for counter in &self.closed[reason.index()] {
            counter.add(1);
        }
    }

    /// Returns the counter of messages of QoS 1 and 2 that full queues dropped under `policy`.
    pub fn queue_dropped(&self, policy: QueueFull) -> &LossCounter {
        &self.queue_dropped[policy as usize]
    }

    /// Counts a queued message that has expired, by a route's `timeout` or else by its sender's expiry.
    pub(crate) fn count_expired(&self, has_timeout: bool) {
        if has_timeout {
            self.timed_out.add(1);
        } else {
            self.expired.add(1);
        }
    }

    /// Counts lost messages for a rare cause, which has no counter of its own.
    pub(crate) fn count_lost(&self, cause: impl Into<LossCause>, messages: u64) {
        if messages > 0
            && let Some(scope) = self.scope.upgrade()
        {
            scope.loss_counter(cause).inc_by(messages);
        }
    }

    /// Returns the number of messages that the listener has lost for `cause`.
    #[must_use]
    pub fn lost(&self, cause: LossCause) -> u64 {
        let scope = self.scope.upgrade();
        scope.map_or(0, |scope| scope.loss_counter(cause).get())
    }

    pub(crate) fn suback(&self, code: ReasonCode) {
        let create = || super::suback_counter(&self.scope.upgrade().unwrap_or_default(), code);
        let mut subacks = self.subacks.lock();
        subacks.entry(code.code()).or_insert_with(create).add(1);
    }

    /// Counts a protocol violation. `rule` is a constant of the codec, which bounds the series.
    pub(crate) fn malformed(&self, rule: &'static str) {
        if let Some(scope) = self.scope.upgrade() {
            Counter::new(&scope, &super::MALFORMED, &[("rule", rule)]).add(1);
        }
    }

    /// Returns how often clients have violated `rule`.
    pub fn malformed_count(&self, rule: &str) -> u64 {
        let counter = |scope: Arc<_>| Counter::new(&scope, &super::MALFORMED, &[("rule", rule)]);
        self.scope.upgrade().map_or(0, |scope| counter(scope).get())
    }

    pub(crate) fn messages_in(&self) -> u64 {
        self.traffic
            .published_in
            .iter()
            .flatten()
            .map(Counter::get)
            .sum()
    }

    pub(crate) fn messages_out(&self) -> u64 {
        let by_qos = self.traffic.published_out.iter();
        by_qos
            .map(|results| results[PublishResult::Ok.index()].get())
            .sum()
    }

    /// Returns the number of messages that were sent, or received and not refused.
    pub(crate) fn messages_served(&self) -> u64 {
        let by_qos = self.traffic.published_in.iter();
        let taken = by_qos.flat_map(|results| {
            [PublishResult::Ok, PublishResult::NoSubscriber].map(|one| results[one.index()].get())
        });
        taken.sum::<u64>() + self.messages_out()
    }

    /// Returns the number of messages of QoS 1 and 2 that full queues dropped.
    pub(crate) fn queue_overflows(&self) -> u64 {
        self.queue_dropped.iter().map(LossCounter::get).sum()
    }

    pub(crate) fn messages_dropped(&self) -> u64 {
        self.queue_overflows() + self.qos0_dropped.get()
    }
}

impl std::ops::Deref for ListenerMetrics {
    type Target = Traffic;

    fn deref(&self) -> &Traffic {
        &self.traffic
    }
}

#[cfg(test)]
impl Default for ListenerMetrics {
    fn default() -> Self {
        Self::new(&Arc::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_exist_for_as_long_as_the_listener() {
        let root = MetricsScope::default();
        let scope = Arc::new(root.child().with_label("listener", "edge"));
        let metrics = ListenerMetrics::new(&scope);
        let dropped = |policy| root.value(&crate::metrics::QUEUE_DROPPED, &[("policy", policy)]);
        for policy in POLICIES {
            assert_eq!(dropped(policy.as_str()), Some(0.0));
            metrics.queue_dropped(policy).add(1);
            assert_eq!(dropped(policy.as_str()), Some(1.0));
        }
        drop(scope);
        assert_eq!(dropped("block"), None);
    }
}
