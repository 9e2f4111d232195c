//! Applies a new configuration to a running broker client. Each `BrokerConnection` reconnects to apply
//! it, and keeps its session and unfinished exchanges.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weida_bridge::adapter::ComponentError;
use weida_bridge::{ComponentContext, RouteId};

use super::config::{Broker, ClientConfig};
use super::connector::{MqttClient, needs_session};
use super::subscriptions::Subscriptions;
use crate::bridge::{BrokerEndpoints, RouteAssignment};

/// The next configuration of a connection.
pub(super) struct Update {
    pub(super) broker: Arc<Broker>,
    pub(super) subscriptions: Subscriptions,
    pub(super) endpoints: BrokerEndpoints,
    pub(super) max_message_bytes: usize,
    /// Whether a route needs a persistent session.
    pub(super) has_persistent_routes: bool,
}

/// The updates that a connection has yet to apply. None may be skipped, because each one holds only the
/// sinks that changed.
#[derive(Default)]
pub(super) struct Updates {
    queue: Mutex<VecDeque<Update>>,
    added: Notify,
    is_abandoned: AtomicBool,
}

impl Updates {
    pub(super) fn take(&self) -> Option<Update> {
        self.queue.lock().pop_front()
    }

    /// Completes when there is an update to take. Cancel safe.
    pub(super) async fn available(&self) {
        while self.queue.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// See [`MqttClient::abandon_in_flight`].
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Acquire)
    }
}

impl MqttClient {
    /// Prepares the next configuration, and returns the function that applies it by reconnecting.
    ///
    /// The `unchanged` routes keep their handles. All others take theirs from `cx`.
    ///
    /// # Errors
    ///
    /// Fails if the change needs a restart, or if `cx` lacks a route.
    pub fn prepare(
        &self,
        config: &ClientConfig,
        cx: &ComponentContext,
        unchanged: Vec<RouteId>,
    ) -> Result<impl FnOnce() + Send + use<>, ComponentError> {
        let (broker, mqtt) = (&config.broker, config.broker.mqtt());
        let needs_restart = |key: &str, reason| {
            Err(ComponentError::needs_restart(
                format!("broker.{}{key}", broker.name),
                reason,
            ))
        };
        let has_persistent_routes = needs_session(&config.sources, &config.sinks);
        if mqtt.connections.get() != 1 || self.updates.len() != 1 {
            let reason = "its routes are distributed over several `mqtt.connections`";
            return needs_restart("", reason);
        }
        if mqtt.client_id != self.client_id {
            return needs_restart(".mqtt.client_id", "it identifies the session at the broker");
        }
        if has_persistent_routes && !self.supports_persistence {
            return needs_restart("", "a route is the first to need a persistent session");
        }
        let assignment = RouteAssignment {
            sources: config.sources.clone(),
            sinks: config.sinks.clone(),
            other_sources: Vec::new(),
            unchanged,
        };
        let (endpoints, subscriptions) =
            BrokerEndpoints::new(cx, broker, &self.metrics, 0, assignment)?;
        let update = Update {
            broker: Arc::new(broker.clone()),
            subscriptions,
            endpoints,
            max_message_bytes: config.max_message_bytes(),
            has_persistent_routes,
        };
        let updates = Arc::clone(&self.updates[0]);
        Ok(move || {
            updates.queue.lock().push_back(update);
            updates.added.notify_one();
        })
    }

    /// Makes the coming shutdown delete the messages in flight from the store, because their routes
    /// now deliver them to another broker.
    pub fn abandon_in_flight(&self) {
        for updates in &self.updates {
            updates.is_abandoned.store(true, Ordering::Release);
        }
    }
}
