//! Applies a new configuration to a running broker client. Each `BrokerConnection` reconnects to apply
//! it, and keeps its session and unfinished exchanges.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::ComponentError;
use weida_bridge::{BoxFuture, ComponentContext, DeliveryClass, RouteId};

use super::assignment::SessionAssignment;
use super::config::{Broker, BrokerSink, BrokerSource, ClientConfig};
use super::connection::ConnectionSetup;
use super::connector::MqttClient;
use super::metrics::BrokerMetrics;
use super::subscriptions::Subscriptions;
use crate::bridge::BrokerEndpoints;
use crate::codec::TopicFilter;
use crate::store::BrokerRows;

/// The next configuration of a connection.
pub(super) struct Update {
    pub(super) broker: Arc<Broker>,
    pub(super) subscriptions: Subscriptions,
    pub(super) endpoints: BrokerEndpoints,
    pub(super) max_message_bytes: usize,
    /// Whether a route needs a persistent session.
    pub(super) has_persistent_routes: bool,
    /// Whether a session that is in the store may hold a backlog, for a route that was removed or
    /// is assigned to another session.
    pub(super) may_have_backlog: bool,
    pub(super) handover: Handover,
}

impl Update {
    /// Assigns the routes of `config` to sessions, and returns the configuration of each session.
    pub(super) fn for_sessions(
        assignment: &mut SessionAssignment,
        config: &ClientConfig,
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
        unchanged: &[RouteId],
    ) -> Result<Vec<Self>, ComponentError> {
        let sessions = assignment.assign(config)?;
        let subscribing: Vec<_> = (sessions.iter())
            .map(|routes| routes.has_new_filters.then(CancellationToken::new))
            .collect();
        let mut updates = Vec::new();
        for (number, mut routes) in sessions.into_iter().enumerate() {
            let mut broker = config.broker.clone();
            // Only the first connection publishes availability, so that the connections do not
            // overwrite each other's value.
            let mqtt = &mut broker.options.mqtt;
            mqtt.availability.take_if(|_| number > 0);
            if number > 0 && mqtt.notification_topic.is_some() {
                mqtt.notifications = Some(false);
            }
            let mut others = subscribing.clone();
            let handover = Handover {
                subscribed: others.swap_remove(number).unwrap_or_default(),
                others: others.into_iter().flatten().collect(),
                is_spare: number >= assignment.configured && routes.sources.is_empty(),
            };
            let has_persistent_routes = needs_session(&routes.sources, &routes.sinks);
            let may_have_backlog =
                routes.sources.is_empty() || needs_session(&routes.other_sources, &[]);
            routes.unchanged = unchanged.to_vec();
            let (endpoints, subscriptions) =
                BrokerEndpoints::new(cx, &broker, metrics, number, routes)?;
            updates.push(Self {
                broker: Arc::new(broker),
                subscriptions,
                endpoints,
                max_message_bytes: config.max_message_bytes(),
                has_persistent_routes,
                may_have_backlog,
                handover,
            });
        }
        Ok(updates)
    }
}

/// Returns whether a route needs more than QoS 0 at the broker.
fn needs_session(sources: &[BrokerSource], sinks: &[BrokerSink]) -> bool {
    let is_reliable = |source: &BrokerSource| source.route.delivery == DeliveryClass::AtLeastOnce;
    sources.iter().any(is_reliable) || sinks.iter().any(|sink| sink.to.qos.get() > 0)
}

/// The state with which a session gives up its subscriptions. It unsubscribes only after the other
/// sessions have subscribed, so that a topic that changes sessions always has a subscription.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// Cancelled once the broker has granted this session's subscriptions.
    pub(super) subscribed: CancellationToken,
    /// The same for the other sessions that have new filters.
    others: Vec<CancellationToken>,
    /// Whether this is an added session without routes, which ends once it is drained.
    pub(super) is_spare: bool,
}

impl Handover {
    /// Takes the `stale` filters if they cannot be unsubscribed yet. The future returns them.
    pub(super) fn delay(
        &self,
        stale: &mut Vec<TopicFilter>,
    ) -> Option<BoxFuture<'static, Vec<TopicFilter>>> {
        if self.others.is_empty() || stale.is_empty() {
            return None;
        }
        let (others, stale) = (self.others.clone(), std::mem::take(stale));
        Some(Box::pin(async move {
            for subscribed in others {
                subscribed.cancelled().await;
            }
            stale
        }))
    }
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
        unchanged: &[RouteId],
    ) -> Result<impl FnOnce() + Send + use<>, ComponentError> {
        let (broker, mqtt) = (&config.broker, config.broker.mqtt());
        let needs_restart = |key: &str, reason| {
            Err(ComponentError::needs_restart(
                format!("broker.{}{key}", broker.name),
                reason,
            ))
        };
        let mut assignment = self.sessions.lock().assignment.clone();
        if mqtt.connections.get() != 1 || assignment.configured != 1 {
            let reason = "its routes are distributed over several `mqtt.connections`";
            return needs_restart("", reason);
        }
        if mqtt.client_id != self.client_id {
            return needs_restart(".mqtt.client_id", "it identifies the session at the broker");
        }
        let running = assignment.client_ids.len();
        let mut updates =
            Update::for_sessions(&mut assignment, config, cx, &self.metrics, unchanged)?;
        let added = updates.split_off(running).into_iter();
        let added: Vec<_> = (added.zip(&assignment.client_ids[running..]))
            .map(|(update, client_id)| ConnectionSetup {
                rows: (self.writer.as_ref())
                    .map(|writer| BrokerRows::new(writer, &broker.name, client_id.as_str())),
                client_id: client_id.clone(),
                update,
                updates: Arc::default(),
                metrics: Arc::clone(&self.metrics),
                drain: config.drain_timeout,
            })
            .collect();
        let (sessions, starter) = (Arc::clone(&self.sessions), self.starter.clone());
        Ok(move || {
            let mut sessions = sessions.lock();
            sessions.assignment = assignment;
            for (queue, update) in sessions.updates.iter().zip(updates) {
                queue.queue.lock().push_back(update);
                queue.added.notify_one();
            }
            for setup in added {
                sessions.updates.push(Arc::clone(&setup.updates));
                // The channel has room for all sessions, so this fails only after a shutdown.
                drop(starter.try_send(setup));
            }
        })
    }

    /// Makes the coming shutdown delete the messages in flight from the store, because their routes
    /// now deliver them to another broker.
    pub fn abandon_in_flight(&self) {
        for updates in &self.sessions.lock().updates {
            updates.is_abandoned.store(true, Ordering::Release);
        }
    }
}
