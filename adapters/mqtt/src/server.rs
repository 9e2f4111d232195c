//! The MQTT server: all listeners of a gateway, with their sessions and routes.

mod plan;
mod reload;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida_bridge::ComponentContext;
use weida_bridge::adapter::ComponentError;

use self::plan::{Change, Core, Open};
pub use self::reload::PreparedConfig;
use crate::bridge::{Egress, IngressRoutes};
use crate::config::{Bind, Config};
use crate::error::RunError;
use crate::io::{Listener, Opened, Site, restore};
use crate::metrics::ListenerMetrics;
use crate::session::{Ending, InMemory, Journal, Sessions};
use crate::store::{Bodies, Lease, Writer, lease_listeners};
use crate::sys;

/// The shortest time that the last writes get, even after the drain timeout.
const LAST_WRITE: Duration = Duration::from_secs(2);

/// The handle to a set of MQTT listeners.
#[derive(Debug)]
pub struct MqttServer(Arc<Core>);

/// The work of an [`MqttServer`]. Its listeners are bound, but accept nothing until it runs.
#[derive(Debug)]
pub struct ServerTask {
    core: Arc<Core>,
    listeners: Vec<Served>,
    egress: Vec<Egress>,
    changes: mpsc::Receiver<Change>,
    store: Option<(Arc<Writer>, Bodies, Lease)>,
    drain: Duration,
}

impl MqttServer {
    /// Reads the password files and certificates, restores the stored sessions, and binds the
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
        let stored = lease_listeners(cx).await?;
        let journal: Arc<dyn Journal> = match &stored {
            Some((stored, _)) => Arc::clone(&stored.writer) as Arc<dyn Journal>,
            None => Arc::new(InMemory),
        };
        let (core, changes) = Core::new(config, cx, journal);
        let sites: Vec<_> = core.hosts(config, cx)?.into_iter().map(Site::new).collect();
        let egress = core.egress(config, cx)?;
        let hosts: Vec<_> = sites.iter().map(|site| site.now()).collect();
        let mut listeners = Vec::new();
        for (site, host) in sites.into_iter().zip(&hosts) {
            let opened = Opened::new(&host.config, cx.sockets.inherited(&host.name))?;
            let (open, served) = Open::new(site, opened);
            core.open().push(open);
            listeners.push(served);
        }
        let store = stored.map(|(stored, lease)| {
            restore(&hosts, stored.left, &|millis| stored.writer.moment(millis));
            (stored.writer, stored.bodies, lease)
        });
        let task = ServerTask {
            core: Arc::clone(&core),
            listeners,
            egress,
            changes,
            store,
            drain: config.drain_timeout,
        };
        Ok((Self(core), task))
    }

    /// Returns the name and counters of each listener.
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        let hosts = self.0.current_hosts().into_iter();
        hosts
            .map(|host| (Arc::clone(&host.name), Arc::clone(&host.metrics)))
            .collect()
    }

    /// Returns the name and bound address of each listener.
    pub fn addresses(&self) -> Vec<(Arc<str>, Bind)> {
        let address = |open: &Open| (Arc::clone(&open.site.now().name), open.at.clone());
        self.0.open().iter().map(address).collect()
    }

    pub(crate) fn session_table(&self) -> &Sessions {
        &self.0.sessions
    }
}

/// A listener, and the word that ends it alone.
#[derive(Debug)]
pub(super) struct Served {
    listener: Listener<IngressRoutes>,
    closing: CancellationToken,
}

impl Served {
    /// Whether its address was given up on purpose, and how many connections were cut.
    async fn run(
        self,
        stop: CancellationToken,
        drain: Duration,
    ) -> (bool, Result<usize, RunError>) {
        let ended = self.listener.run(stop.clone(), drain).await;
        (self.closing.is_cancelled() && !stop.is_cancelled(), ended)
    }
}

/// How a stop went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drained {
    /// Connections that were cut at the deadline.
    pub cut_connections: usize,
    /// Publishes whose route outcome was not awaited to the end.
    pub cut_publishes: usize,
}

impl ServerTask {
    /// Serves until `stop`, then says goodbye, drains and reports.
    ///
    /// Stop order: no new connections, DISCONNECT 0x8B to every client, routes' answers awaited,
    /// then whatever is left is cut at the drain deadline.
    ///
    /// # Errors
    ///
    /// [`RunError`] when a listener stops by itself; the others are drained first.
    ///
    /// # Cancel safety
    ///
    /// Dropped, every connection is cut and every task ends.
    pub async fn run(self, stop: CancellationToken) -> Result<Drained, RunError> {
        let Self {
            core,
            listeners,
            egress,
            mut changes,
            store,
            drain,
        } = self;
        let (sessions, finisher) = (&core.sessions, &core.finisher);
        let kept = CancellationToken::new();
        let mut writing = JoinSet::new();
        if let Some((writer, bodies, lease)) = store {
            let kept = kept.clone();
            writing.spawn(async move { lease.write(&writer, bodies, kept).await });
        }
        // What was due while the process was away is over before anybody connects.
        sessions.catch_up();
        let stop = stop.child_token();
        let mut serving = JoinSet::new();
        let mut delivering = JoinSet::new();
        for served in listeners {
            serving.spawn(served.run(stop.clone(), drain));
        }
        for route in egress {
            delivering.spawn(route.run(stop.clone(), drain));
        }
        let figures = Arc::clone(&core);
        delivering.spawn(sys::run(move || figures.sys_topics(), stop.clone()));
        let mut drained = Drained::default();
        let mut verdict = Ok(());
        let mut told = false;
        // One shutdown deadline covers closing the connections and the work that follows.
        let mut deadline = Instant::now();
        while !(told && serving.is_empty()) {
            tokio::select! {
                biased;
                () = stop.cancelled(), if !told => {
                    told = true;
                    deadline = Instant::now() + drain;
                    info!(sessions = sessions.len(), "stopping");
                    sessions.end_connections(Ending::Shutdown);
                }
                () = sessions.watch() => {}
                Some(change) = changes.recv(), if !told => {
                    for served in change.listeners {
                        serving.spawn(served.run(stop.clone(), drain));
                    }
                    for route in change.egress {
                        delivering.spawn(route.run(stop.clone(), drain));
                    }
                }
                Some(ended) = serving.join_next(), if !serving.is_empty() => {
                    if matches!(ended, Ok((true, Ok(_)))) {
                        // A reload has taken its address away.
                        continue;
                    }
                    // One that stops by itself takes the others with it.
                    stop.cancel();
                    match ended {
                        Ok((_, Ok(cut))) => drained.cut_connections += cut,
                        Ok((_, Err(error))) => verdict = Err(error),
                        Err(error) => {
                            error!(%error, "listener task panicked");
                            verdict = Err(RunError::Panicked);
                        }
                    }
                }
                // Without the store writer, no persistent message can be acknowledged.
                Some(ended) = writing.join_next(), if !writing.is_empty() => {
                    stop.cancel();
                    verdict = Err(match ended {
                        Ok(Err(error)) => RunError::Store(error),
                        Ok(Ok(())) => RunError::Panicked,
                        Err(error) => {
                            error!(%error, "session writer task panicked");
                            RunError::Panicked
                        }
                    });
                }
                // Stop if a route task panics. Otherwise its route would only appear idle.
                Some(ended) = delivering.join_next(), if !told && !delivering.is_empty() => {
                    if let Err(error) = ended {
                        error!(%error, "route task panicked");
                        stop.cancel();
                        verdict = Err(RunError::Panicked);
                    }
                }
            }
        }
        sessions.end_all();
        finisher.tasks.close();
        if timeout_at(deadline, finisher.tasks.wait()).await.is_err() {
            drained.cut_publishes = finisher.tasks.len();
            warn!(
                cut = drained.cut_publishes,
                "drain timed out with publishes in flight"
            );
            finisher.abort.cancel();
            finisher.tasks.wait().await;
        }
        while delivering.join_next().await.is_some() {}
        kept.cancel();
        let last = timeout_at(
            deadline.max(Instant::now() + LAST_WRITE),
            writing.join_next(),
        );
        if last.await.is_err() {
            warn!("timed out writing session state to the store at shutdown");
        }
        verdict.map(|()| drained)
    }
}
