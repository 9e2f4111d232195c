//! The process lifecycle: startup, signals, reloads, shutdown and the exit code.
//!
//! Startup locks the data directory, opens the store, loads the identity, starts the admin API
//! (live, but not ready), and then starts the routes and components. An unreachable broker does not
//! delay startup. A listener that cannot bind its address aborts the start only if it is new or
//! edited. In a cluster, the gateway joins after the admin API has started, and starts its
//! routes and components when it takes over.

mod earlier_folders;
mod event_loop;
mod files;
mod host;
pub mod identity;
mod memory;
mod reload;
pub(crate) mod resources;
mod shutdown;
pub mod sockets;
mod systemd;
pub(crate) mod takeover;
mod watch;

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_core::Fingerprint;
use weida_engine::config::files::{FileSnapshot, is_in_snapshot};
use weida_engine::metrics::MetricsScope;
use weida_engine::{GatewayId, Pressure, TaskScope};

pub(crate) use self::earlier_folders::record_use;
use self::files::FileDigests;
pub(crate) use self::host::DataDir;
use self::host::Signals;
use self::reload::Gateway;
use self::resources::Resources;
use self::sockets::Sockets;
pub use self::systemd::ServiceManager;
use self::takeover::Takeover;
use crate::admin::{ADMIN_BIND_KEY, ADMIN_SOCKET_KEY, AccessControl, AdminServer};
use crate::config::{COPY_FOLDER, Config, ConfigSource, UnchangedTables};
pub use crate::monitor::BoundAddress;
use crate::monitor::{GatewayState, NewFolder};
use crate::storage;
use crate::storage::log::{mark_store, report_missing_store};
use crate::telemetry::audit::AuditLog;
use crate::telemetry::logging;
use crate::telemetry::traces::Tracer;
use crate::topology::drain::DrainReport;
use crate::topology::{PrepareError, Topology};

/// Interval of the event loop's liveness tick.
const TICK: Duration = Duration::from_secs(1);
/// Timeout for exporting the remaining spans to the collector at shutdown.
const SPAN_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const ADDRESS_IN_USE_HELP: &str =
    "; stop the process that uses this address (possibly another weida-gateway) or change `bind`";

/// A gateway that has started.
#[derive(Clone, Debug)]
pub struct Started {
    /// The fingerprint of the gateway's weida identity, or `None` if its key is unreadable.
    pub fingerprint: Option<Fingerprint>,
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
    /// The configuration that was active when a member of a cluster failed.
    pub active: Option<Arc<ConfigSource>>,
}

/// The way in which a run ended, which determines the exit code.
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
    /// The gateway has lost its lease in the cluster, and must start again.
    Rejoin,
}

/// The resources that the process inherits from its service manager.
#[derive(Debug, Default)]
pub struct Inherited {
    /// The listening sockets from socket activation.
    pub sockets: Sockets,
    /// The service manager that receives status notifications.
    pub manager: ServiceManager,
}

/// The reason why the gateway could not start or keep running.
#[derive(Debug)]
pub(crate) struct RunError {
    pub(crate) exit: ExitStatus,
    pub(crate) reason: String,
    /// See [`ExitReport::active`].
    pub(crate) active: Option<Arc<ConfigSource>>,
}

impl RunError {
    pub(crate) fn fatal(mut reason: String) -> Self {
        // Components report their errors as text, so the error kind must be matched by its message.
        let in_use = io::Error::from(rustix::io::Errno::ADDRINUSE).to_string();
        if reason.ends_with(&in_use) {
            reason.push_str(ADDRESS_IN_USE_HELP);
        }
        Self {
            exit: ExitStatus::Fatal,
            reason,
            active: None,
        }
    }

    pub(crate) const fn storage(reason: String) -> Self {
        Self {
            exit: ExitStatus::Storage,
            reason,
            active: None,
        }
    }
}

impl From<PrepareError> for RunError {
    fn from(error: PrepareError) -> Self {
        Self::fatal(error.to_string())
    }
}

pub(crate) fn fatal(error: impl Error) -> RunError {
    RunError::fatal(logging::error_chain(&error))
}

pub(crate) fn storage_failure(error: impl Error) -> RunError {
    RunError::storage(logging::error_chain(&error))
}

/// The callback for a gateway that has started.
pub(crate) type OnReady<'a> = Box<dyn FnOnce(Started) + Send + 'a>;

/// The parts of a gateway that exist before its admin API.
pub(crate) struct Host {
    pub(crate) config: Arc<Config>,
    pub(crate) stop: CancellationToken,
    manager: ServiceManager,
    signals: Signals,
    metrics: MetricsScope,
    failed: CancellationToken,
}

/// The parts of a gateway that exist before its routes and components.
pub(crate) struct Startup {
    config: Arc<Config>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) admin: AdminServer,
    files: FileDigests,
    manager: ServiceManager,
    signals: Signals,
    stop: CancellationToken,
}

impl Host {
    /// Installs the signal handlers, and locks the data folder.
    pub(crate) fn claim(
        config: &Arc<Config>,
        manager: ServiceManager,
        stop: &CancellationToken,
    ) -> Result<(Self, DataDir), RunError> {
        // From here on, a signal waits for the event loop instead of killing the process.
        let signals = Signals::new().map_err(fatal)?;
        host::raise_open_files(config);
        earlier_folders::check(config).map_err(storage_failure)?;
        let lock = DataDir::lock(&config.gateway.data_dir).map_err(storage_failure)?;
        record_use(config);
        let host = Self {
            config: Arc::clone(config),
            stop: stop.child_token(),
            manager,
            signals,
            metrics: MetricsScope::default(),
            failed: CancellationToken::new(),
        };
        Ok((host, lock))
    }

    /// Loads the identity, and starts the admin API.
    pub(crate) fn start_admin(self) -> Result<Startup, RunError> {
        let config = &self.config;
        let resources =
            config.with_files(|| create_resources(config, self.metrics, self.failed))?;
        let state = Arc::clone(&resources.state);
        let admin = config.with_files(|| AdminServer::start(&config.admin, state));
        Ok(Startup {
            resources: Arc::new(resources),
            admin: admin.map_err(fatal)?,
            // Hash the files before any component reads them, so that the next check detects a
            // change in between.
            files: config.loaded.snapshot.scope(|| FileDigests::read(config)),
            config: self.config,
            manager: self.manager,
            signals: self.signals,
            stop: self.stop,
        })
    }
}

/// Runs a gateway without a cluster until it stops.
pub(crate) async fn run_standalone(
    host: Host,
    sockets: Sockets,
    ready: OnReady<'_>,
) -> Result<DrainReport, RunError> {
    let config = Arc::clone(&host.config);
    check_no_copy(&config)?;
    report_missing_store(&config.gateway.data_dir, &config.store, &host.metrics);
    let store = storage::open(&config.store, &host.metrics).await;
    let store = store.map_err(storage_failure)?;
    let is_first_store = mark_store(&config.gateway.data_dir, &config.store);
    let storage = storage::load(&config, store, host.failed.clone()).await;
    let storage = storage.map_err(storage_failure)?;
    let startup = host.start_admin()?;
    let resources = Arc::clone(&startup.resources);
    let is_folder_new = is_first_store.unwrap_or(resources.is_id_new);
    let new_folder = is_folder_new.then(|| NewFolder::new(&config, resources.is_id_new));
    if let Some(folder) = &new_folder {
        let data_dir = config.gateway.data_dir.display();
        info!(code = "LIF019", %data_dir, "{}", folder.message());
    }
    let topology = resources
        .start_topology(config, storage, resources.gateway_id, sockets, new_folder)
        .await?;
    Box::pin(serve(startup, Some(topology), Takeover::Done, ready)).await
}

/// Refuses to start a former member of a cluster with a new, empty store.
fn check_no_copy(config: &Config) -> Result<(), RunError> {
    let copy = config.gateway.data_dir.join(COPY_FOLDER);
    let store = &config.store.path;
    if !copy.exists() || store.exists() {
        return Ok(());
    }
    Err(RunError::storage(format!(
        "this gateway was in a cluster; rename {} to {} to keep its copy of the store, or delete it",
        copy.display(),
        store.display()
    )))
}

/// Runs the gateway until it stops. A standby has no `topology` until its `takeover`.
pub(crate) async fn serve(
    startup: Startup,
    topology: Option<Topology>,
    takeover: Takeover,
    ready: OnReady<'_>,
) -> Result<DrainReport, RunError> {
    let Startup {
        config,
        resources,
        admin,
        files,
        manager,
        mut signals,
        stop,
    } = startup;
    let state = &resources.state;
    let tracer = &resources.tracer;
    let failed = &resources.failed;
    let scope = || TaskScope::new(&CancellationToken::new(), SPAN_FLUSH_TIMEOUT);
    let mut exporter = scope();
    let mut memory_watch = scope();
    let name = Arc::clone(&config.settings.name);
    exporter.spawn(Arc::clone(tracer).export(name, exporter.token().clone()));
    let memory = config
        .memory
        .map(|limits| Arc::new(ArcSwap::from_pointee(limits)));
    if let Some(limits) = memory.clone() {
        let pressure = resources.pressure.clone();
        let stop = memory_watch.token().clone();
        memory_watch.spawn(memory::watch(limits, Arc::clone(state), pressure, stop));
    }
    let mut gateway = Gateway {
        state: Arc::clone(state),
        config,
        files,
        topology,
        release: None,
        resources: Arc::clone(&resources),
        abort: CancellationToken::new(),
        memory,
        memory_watch,
        tracer: Arc::clone(tracer),
        access: Arc::clone(admin.access()),
        manager: Arc::new(manager),
        first_phase: Arc::default(),
        failed: failed.clone(),
        failure: None,
    };
    let mut ready = Some(ready);
    let address = admin.address();
    let mut announce = |gateway: &Gateway| {
        if let Some(ready) = ready.take() {
            ready(announce_ready(gateway, address));
        }
    };
    if gateway.is_standby() {
        gateway.manager.started(true, &gateway.status_line());
    } else {
        announce(&gateway);
    }

    let request = event_loop::run(&mut gateway, takeover, &mut signals, &stop, announce).await;
    if !failed.is_cancelled() {
        // A gateway that was asked to stop must not restart if it loses its lease during the drain.
        stop.cancel();
    }
    let report = shutdown::run(&mut gateway, request, &mut signals).await;
    let abort = &gateway.abort;
    abort.run_until_cancelled(exporter.finish()).await;
    drop(admin);
    if state.is_started() {
        state.record_lifecycle("stop");
    }
    state.audit().close();
    match gateway.failure {
        Some(error) => Err(error),
        None if failed.is_cancelled() => Err(RunError::fatal(
            "a listener stopped, a task panicked or a broker was unreachable; see the log for \
             details"
                .into(),
        )),
        None => Ok(report),
    }
}

/// The gateway's key and ID at startup.
struct Keys {
    /// `None` if the key is unreadable.
    identity: Option<weida::Identity>,
    /// The key before a rotation that has just replaced it.
    replaced: Option<Fingerprint>,
    id: GatewayId,
    is_id_new: bool,
}

/// Loads or creates the key and the ID.
fn load_keys(config: &Config) -> Result<Keys, RunError> {
    let settings = &config.settings.identity;
    let data_dir = &config.gateway.data_dir;
    // No file is created or replaced, and only weida needs the key.
    if config.lacks("identity.key_file") || config.lacks("identity.cert_file") {
        return Ok(Keys {
            identity: identity::load_unchecked(settings).ok(),
            replaced: None,
            id: identity::read_gateway_id(data_dir).map_err(storage_failure)?,
            is_id_new: false,
        });
    }
    // A key that a rotation is about to replace must not enter the snapshot.
    let previous = if is_in_snapshot(&settings.key_file) {
        identity::load(settings).ok()
    } else {
        FileSnapshot::default().scope(|| identity::load(settings).ok())
    };
    let previous = previous.and_then(|identity| identity.fingerprint().ok());
    let is_id_new = previous.is_none() && matches!(settings.key_file.try_exists(), Ok(false));
    let identity = identity::load_or_create(settings).map_err(fatal)?;
    let fingerprint = identity.fingerprint().map_err(fatal)?;
    let first = previous.unwrap_or(fingerprint);
    Ok(Keys {
        identity: Some(identity),
        replaced: previous.filter(|previous| *previous != fingerprint),
        id: identity::gateway_id(data_dir, first, is_id_new).map_err(storage_failure)?,
        is_id_new,
    })
}

/// Lets the listeners and the admin API wait for their addresses if they have run before.
fn allow_bind_retries(config: &Config, unchanged: &UnchangedTables, state: &GatewayState) {
    for listener in config.listeners() {
        if unchanged.contains(&format!("listener.{}", listener.name)) {
            state.bind_retries().allow(&listener.name);
        }
    }
    for key in [ADMIN_BIND_KEY, ADMIN_SOCKET_KEY] {
        if unchanged.contains(key) {
            state.bind_retries().allow(key);
        }
    }
}

/// Loads or creates the identity, and opens the audit log.
fn create_resources(
    config: &Config,
    metrics: MetricsScope,
    failed: CancellationToken,
) -> Result<Resources, RunError> {
    let settings = &config.settings.identity;
    let Keys {
        identity,
        replaced,
        id,
        is_id_new,
    } = load_keys(config)?;
    let fingerprint = identity.as_ref().and_then(|key| key.fingerprint().ok());
    let state = GatewayState::new(Arc::clone(&config.settings.name), fingerprint, metrics);
    let unchanged = config.unchanged_tables();
    allow_bind_retries(config, &unchanged, &state);
    let audit = if unchanged.contains("telemetry") {
        AuditLog::open_or_retry(&config.audit)
    } else {
        AuditLog::open(&config.audit)
    };
    state.set_audit(audit.map_err(storage_failure)?);
    if let Some(replaced) = replaced {
        let keys =
            serde_json::json!({ "from": replaced.to_string(), "to": state.fingerprint_text() });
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
    let tracer = Arc::<Tracer>::default();
    let pressure = Pressure::default();
    tracer.configure(config.telemetry.otlp.as_ref());
    state.set_tracer(Arc::clone(&tracer));
    state.set_pressure(pressure.clone());
    Ok(Resources {
        state,
        identity,
        gateway_id: id,
        is_id_new,
        tracer,
        pressure,
        failed,
    })
}

fn announce_ready(gateway: &Gateway, admin: SocketAddr) -> Started {
    let state = &gateway.state;
    let manager = &gateway.manager;
    state.set_started();
    state.record_lifecycle("start");
    let fingerprint = state.fingerprint();
    let listeners = state.bound_addresses();
    info!(
        code = "LIF001",
        version = env!("CARGO_PKG_VERSION"),
        name = state.name(),
        fingerprint = %state.fingerprint_text(),
        listeners = listeners.len(),
        routes = gateway.config.routes.len(),
        %admin,
        "ready"
    );
    manager.started(state.is_ready(), &gateway.status_line());
    Started {
        fingerprint,
        listeners,
        admin,
        state: Arc::clone(state),
        access: Arc::clone(&gateway.access),
    }
}
