//! The adapter's whole public face: make, bind, run, renew.

mod plan;
mod renewal;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida_bridge::Fabric;

use self::plan::{Change, Core, Plan};
pub use self::renewal::{Renewal, RenewalError, Renewer};
use crate::bridge::{Egress, IngressRoutes};
use crate::config::{Bind, Config, ConfigError};
use crate::error::{BindError, RunError};
use crate::io::{Inherited, Listener, Opened, Site, restore};
use crate::metrics::{ListenerMetrics, StoreMetrics};
use crate::session::{Condition, Ending, InMemory, Journal, SessionView, Sessions};
use crate::store::{Bodies, Stored, Writer};
use crate::sys;

/// MQTT listeners with their routes, ready to be bound.
#[derive(Debug)]
pub struct MqttAdapter {
    core: Arc<Core>,
    /// In the order of the configuration.
    sites: Vec<Arc<Site<IngressRoutes>>>,
    egress: Vec<Egress>,
    changes: mpsc::Receiver<Change>,
    keeping: Option<Keeping>,
    drain: Duration,
}

/// What writes sessions down while the adapter runs.
#[derive(Debug)]
struct Keeping {
    writer: Arc<Writer>,
    bodies: Bodies,
}

/// How long the last changes of sessions may take at least, whatever is left of the drain.
const LAST_WRITE: Duration = Duration::from_secs(2);

impl MqttAdapter {
    /// Checks everything and opens nothing: ranges, routes, password files, certificates. Sessions end with the process.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn new(config: Config, fabric: Arc<dyn Fabric>) -> Result<Self, ConfigError> {
        Self::build(&config, &fabric, None)
    }

    /// As [`new`](Self::new), with sessions, retained messages and wills that outlive the process. Those of its last run are
    /// back when this returns: whatever is published from now on reaches them.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn with_store(
        config: Config,
        fabric: Arc<dyn Fabric>,
        stored: Stored,
    ) -> Result<Self, ConfigError> {
        Self::build(&config, &fabric, Some(stored))
    }

    fn build(
        config: &Config,
        fabric: &Arc<dyn Fabric>,
        stored: Option<Stored>,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        let journal: Arc<dyn Journal> = match &stored {
            Some(stored) => Arc::clone(&stored.writer) as Arc<dyn Journal>,
            None => Arc::new(InMemory),
        };
        let (core, changes) = Core::new(config, fabric, journal, stored.is_some());
        let Plan { sites, egress } = core.plan(config, &**fabric)?;
        let keeping = stored.map(|stored| {
            let hosts: Vec<_> = sites.iter().map(|site| site.now()).collect();
            restore(&hosts, stored.left, &|millis| stored.writer.moment(millis));
            Keeping {
                writer: stored.writer,
                bodies: stored.bodies,
            }
        });
        Ok(Self {
            core,
            sites,
            egress,
            changes,
            keeping,
            drain: config.drain_timeout,
        })
    }

    /// Counters of every listener, by name. They outlive the adapter.
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        let of = |site: &Arc<Site<_>>| {
            let host = site.now();
            (Arc::clone(&host.name), Arc::clone(&host.metrics))
        };
        self.sites.iter().map(of).collect()
    }

    /// Ends sessions from outside, for as long as the adapter runs.
    pub fn control(&self) -> SessionControl {
        SessionControl(Arc::clone(&self.core.sessions))
    }

    /// Gives the adapter other configurations while it runs.
    pub fn renewer(&self) -> Renewer {
        Renewer::new(&self.core)
    }

    /// What the keeping of sessions takes; `None` when nothing outlives the process.
    pub fn store_metrics(&self) -> Option<Arc<StoreMetrics>> {
        let keeping = self.keeping.as_ref()?;
        Some(Arc::clone(&keeping.writer.metrics))
    }

    /// Binds every listener; none accepts yet.
    ///
    /// # Errors
    ///
    /// [`BindError`] for the first address that cannot be bound; nothing stays bound then.
    pub async fn bind(self) -> Result<Bound, BindError> {
        self.bind_with(|_| None).await
    }

    /// As [`bind`](Self::bind), with the sockets that are there already, by the name of their listener.
    ///
    /// # Errors
    ///
    /// As [`bind`](Self::bind).
    #[expect(
        clippy::unused_async,
        reason = "the shape all adapters share; others resolve names"
    )]
    pub async fn bind_with(
        self,
        mut inherited: impl FnMut(&str) -> Option<Inherited>,
    ) -> Result<Bound, BindError> {
        let mut bound = Vec::new();
        for site in &self.sites {
            let host = site.now();
            bound.push(Opened::with(&host.config, inherited(&host.name))?);
        }
        let sites = self.sites.iter().cloned().zip(bound);
        let listeners = sites.map(|(site, opened)| self.core.serve(site, opened));
        Ok(Bound {
            listeners: listeners.collect(),
            adapter: self,
        })
    }

    /// Binds, serves, drains, returns.
    ///
    /// # Errors
    ///
    /// [`RunError`] when a listener cannot be bound or stops by itself.
    pub async fn run(self, stop: CancellationToken) -> Result<Drained, RunError> {
        self.bind().await?.run(stop).await
    }
}

/// Ends sessions and their connections for an operator.
#[derive(Debug, Clone)]
pub struct SessionControl(Arc<Sessions>);

impl SessionControl {
    /// Closes every connection of this ClientID with 0x98; with `purge` its sessions end now, clients there or not, and their
    /// wills go out. Says how many there were.
    ///
    /// A ClientID is a claim: clients of several principals or listener groups may have the same one.
    pub fn end(&self, client_id: &str, purge: bool) -> usize {
        self.0.kill(|id, _| id == client_id, purge)
    }

    /// The same for the one session that [`list`](Self::list) shows with this number.
    pub fn end_one(&self, number: u64, purge: bool) -> usize {
        self.0.kill(|_, it| it == number, purge)
    }

    /// Every session, in no order.
    pub fn list(&self) -> Vec<SessionView> {
        self.0.list()
    }

    /// Whether what sessions are promised is written; false while the store fails, not while it is only full.
    pub fn is_keeping(&self) -> bool {
        self.0.journal().condition() != Condition::Failing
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

/// Listeners that are bound and wait for [`run`](Self::run).
#[derive(Debug)]
pub struct Bound {
    adapter: MqttAdapter,
    listeners: Vec<Served>,
}

/// Where one listener is bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundAddr {
    /// The listener's name.
    pub listener: Box<str>,
    /// Where it is reached, with the port that the system gave.
    pub at: Bind,
}

/// How a stop went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drained {
    /// Connections that were cut at the deadline.
    pub cut_connections: usize,
    /// Publishes whose route outcome was not awaited to the end.
    pub cut_publishes: usize,
}

impl Bound {
    /// Bound addresses, in the order of the configuration.
    pub fn local_addrs(&self) -> Vec<BoundAddr> {
        self.adapter.core.local_addrs()
    }

    /// Counters of every listener, by name.
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        self.adapter.metrics()
    }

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
        let Self { adapter, listeners } = self;
        let MqttAdapter {
            core,
            sites,
            egress,
            mut changes,
            keeping,
            drain,
        } = adapter;
        let (sessions, finisher) = (&core.sessions, &core.finisher);
        let kept = CancellationToken::new();
        let mut writing = JoinSet::new();
        if let Some(keeping) = keeping {
            let kept = kept.clone();
            writing.spawn(async move {
                let Keeping { writer, bodies } = keeping;
                writer.run(bodies, kept).await
            });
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
        // One for connections and for what they leave behind: whoever stops us counts from that moment.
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
                // Nobody would hear that anything is kept.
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
                // A route that nobody serves any more would look idle for ever.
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
        drop(sites);
        verdict.map(|()| drained)
    }
}
