//! The counters of one broker.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::ComponentContext;
use weida_engine::adapter::IdConflicts;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::metrics::{LossCause, MetricsScope, label};

use crate::codec::ReasonCode;
use crate::metrics::{self, Counter, Traffic};

/// Two gateways that displace each other both wait for up to 30 s before they reconnect.
const MAX_TAKEOVER_GAP: Duration = Duration::from_secs(75);

/// The counters of all connections to one broker. It dereferences to their [`Traffic`].
#[derive(Debug)]
pub struct BrokerMetrics {
    scope: MetricsScope,
    traffic: Traffic,
    /// The connection state, and the metrics that all protocols have.
    pub status: BrokerStatus,
    /// Sessions that the broker had lost at a reconnect.
    pub session_lost: Counter,
    /// The gateway's own messages that an MQTT 3.1.1 broker sent back.
    pub echoes: Counter,
    /// Retained messages that had already been forwarded.
    pub retained_known: Counter,
    /// Acknowledgements that matched no message.
    pub unmatched_acks: Counter,
    /// The connections that ended as they do in a takeover.
    pub(crate) id_conflicts: IdConflicts,
    /// The connections that the broker has ended with Not Authorized, without naming a message.
    pub(crate) unnamed_denials: AtomicU64,
    /// When a session with several readers stalled. The stalled connections keep it alive.
    shared_stall: Mutex<Weak<Instant>>,
}

impl BrokerMetrics {
    pub(crate) fn new(cx: &ComponentContext, broker: &str) -> Self {
        let scope = cx.metrics.with_label(label::BROKER, broker);
        Self {
            traffic: Traffic::new(&scope),
            status: cx.status.clone(),
            session_lost: Counter::new(&scope, &metrics::SESSION_LOST, &[]),
            echoes: Counter::new(&scope, &metrics::ECHOES, &[]),
            retained_known: Counter::new(&scope, &metrics::RETAINED_KNOWN, &[]),
            unmatched_acks: Counter::new(&scope, &metrics::UNMATCHED_ACKS, &[]),
            id_conflicts: IdConflicts::new(MAX_TAKEOVER_GAP),
            unnamed_denials: AtomicU64::new(0),
            shared_stall: Mutex::default(),
            scope,
        }
    }

    /// Counts a lost message that no route has.
    pub(crate) fn count_lost(&self, cause: impl Into<LossCause>) {
        self.scope.loss_counter(cause).inc();
    }

    /// Records that one route stalls the other routes of its session, until the result is dropped.
    pub(crate) fn start_shared_stall(&self, now: Instant) -> Arc<Instant> {
        let mut current = self.shared_stall.lock();
        let since = current.upgrade().unwrap_or_else(|| Arc::new(now));
        *current = Arc::downgrade(&since);
        since
    }

    /// Returns for how long a route has been stalling the other routes of its session.
    pub(crate) fn shared_stall(&self) -> Option<Duration> {
        let since = self.shared_stall.lock().upgrade();
        since.map(|since| since.elapsed())
    }

    pub(crate) fn suback(&self, code: ReasonCode) {
        metrics::suback_counter(&self.scope, code).add(1);
    }
}

impl std::ops::Deref for BrokerMetrics {
    type Target = Traffic;

    fn deref(&self) -> &Traffic {
        &self.traffic
    }
}
