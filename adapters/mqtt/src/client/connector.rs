//! Builds and runs the connections to one broker.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span, warn};
use weida_engine::adapter::ComponentError;
use weida_engine::{ComponentContext, RouteId, TaskScope};

use super::assignment::{MAX_ADDED_SESSIONS, SessionAssignment};
use super::dial::{Dial, Tcp};
use super::reconnect::BrokerConnection;
use super::reload::{ClientSessions, ConnectionSetup, Update, Updates};
use crate::broker::store::{
    BodyRefCounts, BrokerRows, StoreLease, StoreWriter, StoredBroker, UndecodableSessions,
    lease_broker,
};
use crate::codec::TopicFilter;
use crate::config::client::ClientConfig;
use crate::error::RunError;
use crate::metrics::client::BrokerMetrics;
use crate::routes::client::HeldValuesRow;

/// Timeout for the final store write after all connections have ended.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time after the drain timeout for the connections to send DISCONNECT.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The handle to the connections of one broker.
pub struct MqttClient {
    /// The broker's name.
    pub(crate) name: Arc<str>,
    pub(super) sessions: Arc<Mutex<ClientSessions>>,
    /// Starts the connections that a reload adds.
    pub(super) starter: mpsc::Sender<ConnectionSetup>,
    /// The configured client ID.
    pub(super) client_id: Option<String>,
    pub(super) writer: Option<Arc<StoreWriter>>,
    pub(super) metrics: Arc<BrokerMetrics>,
}

/// Task that runs the connections of an [`MqttClient`]. Nothing connects until it runs.
pub struct ClientTask {
    sessions: Arc<Mutex<ClientSessions>>,
    connections: Vec<BrokerConnection<Tcp>>,
    added: mpsc::Receiver<ConnectionSetup>,
    store: Option<(Arc<StoreWriter>, StoreLease)>,
    /// Whether a stored session has undecodable rows, which a connection would change.
    must_wait: bool,
    drain: Duration,
}

impl MqttClient {
    /// Creates a client with the route endpoints from `cx`, and restores the broker's sessions from
    /// the store.
    ///
    /// # Errors
    ///
    /// Fails if `cx` lacks a route or the store cannot be read.
    pub async fn new(
        config: &ClientConfig,
        cx: &ComponentContext,
    ) -> Result<(Self, ClientTask), ComponentError> {
        let (mut stored, lease) = lease_broker(cx, &config.broker.name).await?.unzip();
        let undecodable = cx.shared::<UndecodableSessions>();
        let mut must_wait = (stored.as_ref()).is_some_and(|stored| stored.has_any(&undecodable));
        let (starter, added) = mpsc::channel(MAX_ADDED_SESSIONS);
        let (client, mut connections) =
            Self::with_connections(config, cx, stored.as_mut(), starter, || Tcp)?;
        if let (Some(store), Some(stored)) = (&cx.process.store, &stored) {
            for connection in &mut connections {
                let broker = &config.broker.name;
                let id = connection.client_id.as_str();
                // The session's own row may be the undecodable one.
                must_wait |= BrokerRows::new(&stored.writer, broker, id).is_among(&undecodable);
                let (row, held) = HeldValuesRow::load(Arc::clone(store), broker, id).await;
                let session = &mut connection.session;
                session.held_row = row;
                session.endpoints.sinks.held = held;
            }
        }
        let task = ClientTask {
            sessions: Arc::clone(&client.sessions),
            connections,
            added,
            store: stored.map(|stored| stored.writer).zip(lease),
            must_wait,
            drain: config.drain_timeout,
        };
        Ok((client, task))
    }

    pub(super) fn with_connections<D: Dial>(
        config: &ClientConfig,
        cx: &ComponentContext,
        mut stored: Option<&mut StoredBroker>,
        starter: mpsc::Sender<ConnectionSetup>,
        dial: impl Fn() -> D,
    ) -> Result<(Self, Vec<BrokerConnection<D>>), ComponentError> {
        let broker = &config.broker;
        let metrics = Arc::new(BrokerMetrics::new(cx, &broker.name));
        let sessions = stored.as_deref().map_or(&[][..], |stored| &stored.sessions);
        let mut assignment = SessionAssignment::restore(broker, cx.process.gateway_id, sessions)?;
        let updates = Update::for_sessions(&mut assignment, config, cx, &metrics, &[])?;
        let queues: Vec<Arc<Updates>> = updates.iter().map(|_| Arc::default()).collect();
        let sessions = Arc::new(Mutex::new(ClientSessions {
            assignment: assignment.clone(),
            updates: queues.clone(),
            config: config.clone(),
            cx: cx.clone(),
            first: watch::Sender::default(),
        }));
        let mut connections = Vec::new();
        let parts = updates.into_iter().zip(queues).zip(&assignment.client_ids);
        for ((update, updates), client_id) in parts {
            let (rows, session) = (stored.as_deref_mut())
                .map(|stored| stored.session(&broker.name, client_id.as_str()))
                .unzip();
            let setup = ConnectionSetup {
                client_id: client_id.clone(),
                update,
                updates,
                sessions: Arc::clone(&sessions),
                rows,
                metrics: Arc::clone(&metrics),
                drain: config.drain_timeout,
            };
            connections.push(BrokerConnection::new(dial(), setup, session.flatten()));
        }
        let writer = stored.as_deref().map(|stored| Arc::clone(&stored.writer));
        if let Some(stored) = stored {
            adopt_unused_sessions(&mut connections, stored);
        }
        let client = Self {
            name: Arc::clone(&broker.name),
            sessions,
            starter,
            client_id: broker.options.mqtt.client_id.clone(),
            writer,
            metrics,
        };
        Ok((client, connections))
    }

    /// Returns the broker's counters.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<BrokerMetrics> {
        &self.metrics
    }
}

impl ClientTask {
    /// Stays connected until `shutdown`, and then finishes the messages in flight.
    ///
    /// # Errors
    ///
    /// Fails if the store fails permanently or a task panics.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes all connections immediately.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), RunError> {
        let Self {
            sessions,
            connections,
            mut added,
            store,
            must_wait,
            drain,
        } = self;
        if must_wait {
            shutdown.cancelled().await;
            return Ok(());
        }
        sessions.lock().record_backlogs();
        let stop_writer = CancellationToken::new();
        let mut writer_task = JoinSet::new();
        if let Some((writer, lease)) = store {
            let stop_writer = stop_writer.clone();
            writer_task.spawn(async move {
                lease
                    .write(&writer, BodyRefCounts::default(), stop_writer)
                    .await
            });
        }
        let mut scope = TaskScope::new(&shutdown, drain + CLOSE_TIMEOUT);
        let spawn = |scope: &mut TaskScope, connection: BrokerConnection<Tcp>| {
            let broker = &connection.session.broker.name;
            let number = scope.running();
            let span = error_span!("broker", %broker, connection = number);
            let shutdown = scope.token().clone();
            scope.spawn(connection.run(shutdown).instrument(span));
        };
        for connection in connections {
            spawn(&mut scope, connection);
        }
        let mut panicked = false;
        let mut store_error = None;
        while !shutdown.is_cancelled() && !panicked && scope.running() > 0 {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                Some(setup) = added.recv() => {
                    spawn(&mut scope, BrokerConnection::new(Tcp, setup, None));
                }
                Some(result) = scope.join_next() => panicked |= result.is_err(),
                Some(result) = writer_task.join_next(), if !writer_task.is_empty() => {
                    match result {
                        Ok(Err(error)) => store_error = Some(error),
                        Ok(Ok(())) | Err(_) => panicked = true,
                    }
                    break;
                }
            }
        }
        panicked |= scope.finish().await.panicked > 0;
        stop_writer.cancel();
        if timeout(FINAL_WRITE_TIMEOUT, writer_task.join_next())
            .await
            .is_err()
        {
            warn!("timed out writing broker session state to the store at shutdown");
        }
        match (store_error, panicked) {
            (Some(error), _) => Err(RunError::Store(error)),
            (None, true) => Err(RunError::Panicked),
            (None, false) => Ok(()),
        }
    }
}

impl fmt::Debug for MqttClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MqttClient").finish_non_exhaustive()
    }
}

impl fmt::Debug for ClientTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTask").finish_non_exhaustive()
    }
}

/// Gives the first persistent connection the unsent messages of the stored sessions that no
/// connection continues.
fn adopt_unused_sessions<D: Dial>(
    connections: &mut [BrokerConnection<D>],
    stored: &mut StoredBroker,
) {
    let mut candidates = connections.iter();
    let Some(first) = candidates.position(|connection| connection.has_persistent_routes) else {
        return;
    };
    let unused = connections
        .iter_mut()
        .filter_map(|connection| connection.stored.take());
    stored.sessions.extend(unused);
    let connection = &mut connections[first];
    for old_session in stored.sessions.drain(..) {
        if !old_session.filters.is_empty() {
            let broker = &*connection.session.broker.name;
            let client_id = &*old_session.row.client_id;
            warn!(
                broker,
                client_id, "client ID changed, messages queued for the old one stay at the broker"
            );
        }
        connection.session.adopt(old_session);
    }
}

impl MqttClient {
    /// Prepares the next configuration, and returns the function that applies it.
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
        let broker = &config.broker;
        let mqtt = config.broker.mqtt();
        if mqtt.client_id != self.client_id {
            return Err(ComponentError::needs_restart(
                format!("broker.{}.mqtt.client_id", broker.name),
                "it identifies the session at the broker",
            ));
        }
        let mut assignment = self.sessions.lock().assignment.clone();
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
                sessions: Arc::clone(&self.sessions),
                metrics: Arc::clone(&self.metrics),
                drain: config.drain_timeout,
            })
            .collect();
        let sessions = Arc::clone(&self.sessions);
        let starter = self.starter.clone();
        let config = config.clone();
        let cx = cx.clone();
        Ok(move || {
            let mut sessions = sessions.lock();
            sessions.assignment = assignment;
            sessions.config = config;
            sessions.cx = cx;
            sessions.record_backlogs();
            sessions.send(updates);
            for setup in added {
                sessions.updates.push(Arc::clone(&setup.updates));
                // The channel has room for all sessions, so this fails only after a shutdown.
                drop(starter.try_send(setup));
            }
        })
    }

    /// Makes the coming shutdown end the shared subscriptions that none of `next_routes` has. The
    /// broker would otherwise keep giving a share of the messages to a session that no route reads.
    ///
    /// A route that stays keeps its subscriptions, because its broker may only have been renamed.
    pub fn leave_shared_subscriptions(&self, next_routes: &[RouteId]) {
        let sessions = self.sessions.lock();
        let sources = &sessions.config.sources;
        let is_kept = |filter: &TopicFilter| {
            let mut readers = sources
                .iter()
                .filter(|source| source.filters.contains(filter));
            readers.any(|source| next_routes.contains(&source.route.id))
        };
        let filters = sources.iter().flat_map(|source| &source.filters);
        let filters: Vec<_> = filters
            .filter(|filter| filter.is_shared() && !is_kept(filter))
            .cloned()
            .collect();
        for updates in &sessions.updates {
            updates.filters_to_leave.lock().clone_from(&filters);
        }
    }

    /// Makes the coming shutdown delete the messages in flight from the store, because their routes
    /// now deliver them to another broker.
    pub fn abandon_in_flight(&self) {
        for updates in &self.sessions.lock().updates {
            updates.is_abandoned.store(true, Ordering::Release);
        }
    }
}
