//! Applies a new configuration to a running broker client. A `BrokerConnection` reconnects only if
//! its settings or subscriptions change, and then keeps its session and unfinished exchanges.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::ComponentError;
use weida_engine::adapter::source_state::{SourceState, SourceStates, StateRecorder};
use weida_engine::{BoxFuture, ComponentContext, RouteId};

use super::assignment::{MAIN_SESSION, Retention, SessionAssignment};
use super::subscriptions::Subscriptions;
use super::trial::FirstSession;
use crate::broker::store::BrokerRows;
use crate::codec::{ClientId, TopicFilter};
use crate::config::client::{Broker, BrokerSource, ClientConfig};
use crate::metrics::client::BrokerMetrics;
use crate::routes::client::BrokerEndpoints;

/// A broker may keep assigning messages to an absent member of a shared subscription.
const SHARED_SESSION_EXPIRY: Duration = Duration::from_hours(1);
/// A broker also queues requests, and does not tell their age.
const REQUEST_SESSION_EXPIRY: Duration = Duration::from_secs(300);

/// The next configuration of a connection.
pub(super) struct Update {
    pub(super) broker: Arc<Broker>,
    pub(super) subscriptions: Subscriptions,
    pub(super) endpoints: BrokerEndpoints,
    /// Whether a route needs a persistent session.
    pub(super) has_persistent_routes: bool,
    /// How long the broker should keep the session by default, or `None` for no limit.
    pub(super) default_expiry: Option<Duration>,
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
        let successors: Vec<_> = (sessions.iter())
            .map(|routes| Successor {
                subscribed: CancellationToken::new(),
                has_new_filters: routes.has_new_filters,
                filters: (routes.sources.iter())
                    .flat_map(|source| source.filters.iter().cloned())
                    .collect(),
            })
            .collect();
        let unchanged = Arc::new(unchanged.iter().cloned().collect::<HashSet<_>>());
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
            let mut others = successors.clone();
            let handover = Handover {
                subscribed: others.swap_remove(number).subscribed,
                others,
                is_added: number != MAIN_SESSION,
                is_spare: number != MAIN_SESSION && routes.sources.is_empty(),
            };
            let has_persistent_routes = routes.sources.iter().any(is_reliable)
                || routes.sinks.iter().any(|sink| sink.to.qos.get() > 0);
            let may_have_backlog = routes.sources.is_empty()
                || (routes.other_sources.iter()).any(|other| is_reliable(&other.config));
            let keeps_all = |source: &BrokerSource| source.route.is_at_least_once(false);
            // The session persists only for the one-way messages of request routes.
            let is_short_lived = routes.sources.iter().any(is_reliable)
                && !routes.sources.iter().any(keeps_all)
                && !(routes.other_sources.iter()).any(|other| keeps_all(&other.config))
                && (routes.sinks.iter())
                    .all(|sink| sink.route.is_request || sink.to.qos.get() == 0);
            let needs = |retention| {
                let mut sources = routes.sources.iter();
                sources.any(|source| Retention::of(source) == Some(retention))
            };
            let default_expiry = if is_short_lived {
                Some(REQUEST_SESSION_EXPIRY)
            } else if needs(Retention::Shared) && !needs(Retention::Lasting) {
                Some(SHARED_SESSION_EXPIRY)
            } else {
                None
            };
            routes.unchanged = Arc::clone(&unchanged);
            let (endpoints, subscriptions) =
                BrokerEndpoints::new(cx, &broker, metrics, number, routes)?;
            updates.push(Self {
                broker: Arc::new(broker),
                subscriptions: Subscriptions::new(subscriptions),
                endpoints,
                has_persistent_routes,
                default_expiry,
                may_have_backlog,
                handover,
            });
        }
        Ok(updates)
    }
}

fn is_reliable(source: &BrokerSource) -> bool {
    source.route.is_at_least_once(true)
}

/// The state with which a session gives up its subscriptions. It unsubscribes only after the other
/// sessions have subscribed, so that a topic that changes sessions always has a subscription.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// Cancelled once the broker has granted this session's subscriptions.
    pub(super) subscribed: CancellationToken,
    others: Vec<Successor>,
    pub(super) is_added: bool,
    /// Whether this is an added session without routes, which ends once it is drained.
    pub(super) is_spare: bool,
}

/// A session that may take over topics from another one.
#[derive(Debug, Clone)]
struct Successor {
    /// See [`Handover::subscribed`].
    subscribed: CancellationToken,
    has_new_filters: bool,
    filters: Arc<[TopicFilter]>,
}

impl Handover {
    /// Takes the `stale` filters if they cannot be unsubscribed yet. The future returns them.
    pub(super) fn delay(
        &self,
        stale: &mut Vec<TopicFilter>,
    ) -> Option<BoxFuture<'static, Vec<TopicFilter>>> {
        // A filter is new only until the next reload or start, even if the broker has refused it.
        let takes_over = |other: &&Successor| {
            other.has_new_filters || stale.iter().any(|filter| other.filters.contains(filter))
        };
        let others = self.others.iter().filter(takes_over);
        let others: Vec<_> = others.map(|other| other.subscribed.clone()).collect();
        if others.is_empty() || stale.is_empty() {
            return None;
        }
        let stale = std::mem::take(stale);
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
    pub(super) is_abandoned: AtomicBool,
    /// See [`MqttClient::leave_shared_subscriptions`].
    pub(super) filters_to_leave: Mutex<Vec<TopicFilter>>,
}

impl Updates {
    pub(super) fn take(&self) -> Option<Update> {
        self.queue.lock().pop_front()
    }

    /// Takes the next update if `predicate` accepts it.
    pub(super) fn take_if(&self, predicate: impl FnOnce(&Update) -> bool) -> Option<Update> {
        let mut queue = self.queue.lock();
        if !predicate(queue.front()?) {
            return None;
        }
        queue.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().is_empty()
    }

    /// Completes when there is an update to take. Cancel safe.
    pub(super) async fn available(&self) {
        while self.is_empty() {
            self.added.notified().await;
        }
    }

    /// See [`MqttClient::abandon_in_flight`].
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Acquire)
    }
}

impl ClientSessions {
    /// Records which routes can have a backlog at the broker, so that the gateway raises an alarm
    /// when the last of them is removed.
    pub(super) fn record_backlogs(&self) {
        let broker = &self.config.broker;
        let sources = &self.config.sources;
        if broker.mqtt().clean_start || !sources.iter().any(is_reliable) {
            return;
        }
        let backlog = SourceState::AtBroker("any messages queued in the session".to_owned());
        if broker.mqtt().client_id.is_none()
            && let Some(source) = sources.iter().find(|source| is_reliable(source))
        {
            StateRecorder::new(&self.cx, &source.route, &broker.name, &broker.urls)
                .log_if_id_is_new(&backlog, false);
        }
        // These routes receive or dead-letter the backlog of every removed route.
        self.cx
            .shared::<SourceStates>()
            .forget(&broker.name, &backlog);
        for source in sources.iter().filter(|source| is_reliable(source)) {
            StateRecorder::new(&self.cx, &source.route, &broker.name, &broker.urls)
                .record(backlog.clone());
        }
    }

    pub(super) fn send(&self, updates: Vec<Update>) {
        for (queue, update) in self.updates.iter().zip(updates) {
            queue.queue.lock().push_back(update);
            queue.added.notify_one();
        }
    }

    /// Moves the routes of an added session to the main one.
    pub(super) fn give_up(
        &mut self,
        client_id: &ClientId,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<(), ComponentError> {
        self.assignment.give_up(client_id);
        self.reassign(metrics)
    }

    /// Moves the routes that read what a sink publishes to the main session, because a
    /// connection has a version before MQTT 5.
    pub(super) fn lose_loop_markers(
        &mut self,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<(), ComponentError> {
        if self.assignment.lose_loop_markers(&self.config.sources) {
            self.reassign(metrics)?;
        }
        Ok(())
    }

    fn reassign(&mut self, metrics: &Arc<BrokerMetrics>) -> Result<(), ComponentError> {
        let config = &self.config;
        let assignment = &mut self.assignment;
        let sources = config.sources.iter().map(|source| &source.route);
        let routes = sources.chain(config.sinks.iter().map(|sink| &sink.route));
        let unchanged: Vec<_> = routes.map(|route| route.id.clone()).collect();
        let updates = Update::for_sessions(assignment, config, &self.cx, metrics, &unchanged)?;
        self.send(updates);
        Ok(())
    }
}

/// The sessions of the active configuration.
pub(super) struct ClientSessions {
    pub(super) assignment: SessionAssignment,
    /// Pending configuration updates, one queue per session.
    pub(super) updates: Vec<Arc<Updates>>,
    pub(super) config: ClientConfig,
    pub(super) cx: ComponentContext,
    pub(super) first: watch::Sender<FirstSession>,
}

/// The parts from which a [`BrokerConnection`] is built.
pub(super) struct ConnectionSetup {
    pub(super) client_id: ClientId,
    pub(super) update: Update,
    pub(super) updates: Arc<Updates>,
    pub(super) sessions: Arc<Mutex<ClientSessions>>,
    pub(super) rows: Option<BrokerRows>,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) drain: Duration,
}
