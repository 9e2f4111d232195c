//! The connection status of a broker, shared between its component and the admin API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::Reason;
use crate::metrics::{self, Counter, FloatGauge, Gauge, MetricsScope};

/// The status reason of a connection whose first attempt has not finished. It is not an error.
pub const NOT_CONNECTED: Reason = Reason::new("the broker was not reached yet");

/// The `reason` labels that are exported before their first disconnect, so that `rate()` sees it.
const COMMON_REASONS: [&str; 5] = ["unreachable", "tls", "refused", "lost", "shutdown"];

/// The state of a broker connection, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerState {
    /// The connection is open.
    Running,
    /// The connection is open, but the broker has blocked publishing.
    Blocked,
    /// The component is connecting, or waiting to reconnect.
    Connecting,
    /// Connecting fails until an operator changes something. The component keeps trying.
    Broken,
}

impl BrokerState {
    /// Returns the name that the admin API shows.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Blocked => "blocked",
            Self::Connecting => "connecting",
            Self::Broken => "broken",
        }
    }

    const fn is_connected(self) -> bool {
        matches!(self, Self::Running | Self::Blocked)
    }
}

/// The status of a broker at one moment. The state is that of its worst connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerSnapshot {
    /// The state.
    pub state: BrokerState,
    /// The reason why the broker is not running, or a warning about a running broker.
    pub reason: Option<Reason>,
    /// When the state last changed.
    pub since: Instant,
    /// The protocol or server version of the open connection.
    pub version: Option<String>,
    /// The address of the open connection, or several separated by commas.
    pub address: Option<String>,
    /// The number of connections established so far.
    pub connects: u64,
    /// The number of messages sent to the broker and not yet acknowledged.
    pub in_flight: u64,
    /// The round-trip time of the last protocol-level ping.
    pub rtt: Option<Duration>,
}

/// The status and the `broker_*` metrics of one broker. Clones share them.
///
/// The gateway creates one per broker name and keeps it across reloads. A component registers each
/// of its connections with [`connection`](Self::connection).
#[derive(Debug, Clone)]
pub struct BrokerStatus {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    connections: Mutex<Connections>,
    scope: MetricsScope,
    up: Gauge,
    connects: Counter,
    in_flight: Gauge,
    rtt: FloatGauge,
    send_window: Gauge,
}

#[derive(Debug)]
struct Connections {
    entries: Slab<Entry>,
    /// When the last connection was unregistered.
    empty_since: Instant,
    /// See [`BrokerStatus::preferred_address`].
    preferred_address: Option<String>,
}

#[derive(Debug)]
struct Entry {
    state: BrokerState,
    reason: Option<Reason>,
    since: Instant,
    version: Option<String>,
    address: Option<String>,
    /// Whether `address` is one of several that the connection could have chosen.
    has_alternatives: bool,
    reconnect: watch::Sender<bool>,
}

/// The status of one of a broker's connections. Dropping it unregisters the connection.
#[derive(Debug)]
pub struct ConnectionStatus {
    broker: BrokerStatus,
    key: usize,
    reconnect: watch::Sender<bool>,
}

impl BrokerStatus {
    /// Creates a status without connections. `scope` must have the `broker` label.
    #[must_use]
    pub fn new(scope: &MetricsScope) -> Self {
        let status = Self {
            shared: Arc::new(Shared {
                connections: Mutex::new(Connections {
                    entries: Slab::new(),
                    empty_since: Instant::now(),
                    preferred_address: None,
                }),
                scope: scope.clone(),
                up: scope.gauge(&metrics::BROKER_UP),
                connects: scope.counter(&metrics::BROKER_CONNECTS),
                in_flight: scope.gauge(&metrics::BROKER_IN_FLIGHT),
                rtt: scope.float_gauge(&metrics::BROKER_RTT),
                send_window: scope.gauge(&metrics::BROKER_SEND_WINDOW),
            }),
        };
        for reason in COMMON_REASONS {
            status.disconnects(reason);
        }
        status
    }

    /// Registers a connection in the state `connecting`.
    #[must_use]
    pub fn connection(&self) -> ConnectionStatus {
        let reconnect = watch::Sender::new(false);
        let entry = Entry {
            state: BrokerState::Connecting,
            reason: Some(NOT_CONNECTED),
            since: Instant::now(),
            version: None,
            address: None,
            has_alternatives: false,
            reconnect: reconnect.clone(),
        };
        ConnectionStatus {
            broker: self.clone(),
            key: self.update(|connections| connections.entries.insert(entry)),
            reconnect,
        }
    }

    /// Returns the current status. A broker without connections is `connecting`.
    #[must_use]
    pub fn snapshot(&self) -> BrokerSnapshot {
        let shared = &self.shared;
        let connections = self.shared.connections.lock();
        let worst = connections.worst();
        let rtt = Some(shared.rtt.get()).filter(|seconds| *seconds > 0.0);
        BrokerSnapshot {
            state: worst.map_or(BrokerState::Connecting, |entry| entry.state),
            reason: worst.map_or(Some(NOT_CONNECTED), |entry| entry.reason.clone()),
            since: worst.map_or(connections.empty_since, |entry| entry.since),
            version: worst.and_then(|entry| entry.version.clone()),
            address: connections.addresses(),
            connects: shared.connects.get(),
            in_flight: shared.in_flight.get().try_into().unwrap_or(0),
            rtt: rtt.map(Duration::from_secs_f64),
        }
    }

    /// Returns the address that new connections should try first, if the broker has several.
    ///
    /// This is the address of the open connections, or of the last one. It does not change while a
    /// connection to it is open.
    #[must_use]
    pub fn preferred_address(&self) -> Option<String> {
        self.shared.connections.lock().preferred_address.clone()
    }

    /// Restores the [preferred address](Self::preferred_address) of an earlier run.
    pub fn restore_preferred_address(&self, address: String) {
        self.update(|connections| connections.preferred_address = Some(address));
    }

    /// Asks every connection to close and to reconnect without delay.
    pub fn request_reconnect(&self) {
        for (_, entry) in &self.shared.connections.lock().entries {
            entry.reconnect.send_replace(true);
        }
    }

    /// Ends the delay of every connection that is not open, because its next attempt may succeed.
    pub fn retry_now(&self) {
        for (_, entry) in &self.shared.connections.lock().entries {
            if !entry.state.is_connected() {
                entry.reconnect.send_replace(true);
            }
        }
    }

    /// Returns the gauge of unacknowledged messages. The gauge outlives the component, so a
    /// component must subtract its share when it stops.
    #[must_use]
    pub fn in_flight(&self) -> &Gauge {
        &self.shared.in_flight
    }

    /// Records the round-trip time of a protocol-level ping.
    pub fn set_rtt(&self, rtt: Duration) {
        self.shared.rtt.set(rtt.as_secs_f64());
    }

    /// Records how many unacknowledged messages the broker allows.
    pub fn set_send_window(&self, messages: u32) {
        self.shared.send_window.set(messages.into());
    }

    /// Counts a connection that ended or could not be opened.
    pub fn count_disconnect(&self, reason: &'static str) {
        self.disconnects(reason).inc();
    }

    /// Returns the counter of disconnects with this `reason` label.
    pub fn disconnects(&self, reason: &'static str) -> Counter {
        let scope = self.shared.scope.with_label("reason", reason);
        scope.counter(&metrics::BROKER_DISCONNECTS)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Connections) -> T) -> T {
        let mut connections = self.shared.connections.lock();
        let result = change(&mut connections);
        connections.update_preferred_address();
        let is_up = connections
            .worst()
            .is_some_and(|entry| entry.state.is_connected());
        self.shared.up.set(is_up.into());
        result
    }
}

impl Default for BrokerStatus {
    fn default() -> Self {
        Self::new(&MetricsScope::default())
    }
}

impl Connections {
    fn open(&self) -> impl Iterator<Item = &Entry> {
        let entries = self.entries.iter().map(|(_, entry)| entry);
        entries.filter(|entry| entry.state.is_connected())
    }

    fn update_preferred_address(&mut self) {
        let is_preferred = |entry: &&Entry| entry.address == self.preferred_address;
        let entry = self.open().find(is_preferred);
        if let Some(entry) = entry.or_else(|| self.open().next()) {
            self.preferred_address = if entry.has_alternatives {
                entry.address.clone()
            } else {
                None
            };
        }
    }

    fn addresses(&self) -> Option<String> {
        let open = self.open();
        let addresses: BTreeSet<_> = open.filter_map(|entry| entry.address.as_deref()).collect();
        (!addresses.is_empty()).then(|| Vec::from_iter(addresses).join(", "))
    }

    fn worst(&self) -> Option<&Entry> {
        let entries = self.entries.iter().map(|(_, entry)| entry);
        // In the same state, prefer a connection with an error over one that has not tried yet.
        entries.max_by_key(|entry| {
            let has_reason = entry
                .reason
                .as_ref()
                .is_some_and(|reason| *reason != NOT_CONNECTED);
            (entry.state, has_reason)
        })
    }
}

impl ConnectionStatus {
    /// Returns the status of the whole broker.
    #[must_use]
    pub const fn broker(&self) -> &BrokerStatus {
        &self.broker
    }

    /// Counts a new connection and sets the state to `running`.
    pub fn set_connected(&self, version: Option<String>) {
        self.broker.shared.connects.inc();
        self.broker.update(|connections| {
            let entry = &mut connections.entries[self.key];
            entry.state = BrokerState::Running;
            entry.reason = None;
            entry.since = Instant::now();
            entry.version = version;
        });
    }

    /// Sets the address to show while the connection is open.
    pub fn set_address(&self, address: String) {
        self.broker.shared.connections.lock().entries[self.key].address = Some(address);
    }

    /// Sets whether the connection chose its address among several. Only such an address becomes
    /// the [preferred](BrokerStatus::preferred_address) one.
    pub fn set_has_alternatives(&self, has_alternatives: bool) {
        self.broker.shared.connections.lock().entries[self.key].has_alternatives = has_alternatives;
    }

    /// Sets the state and its reason.
    pub fn set(&self, state: BrokerState, reason: Option<Reason>) {
        self.broker.update(|connections| {
            let entry = &mut connections.entries[self.key];
            if entry.state != state {
                entry.since = Instant::now();
            }
            entry.version.take_if(|_| !state.is_connected());
            entry.state = state;
            entry.reason = reason;
        });
    }

    /// Completes when an operator has requested a reconnect, and keeps completing until the
    /// request is [cleared](Self::clear_reconnect_request). Cancel safe.
    pub async fn reconnect_requested(&self) {
        let mut requests = self.reconnect.subscribe();
        // This cannot fail, because `self` holds a sender.
        drop(requests.wait_for(|is_requested| *is_requested).await);
    }

    /// Marks a reconnect request as handled.
    pub fn clear_reconnect_request(&self) {
        self.reconnect.send_replace(false);
    }
}

impl Drop for ConnectionStatus {
    fn drop(&mut self) {
        self.broker.update(|connections| {
            connections.entries.remove(self.key);
            connections.empty_since = Instant::now();
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn broker_has_the_state_of_its_worst_connection() {
        let scope = MetricsScope::default();
        let status = BrokerStatus::new(&scope);
        let first = status.connection();
        let second = status.connection();
        first.set_connected(Some("5".into()));
        second.set(BrokerState::Broken, Some("wrong password".into()));
        assert_eq!(status.snapshot().reason.as_deref(), Some("wrong password"));
        assert_eq!(scope.value(&metrics::BROKER_UP, &[]), Some(0.0));

        drop(second);
        let snapshot = status.snapshot();
        assert_eq!(
            (snapshot.state, snapshot.connects),
            (BrokerState::Running, 1)
        );
        assert_eq!(scope.value(&metrics::BROKER_UP, &[]), Some(1.0));
    }

    #[test]
    fn preferred_address_changes_once_no_connection_uses_it() {
        let status = BrokerStatus::default();
        let connect = |address: &str, has_alternatives| {
            let connection = status.connection();
            connection.set_address(address.to_owned());
            connection.set_has_alternatives(has_alternatives);
            connection.set_connected(None);
            connection
        };
        let first = connect("a", true);
        let second = connect("b", true);
        assert_eq!(status.preferred_address().as_deref(), Some("a"));
        drop(first);
        drop(second);
        assert_eq!(status.preferred_address().as_deref(), Some("b"));
        drop(connect("c", false));
        assert_eq!(status.preferred_address(), None);
    }

    #[test]
    fn reconnect_request_stays_pending_until_it_is_cleared() {
        let status = BrokerStatus::default();
        let connection = status.connection();
        status.request_reconnect();
        assert!(connection.reconnect_requested().now_or_never().is_some());
        connection.clear_reconnect_request();
        assert!(connection.reconnect_requested().now_or_never().is_none());
    }
}
