//! The running listeners and broker connections, as the admin API and the readiness checks see
//! them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::Reason;
use weida_engine::adapter::status::{BrokerState, BrokerStatus};
use weida_engine::adapter::{AnyAdapter, Component, RoleKind};
use weida_engine::config::Bind;

use super::GatewayState;

/// A running component.
#[derive(Clone)]
pub struct ComponentEntry {
    /// The name of the listener or broker. For a component that serves several of them, the name of
    /// its protocol.
    pub name: Arc<str>,
    /// The component's adapter.
    pub adapter: AnyAdapter,
    /// The handle for querying and controlling the component.
    pub handle: Arc<dyn Component>,
    /// The connection status. Only meaningful for a broker.
    pub status: BrokerStatus,
    /// Why the component has failed to open, if it has.
    pub failure: Arc<OnceLock<Reason>>,
}

impl ComponentEntry {
    fn is_broker(&self) -> bool {
        self.adapter.role == RoleKind::Broker
    }
}

impl fmt::Debug for ComponentEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.adapter, self.name)
    }
}

/// An address that a listener has bound.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BoundAddress {
    /// The listener's name.
    pub name: Arc<str>,
    /// The listener's protocol.
    pub protocol: &'static str,
    /// The address, with the port that the system chose.
    pub address: Bind,
}

/// The status of a broker connection at one moment.
#[derive(Clone, Debug)]
pub struct BrokerSnapshot {
    /// The broker's name.
    pub name: Arc<str>,
    /// The broker's protocol.
    pub protocol: &'static str,
    /// The protocol or server version of the open connection.
    pub version: Option<String>,
    /// The address of the open connection, or several separated by commas.
    pub address: Option<String>,
    /// `connecting`, `running`, `blocked` or `broken`.
    pub state: &'static str,
    /// Why the connection is not running.
    pub reason: Option<Reason>,
    /// When the state last changed.
    pub since: Instant,
    /// The number of connections established so far.
    pub connects: u64,
    /// The number of messages sent and not yet acknowledged.
    pub in_flight: u64,
    /// The round-trip time of the last protocol-level ping.
    pub rtt: Option<Duration>,
    /// Whether the broker has `required = true` and has never connected.
    pub is_required_and_never_connected: bool,
}

impl BrokerSnapshot {
    /// Returns whether the connection is open and not blocked.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state == BrokerState::Running.as_str()
    }
}

impl GatewayState {
    /// Replaces the components, once they are open at startup and after a reload.
    pub fn set_components(&self, components: Vec<ComponentEntry>) {
        self.components.store(Some(Arc::new(components)));
    }

    /// Returns whether the routes and components have started.
    pub(crate) fn has_components(&self) -> bool {
        self.components.load().is_some()
    }

    pub(crate) fn components(&self) -> Arc<Vec<ComponentEntry>> {
        self.components.load_full().unwrap_or_default()
    }

    /// Returns the bound addresses, with the listeners in file order.
    #[must_use]
    pub fn bound_addresses(&self) -> Vec<BoundAddress> {
        let mut bound = Vec::new();
        for component in self.components().iter() {
            let addresses = component.handle.local_addresses().into_iter();
            bound.extend(addresses.map(|(name, address)| BoundAddress {
                name,
                protocol: component.adapter.protocol,
                address,
            }));
        }
        let configured = self.active_config.load();
        bound.sort_by_key(|bound| configured.position(RoleKind::Listener, &bound.name));
        bound
    }

    /// Returns the status of each broker, in file order.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerSnapshot> {
        let components = self.components();
        let configured = self.active_config.load();
        let is_required = |name: &str| {
            configured
                .config
                .as_ref()
                .is_some_and(|config| config.is_required(name))
        };
        let view = |component: &ComponentEntry| {
            let status = component.status.snapshot();
            BrokerSnapshot {
                name: Arc::clone(&component.name),
                protocol: component.adapter.protocol,
                is_required_and_never_connected: status.connects == 0
                    && is_required(&component.name),
                version: status.version,
                address: status.address,
                state: status.state.as_str(),
                reason: status.reason,
                since: status.since,
                connects: status.connects,
                in_flight: status.in_flight,
                rtt: status.rtt,
            }
        };
        let brokers = components.iter().filter(|component| component.is_broker());
        let mut brokers: Vec<_> = brokers.map(view).collect();
        brokers.sort_by_key(|broker| configured.position(RoleKind::Broker, &broker.name));
        brokers
    }

    /// Returns the [preferred address](BrokerStatus::preferred_address) of each broker that has one.
    pub(crate) fn preferred_addresses(&self) -> BTreeMap<String, String> {
        let components = self.components();
        let brokers = components.iter().filter(|component| component.is_broker());
        let addresses = brokers.filter_map(|broker| {
            Some((broker.name.to_string(), broker.status.preferred_address()?))
        });
        addresses.collect()
    }

    /// Makes a broker reconnect. Returns whether the broker exists.
    #[must_use]
    pub fn reconnect(&self, broker: &str) -> bool {
        let status = self.broker_status(broker);
        status.inspect(BrokerStatus::request_reconnect).is_some()
    }

    pub(super) fn broker_status(&self, broker: &str) -> Option<BrokerStatus> {
        let components = self.components();
        let mut brokers = components.iter().filter(|component| component.is_broker());
        let found = brokers.find(|component| *component.name == *broker)?;
        Some(found.status.clone())
    }

    /// Returns false while a component cannot write its sessions to the store.
    #[must_use]
    pub fn is_persisting_sessions(&self) -> bool {
        let components = self.components();
        components
            .iter()
            .all(|component| component.handle.is_persisting())
    }

    /// Returns a broker that `strict_start` is still waiting for.
    pub(crate) fn pending_broker(&self) -> Option<BrokerSnapshot> {
        if !self.is_started() || !self.awaits_brokers.load(Ordering::Relaxed) {
            return None;
        }
        let found = self
            .brokers()
            .into_iter()
            .find(|broker| broker.connects == 0);
        // Stop waiting once all brokers have connected, so that `strict_start` does not apply to
        // brokers that a later reload adds.
        self.awaits_brokers
            .fetch_and(found.is_some(), Ordering::Relaxed);
        found
    }

    /// Returns the reason that the brokers keep the gateway from being ready, if any.
    pub(super) fn broker_problem(&self) -> Option<&'static str> {
        let brokers = self.brokers();
        if brokers
            .iter()
            .any(|broker| broker.is_required_and_never_connected)
            || self.pending_broker().is_some()
        {
            return Some("a required broker has not connected yet");
        }
        let is_strict = self
            .config()
            .is_some_and(|config| config.gateway.strict_readiness());
        (is_strict && !brokers.iter().all(BrokerSnapshot::is_running))
            .then_some("a broker is disconnected")
    }
}
