//! The process lifecycle: startup, signals, reloads, shutdown and the exit code.
//!
//! Startup locks the data directory, opens the store, loads the identity, starts the admin API
//! (live, but not ready), and then starts the routes and components. An unreachable broker does not
//! delay startup. A listener that cannot bind its address aborts it. In a cluster, the
//! gateway waits as a standby after the admin API has started.

pub(crate) mod cluster;
mod event_loop;
mod files;
mod host;
pub mod identity;
mod memory;
mod reload;
pub mod sockets;
mod storage;
mod systemd;
mod watch;

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, spawn_blocking};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida::Identity;
use weida_bridge::adapter::Process;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::{GatewayId, TaskScope};
use weida_core::Fingerprint;

use self::event_loop::ShutdownRequest;
use self::files::FileDigests;
pub(crate) use self::host::DataDir;
use self::host::{SignalAction, Signals};
use self::reload::Gateway;
use self::sockets::Sockets;
use self::storage::Storage;
pub use self::systemd::ServiceManager;
use crate::admin::{AccessControl, AdminServer, Status};
use crate::config::Config;
use crate::persistence::Persistence;
use crate::telemetry::audit::AuditLog;
use crate::telemetry::logging;
use crate::telemetry::traces::Tracer;
use crate::topology::drain::DrainReport;
pub use crate::topology::state::BoundAddress;
use crate::topology::state::{Command, GatewayState};
use crate::topology::{PrepareError, Topology, TopologyContext};

/// Interval of the event loop's liveness tick.
const TICK: Duration = Duration::from_secs(1);
/// Timeout for exporting the remaining spans to the collector at shutdown.
const SPAN_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const ADDRESS_IN_USE_HELP: &str =
    "; stop the process that uses this address (possibly another weida-gateway) or change `bind`";

/// A gateway that has started.
#[derive(Clone, Debug)]
pub struct Started {
    /// The fingerprint of the gateway's weida identity.
    pub fingerprint: Fingerprint,
    /// The bound listener addresses, including ports that the system chose.
    pub listeners: Vec<BoundAddress>,
    /// The address of the admin API.
    pub admin: SocketAddr,
    /// The gateway's routes, components and metrics.
    pub state: Arc<GatewayState>,
    /// The access control of the admin API.
    pub access: Arc<AccessControl>,
}

/// The result of running a gateway.
#[derive(Debug)]
pub struct ExitReport {
    /// The exit code.
    pub exit: ExitStatus,
    /// A one-line description of the failure, if any.
    pub reason: Option<String>,
    /// The result of the shutdown, unless the gateway failed.
    pub drain: Option<DrainReport>,
}

/// The exit codes of `run`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ExitStatus {
    /// The gateway shut down without losing a message.
    Drained,
    /// The gateway failed to start or to keep running.
    Fatal,
    /// The configuration is invalid.
    Invalid,
    /// The shutdown lost messages or was aborted.
    DrainExpired,
    /// The data folder is locked or unusable.
    Storage,
    /// The gateway is no longer the active one of its cluster, and must start again as a standby.
    Rejoin,
}

impl ExitStatus {
    /// Returns the numeric exit code.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Drained => 0,
            Self::Fatal | Self::Rejoin => 1,
            Self::Invalid => 3,
            Self::DrainExpired => 4,
            Self::Storage => 5,
        }
    }
}

/// The resources that the process inherits from its service manager.
#[derive(Debug, Default)]
pub struct Inherited {
    /// The listening sockets from socket activation.
    pub sockets: Sockets,
    /// The service manager that receives status notifications.
    pub manager: ServiceManager,
}

/// Runs a gateway until `stop` is cancelled or the process gets SIGTERM or SIGINT, and then drains
/// it. A second signal aborts the drain. SIGQUIT logs the state and aborts, and SIGHUP reloads.
///
/// `ready` is called once all listeners are bound. This needs a tokio runtime with time and I/O.
///
/// # Cancel safety
/// Dropping the future stops everything without a drain.
pub async fn start(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> ExitReport {
    start_with(config, Inherited::default(), stop, ready).await
}

/// Like [`start`], with inherited sockets and a service manager.
///
/// # Cancel safety
/// See [`start`].
pub async fn start_with(
    config: Config,
    inherited: Inherited,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> ExitReport {
    let drain = match Box::pin(run(Arc::new(config), inherited, stop, ready)).await {
        Ok(drain) => drain,
        Err(RunError { exit, reason }) => {
            match exit {
                ExitStatus::Rejoin => warn!(code = "CLU005", reason, "restarting as a standby"),
                ExitStatus::DrainExpired => warn!(code = "CLU005", reason, "drain aborted"),
                _ => error!(code = "LIF005", err = %reason, "failed to start"),
            }
            return ExitReport {
                exit,
                reason: Some(reason),
                drain: None,
            };
        }
    };
    info!(
        code = "LIF004",
        delivered = drain.delivered,
        settled = drain.settled,
        spooled = drain.spooled,
        requeued = drain.requeued,
        dropped = drain.dropped,
        unsettled = drain.unsettled,
        took = ?drain.took,
        "drained"
    );
    ExitReport {
        exit: match drain.is_complete() {
            true => ExitStatus::Drained,
            false => ExitStatus::DrainExpired,
        },
        reason: None,
        drain: Some(drain),
    }
}

/// The reason why the gateway could not start or keep running.
#[derive(Debug)]
pub(crate) struct RunError {
    exit: ExitStatus,
    pub(crate) reason: String,
}

impl RunError {
    fn fatal(mut reason: String) -> Self {
        // Components report their errors as text, so the error kind must be matched by its message.
        let in_use = io::Error::from(rustix::io::Errno::ADDRINUSE).to_string();
        if reason.ends_with(&in_use) {
            reason.push_str(ADDRESS_IN_USE_HELP);
        }
        Self {
            exit: ExitStatus::Fatal,
            reason,
        }
    }
}

impl From<PrepareError> for RunError {
    fn from(error: PrepareError) -> Self {
        Self::fatal(error.to_string())
    }
}

fn fatal(error: impl Error) -> RunError {
    RunError::fatal(logging::error_chain(&error))
}

fn storage_failure(error: impl Error) -> RunError {
    RunError {
        exit: ExitStatus::Storage,
        reason: logging::error_chain(&error),
    }
}

/// The parts of a gateway that exist before its routes and components.
struct Startup {
    config: Arc<Config>,
    state: Arc<GatewayState>,
    admin: AdminServer,
    identity: Identity,
    gateway_id: GatewayId,
    sockets: Sockets,
    manager: ServiceManager,
    signals: Signals,
    commands: Option<mpsc::Receiver<Command>>,
    stop: CancellationToken,
}

async fn run(
    config: Arc<Config>,
    inherited: Inherited,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> Result<DrainReport, RunError> {
    // From here on, a signal waits for the event loop instead of killing the process.
    let signals = Signals::new().map_err(fatal)?;
    host::raise_open_files(&config);
    let _lock = DataDir::lock(&config.gateway.data_dir).map_err(storage_failure)?;
    let (metrics, failed) = (MetricsScope::default(), CancellationToken::new());
    let stop = stop.child_token();
    let start_admin = || {
        let (state, gateway_id, identity) = create_state(&config, metrics.clone())?;
        Ok::<_, RunError>(Startup {
            config: Arc::clone(&config),
            admin: AdminServer::start(&config.admin, Arc::clone(&state)).map_err(fatal)?,
            commands: state.commands().take_receiver(),
            state,
            identity,
            gateway_id,
            sockets: inherited.sockets,
            manager: inherited.manager,
            signals,
            stop: stop.clone(),
        })
    };
    let Some(settings) = &config.cluster else {
        cluster::check_standalone(&config)?;
        let store = storage::open(&config.store, &metrics).await;
        let storage = storage::load(&config, store.map_err(storage_failure)?, failed.clone()).await;
        let storage = storage.map_err(storage_failure)?;
        return Box::pin(serve(start_admin()?, storage, failed, ready)).await;
    };

    let mut startup = start_admin()?;
    let Some(owner) = Box::pin(cluster::stand_by(&mut startup, settings)).await? else {
        startup.state.audit().close();
        return Ok(DrainReport::default());
    };
    let (store, release) = (owner.store(), CancellationToken::new());
    // The owner has its own task, so that its heartbeats do not wait for the gateway's startup.
    let mut ownership = JoinSet::new();
    ownership.spawn(owner.run(release.clone()));
    let mut ownership = pin!(async { ownership.join_next().await.expect("the task was spawned") });
    let active = Box::pin(async {
        startup.gateway_id = cluster::gateway_id(&*store, startup.gateway_id).await?;
        let storage = storage::load(&startup.config, store, failed.clone()).await;
        serve(startup, storage.map_err(storage_failure)?, failed, ready).await
    });
    let lost = tokio::select! {
        biased;
        // Another gateway may be serving by now, so there is no drain.
        lost = &mut ownership => lost.map_err(fatal)?.expect_err("it was not released"),
        result = active => {
            release.cancel();
            match (ownership.await.map_err(fatal)?, result) {
                // The gateway failed because its store was closed.
                (Err(lost), Err(_)) => lost,
                (_, result) => return result,
            }
        }
    };
    let mut error = cluster::leave(lost, &config.store.path).await;
    if stop.is_cancelled() && error.exit == ExitStatus::Rejoin {
        error.exit = ExitStatus::DrainExpired;
    }
    Err(error)
}

/// Starts the routes and components, and runs them until the gateway stops.
async fn serve(
    startup: Startup,
    storage: Storage,
    failed: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> Result<DrainReport, RunError> {
    let Startup {
        config,
        state,
        admin,
        identity,
        gateway_id,
        sockets,
        manager,
        mut signals,
        commands,
        stop,
    } = startup;
    // Hash the files before any component reads them, so that the next check detects a change in
    // between.
    let files = FileDigests::read(&config);
    if let Some(store) = storage.durable.clone() {
        state.bans().open(store).await.map_err(storage_failure)?;
    }
    let tracer = Arc::<Tracer>::default();
    tracer.configure(config.telemetry.otlp.as_ref());
    state.set_tracer(Arc::clone(&tracer));
    let mut exporter = TaskScope::new(&CancellationToken::new(), SPAN_FLUSH_TIMEOUT);
    let name = Arc::clone(&config.settings.name);
    exporter.spawn(Arc::clone(&tracer).export(name, exporter.token().clone()));

    let process = Arc::new(Process {
        gateway_id,
        store: storage.durable,
        security: Arc::clone(state.bans().security()),
        ..Process::default()
    });
    // A key that is replaced on disk takes effect at the next start.
    process
        .shared::<OnceLock<Identity>>()
        .get_or_init(|| identity);
    let cx = TopologyContext {
        process: Arc::clone(&process),
        state: Arc::clone(&state),
        persistence: Some(Arc::clone(&storage.routes)),
        tracer: Arc::clone(&tracer),
        inherited: sockets.0,
        failed: failed.clone(),
    };
    let mut topology = start_topology(&config, cx, &storage.routes).await?;
    let persistence = Arc::clone(&storage.routes);
    topology.spawn_until_drain(|stop| async move {
        let _: Option<()> = stop.run_until_cancelled(persistence.track_clock()).await;
    });
    let memory = config
        .memory
        .map(|limits| Arc::new(ArcSwap::from_pointee(limits)));
    if let Some(limits) = memory.clone() {
        let (state, pressure) = (Arc::clone(&state), process.pressure.clone());
        topology.spawn_until_drain(|stop| memory::watch(limits, state, pressure, stop));
    }
    ready(announce_ready(&state, &admin, &manager));

    let mut gateway = Gateway {
        state: Arc::clone(&state),
        config,
        files,
        topology,
        memory,
        tracer,
        access: Arc::clone(admin.access()),
        manager,
        prepare_permit: Arc::new(Semaphore::new(1)),
    };
    let request = event_loop::run(&mut gateway, &mut signals, commands, &stop, &failed).await;
    if !failed.is_cancelled() {
        // A gateway that was asked to stop must not restart if it loses its lease during the drain.
        stop.cancel();
    }
    let abort = CancellationToken::new();
    let report = shut_down(gateway, request, &mut signals, &abort).await;
    abort.run_until_cancelled(exporter.finish()).await;
    drop(admin);
    state.record_lifecycle("stop");
    state.audit().close();
    match failed.is_cancelled() {
        true => Err(RunError::fatal(
            "a listener stopped, a task panicked or a broker was unreachable; see the log for \
             details"
                .into(),
        )),
        false => Ok(report),
    }
}

/// Loads or creates the identity, and opens the audit log.
fn create_state(
    config: &Config,
    metrics: MetricsScope,
) -> Result<(Arc<GatewayState>, GatewayId, Identity), RunError> {
    let settings = &config.settings.identity;
    let previous = identity::load(settings).ok();
    let previous = previous.and_then(|identity| identity.fingerprint().ok());
    let identity = identity::load_or_create(settings).map_err(fatal)?;
    let fingerprint = identity.fingerprint().map_err(fatal)?;
    let (data_dir, first) = (&config.gateway.data_dir, previous.unwrap_or(fingerprint));
    let id = identity::gateway_id(data_dir, first, previous.is_none()).map_err(storage_failure)?;

    let state = GatewayState::new(Arc::clone(&config.settings.name), fingerprint, metrics);
    state.set_audit(AuditLog::open(&config.audit).map_err(storage_failure)?);
    if let Some(previous) = previous.filter(|previous| *previous != fingerprint) {
        let keys =
            serde_json::json!({ "from": previous.to_string(), "to": fingerprint.to_string() });
        state.audit().record("identity", "gateway", keys);
    }
    let key_file = settings.key_file.clone();
    state.set_next_key(move || {
        let next = identity::next_key(&key_file).ok()??;
        Some((next.fingerprint, next.due))
    });
    state.configure(config);
    state.reloads().set_initial(Arc::clone(&config.loaded));
    state.tick();
    Ok((state, id, identity))
}

async fn start_topology(
    config: &Arc<Config>,
    cx: TopologyContext,
    persistence: &Persistence,
) -> Result<Topology, RunError> {
    let mut topology = Topology::new(config, cx);
    let (planner, planned) = (topology.planner(), Arc::clone(config));
    let prepared = spawn_blocking(move || planner.prepare(&planned)).await;
    let mut prepared = prepared.map_err(fatal)??;
    persistence.log_orphans(&config.disabled_routes);
    if let Err(error) = persistence.prune_histories().await {
        warn!(
            code = "RTE013", err = %error,
            "failed to delete the replay history of removed routes"
        );
    }
    prepared.open().await?;
    topology.commit(prepared).await;
    for name in topology.unused_sockets() {
        warn!(
            code = "LIF031",
            name, "inherited socket does not match any listener"
        );
    }
    Ok(topology)
}

fn announce_ready(
    state: &Arc<GatewayState>,
    admin: &AdminServer,
    manager: &ServiceManager,
) -> Started {
    state.set_started();
    state.record_lifecycle("start");
    let (fingerprint, listeners) = (state.fingerprint(), state.bound_addresses());
    info!(
        code = "LIF001",
        version = env!("CARGO_PKG_VERSION"),
        name = state.name(),
        %fingerprint,
        listeners = listeners.len(),
        routes = state.routes().len(),
        admin = %admin.address(),
        "ready"
    );
    manager.started(state.is_ready(), &reload::status_line(state));
    Started {
        fingerprint,
        listeners,
        admin: admin.address(),
        state: Arc::clone(state),
        access: Arc::clone(admin.access()),
    }
}

/// Drains the gateway. SIGQUIT or a second signal cancels `abort`.
async fn shut_down(
    gateway: Gateway,
    stop: ShutdownRequest,
    signals: &mut Signals,
    abort: &CancellationToken,
) -> DrainReport {
    let (state, manager, settings) = (gateway.state, gateway.manager, &gateway.config.gateway);
    let requested_timeout = match stop {
        ShutdownRequest::Drain(requested_timeout) => requested_timeout,
        ShutdownRequest::Quit => {
            log_state(&state);
            abort.cancel();
            None
        }
    };
    let timeout = requested_timeout.unwrap_or_else(|| settings.drain_timeout.get());
    manager.stopping();
    info!(code = "LIF002", ?timeout, "draining");
    let delay = drain_delay(settings.drain_delay.get(), requested_timeout);
    let mut drain = pin!(gateway.topology.into_shutdown().run(timeout, delay, abort));
    // Keep ticking, so that `/livez` and the watchdog do not report a draining process as dead.
    let mut ticks = tokio::time::interval(TICK);
    loop {
        tokio::select! {
            biased;
            report = &mut drain => return report,
            _ = ticks.tick() => {
                state.tick();
                manager.ping_watchdog();
            }
            signal = signals.next() => {
                match signal {
                    SignalAction::Reload => continue,
                    SignalAction::Quit => log_state(&state),
                    SignalAction::Drain(_) => {}
                }
                warn!(code = "LIF003", ?signal, "second signal received, aborting drain");
                abort.cancel();
            }
        }
    }
}

/// Returns the configured `drain_delay`, limited to half of the timeout that the operator
/// requested, if any.
fn drain_delay(configured: Duration, requested_timeout: Option<Duration>) -> Duration {
    requested_timeout.map_or(configured, |requested_timeout| {
        configured.min(requested_timeout / 2)
    })
}

/// Logs one line for the process and one for each route, without payloads or topics.
fn log_state(state: &GatewayState) {
    let mut process = serde_json::to_value(Status::new(state)).unwrap_or_default();
    let routes = process
        .as_object_mut()
        .and_then(|fields| fields.remove("routes"));
    warn!(code = "LIF009", %process, totals = ?state.totals(), "state dump");
    let routes = routes.and_then(|routes| routes.as_array().cloned());
    for mut route in routes.unwrap_or_default() {
        if let Some(fields) = route.as_object_mut() {
            fields.remove("copies_dropped");
            fields.remove("definition");
        }
        warn!(code = "LIF009", %route, "state dump");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_drain_shortens_the_delay() {
        let seconds = Duration::from_secs;
        assert_eq!(drain_delay(seconds(5), None), seconds(5));
        assert_eq!(drain_delay(seconds(5), Some(seconds(20))), seconds(5));
        assert_eq!(drain_delay(seconds(5), Some(seconds(4))), seconds(2));
    }
}
