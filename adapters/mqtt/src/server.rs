//! The MQTT server: all listeners of a gateway, with their sessions and routes.

mod reload;
mod resend;
mod state;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida_engine::ComponentContext;
use weida_engine::adapter::ComponentError;
use weida_engine::store::StoreClock;

pub use self::reload::PreparedConfig;
use self::resend::RetainedResenders;
use self::state::{ListenerHandle, ReloadTasks, ServerState};
use crate::broker::session::{DisconnectRequest, Journal, NoopJournal, SessionTable};
use crate::broker::store::{BodyRefCounts, StoreLease, StoreWriter, lease_listeners};
use crate::broker::sys;
use crate::config::{Bind, Config};
use crate::error::RunError;
use crate::listener::{
    BoundListener, BoundSocket, ListenerState, evict_on_shortage, reauthorize_retained, restore,
};
use crate::metrics::{CloseCause, ListenerMetrics};
use crate::routes::listener::{ClientEvent, Egress};

/// Minimum time allowed for the final store writes, even after the drain timeout.
const MIN_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The handle to a set of MQTT listeners.
#[derive(Debug)]
pub struct MqttServer(Arc<ServerState>);

/// The task that runs a [`MqttServer`]. Its listeners are bound, but accept no connections until
/// it runs.
#[derive(Debug)]
pub struct ServerTask {
    server: Arc<ServerState>,
    listeners: Vec<ListenerTask>,
    egress: Vec<Egress>,
    changes: mpsc::Receiver<ReloadTasks>,
    store: Option<(Arc<StoreWriter>, BodyRefCounts, StoreLease)>,
    clock: StoreClock,
    drain: Duration,
}

impl MqttServer {
    /// Reads the certificates, restores the stored sessions, and binds the
    /// listeners. Without a store in `cx`, sessions end with the process.
    ///
    /// # Errors
    ///
    /// Fails if a file or the store cannot be read, an address cannot be bound, or `cx` lacks a
    /// route.
    pub async fn new(
        config: &Config,
        cx: &ComponentContext,
    ) -> Result<(Self, ServerTask), ComponentError> {
        // The gateway measures its memory only after the sessions are restored.
        let accounts = cx.security().accounts();
        accounts.set_max_memory(config.limits.session_memory);
        let stored = lease_listeners(cx).await?;
        let journal: Arc<dyn Journal> = match &stored {
            Some((stored, _)) => Arc::clone(&stored.writer) as Arc<dyn Journal>,
            None => Arc::new(NoopJournal),
        };
        let (server, changes) = ServerState::new(config, cx, journal);
        let states: Vec<_> = server
            .contexts(config, cx, &mut Vec::new())?
            .into_iter()
            .map(ListenerState::new)
            .collect();
        let egress = server.egress(config, cx)?;
        let contexts: Vec<_> = states.iter().map(|state| state.current()).collect();
        let mut listeners = Vec::new();
        for (state, context) in states.into_iter().zip(&contexts) {
            context
                .admission
                .set_limits(&config.limits, context.config.max_sessions());
            let inherited = cx.sockets.inherited(&context.name);
            let socket = BoundSocket::new(context, inherited, cx)?;
            let (handle, listener_task) = ListenerHandle::new(state, socket);
            server.listeners().push(handle);
            listeners.push(listener_task);
        }
        let store = stored.map(|(stored, lease)| {
            restore(&contexts, stored.loaded, stored.writer.clock());
            (stored.writer, stored.bodies, lease)
        });
        let task = ServerTask {
            server: Arc::clone(&server),
            listeners,
            egress,
            changes,
            store,
            clock: cx.process.clock.clone(),
            drain: config.drain_timeout,
        };
        Ok((Self(server), task))
    }

    /// Returns the name and counters of each listener.
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        let contexts = self.0.current_contexts().into_iter();
        contexts
            .map(|context| (Arc::clone(&context.name), Arc::clone(&context.metrics)))
            .collect()
    }

    /// Returns the name and bound address of each listener.
    pub fn addresses(&self) -> Vec<(Arc<str>, Bind)> {
        let address = |handle: &ListenerHandle| {
            let name = Arc::clone(&handle.state.current().name);
            (name, handle.address.clone())
        };
        self.0.listeners().iter().map(address).collect()
    }

    /// Reports every client as disconnected, and ends the events. A shutdown stops the routes before
    /// it closes the connections, so their own events would be too late.
    pub(crate) async fn report_shutdown(&self) {
        /// How long a full route may take to admit one event. A paused one never does.
        const ADMIT_TIMEOUT: Duration = Duration::from_millis(500);

        let sessions = &self.0.sessions;
        let mut contexts = self.0.current_contexts();
        contexts.retain(|context| context.routes.has_event_routes());
        // In a cluster, the clients move to another gateway as their connections close.
        if contexts.is_empty() || sessions.stores_all_wills {
            return;
        }
        let clients = {
            let mut has_reported = sessions.has_reported_shutdown.write();
            *has_reported = true;
            sessions.connections()
        };
        let mut may_wait = true;
        for client in clients {
            let name = &client.session_ref().listener;
            let Some(context) = contexts.iter().find(|context| *context.name == **name) else {
                continue;
            };
            let event = ClientEvent::Disconnected(CloseCause::Shutdown);
            for mut source in context.routes.publish_event(&client, event) {
                let admitted = async {
                    while source.backlog() > 0 {
                        source.acks(&mut Vec::new()).await;
                    }
                };
                may_wait = may_wait && timeout(ADMIT_TIMEOUT, admitted).await.is_ok();
            }
        }
    }

    pub(crate) fn session_table(&self) -> &SessionTable {
        &self.0.sessions
    }
}

/// A listener to run, and the token that closes only this listener.
#[derive(Debug)]
pub(super) struct ListenerTask {
    listener: BoundListener,
    closing: CancellationToken,
}

impl ListenerTask {
    /// Runs the listener. Returns whether a reload closed it, and the number of aborted
    /// connections.
    async fn run(
        self,
        stop: CancellationToken,
        drain: Duration,
    ) -> (bool, Result<usize, RunError>) {
        let ended = self.listener.run(stop.clone(), drain).await;
        (self.closing.is_cancelled() && !stop.is_cancelled(), ended)
    }
}

/// The result of a graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DrainReport {
    /// Connections that were aborted at the drain deadline.
    pub aborted_connections: usize,
    /// Publishes that were still waiting for a route at the drain deadline.
    pub aborted_publishes: usize,
}

impl ServerTask {
    /// Serves clients until `stop` is cancelled, then shuts down gracefully.
    ///
    /// Shutdown stops accepting connections, sends DISCONNECT 0x8B to every client, waits for the
    /// routes' outcomes, and aborts whatever remains at the drain deadline.
    ///
    /// # Errors
    ///
    /// Returns [`RunError`] if a listener, a route or the store fails. The server drains first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts all connections and tasks.
    pub async fn run(self, stop: CancellationToken) -> Result<DrainReport, RunError> {
        let Self {
            server,
            listeners,
            egress,
            mut changes,
            store,
            clock,
            drain,
        } = self;
        let sessions = &server.sessions;
        let finishing = &server.shared.finisher.tasks;
        let stop_writer = CancellationToken::new();
        let mut writer_task = JoinSet::new();
        if let Some((writer, bodies, lease)) = store {
            let stop_writer = stop_writer.clone();
            writer_task.spawn(async move { lease.write(&writer, bodies, stop_writer).await });
        }
        // This needs the password files, which are not active yet when the store is loaded.
        reauthorize_retained(&server.current_contexts());
        let stop = stop.child_token();
        let contexts = server.current_contexts();
        for client in std::mem::take(&mut *sessions.interrupted.lock()) {
            let event = ClientEvent::Disconnected(CloseCause::Lost);
            let name = &client.session_ref().listener;
            for context in contexts.iter().filter(|context| *context.name == **name) {
                context.routes.publish_event(&client, event);
            }
        }
        drop(contexts);
        // Process overdue expiries and wills before any client connects.
        sessions.process_overdue_deadlines();
        let mut listener_tasks = JoinSet::new();
        let mut route_tasks = JoinSet::new();
        for listener_task in listeners {
            listener_tasks.spawn(listener_task.run(stop.clone(), drain));
        }
        for route in egress {
            route_tasks.spawn(route.run(stop.clone(), drain));
        }
        let resend_server = Arc::clone(&server);
        let mut resenders = RetainedResenders::new(move || resend_server.current_contexts());
        resenders.update(&mut route_tasks, &stop);
        let sys_server = Arc::clone(&server);
        route_tasks.spawn(sys::run(move || sys_server.sys_topics(), stop.clone()));
        let evicting_server = Arc::clone(&server);
        let evict = evict_on_shortage(move || evicting_server.current_contexts());
        let evict = stop.clone().run_until_cancelled_owned(evict);
        route_tasks.spawn(async move { evict.await.unwrap_or_default() });
        let mut report = DrainReport::default();
        let mut result = Ok(());
        let mut stopping = false;
        let mut is_clock_settled = false;
        // One shutdown deadline covers closing the connections and the work that follows.
        let mut deadline = Instant::now();
        while !(stopping && listener_tasks.is_empty()) {
            tokio::select! {
                biased;
                () = stop.cancelled(), if !stopping => {
                    stopping = true;
                    deadline = Instant::now() + drain;
                    info!(sessions = sessions.len(), "stopping");
                    sessions.close_connections(DisconnectRequest::Shutdown);
                }
                () = clock.settled(), if !is_clock_settled => {
                    is_clock_settled = true;
                    sessions.correct_deadlines();
                }
                () = sessions.run_deadlines() => {}
                Some(change) = changes.recv(), if !stopping => {
                    for listener_task in change.listeners {
                        listener_tasks.spawn(listener_task.run(stop.clone(), drain));
                    }
                    for route in change.egress {
                        route_tasks.spawn(route.run(stop.clone(), drain));
                    }
                    resenders.update(&mut route_tasks, &stop);
                }
                Some(ended) = listener_tasks.join_next(), if !listener_tasks.is_empty() => {
                    if matches!(ended, Ok((true, Ok(_)))) {
                        // A reload closed this listener.
                        continue;
                    }
                    // Any other listener exit stops the server.
                    stop.cancel();
                    match ended {
                        Ok((_, Ok(aborted))) => report.aborted_connections += aborted,
                        Ok((_, Err(error))) => result = Err(error),
                        Err(error) => {
                            error!(%error, "listener task panicked");
                            result = Err(RunError::Panicked);
                        }
                    }
                }
                // Without the store writer, no persistent message can be acknowledged.
                Some(ended) = writer_task.join_next(), if !writer_task.is_empty() => {
                    stop.cancel();
                    result = Err(match ended {
                        Ok(Err(error)) => RunError::Store(error),
                        Ok(Ok(())) => RunError::Panicked,
                        Err(error) => {
                            error!(%error, "session writer task panicked");
                            RunError::Panicked
                        }
                    });
                }
                // Stop if a route task panics. Otherwise its route would only appear idle.
                Some(ended) = route_tasks.join_next(), if !stopping && !route_tasks.is_empty() => {
                    if let Err(error) = ended {
                        error!(%error, "route task panicked");
                        stop.cancel();
                        result = Err(RunError::Panicked);
                    }
                }
            }
        }
        sessions.end_all();
        finishing.close();
        if timeout_at(deadline, finishing.wait()).await.is_err() {
            report.aborted_publishes = finishing.len();
            warn!(
                aborted = report.aborted_publishes,
                "drain timed out with publishes in flight"
            );
            server.shared.finisher.abort.cancel();
            finishing.wait().await;
        }
        while route_tasks.join_next().await.is_some() {}
        for session in sessions.all() {
            session.outbound().store_qos0();
        }
        stop_writer.cancel();
        let last = timeout_at(
            deadline.max(Instant::now() + MIN_FLUSH_TIMEOUT),
            writer_task.join_next(),
        );
        if last.await.is_err() {
            warn!("timed out writing session state to the store at shutdown");
        }
        result.map(|()| report)
    }
}
