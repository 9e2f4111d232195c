//! Runs the gateway as a member of a cluster. This module needs the `cluster` feature.
//!
//! It joins the cluster, and ends the process if it loses its place there. The lower layers reach it
//! only through four traits: `Forwarder` (routes), `Membership` (the monitor), `ShardRelay` (the
//! admin API) and `Shards` (the event loop).
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `shards`, `states` | Starts and drains the topologies of the shards that this gateway owns |
//! | `forward` | Passes messages to the routes that run only on shard 0 |
//! | `membership` | This gateway's view of the cluster, with its alarms and metrics |
//! | `admin`, `ban_sync` | Passes admin requests to their shard, and bans to every gateway |
//! | `copies` | The local copies of the shards' stores |
//! | `recovery` | `cluster recover`, which restores a log that has lost records from its copy |
//! | `notes` | Compares the gateways' configurations, and shares their failed logins |
//! | `labels` | The rows that tie a shard's store to its cluster |
//! | `network`, `address` | The connections to other gateways |
//! | `transfer` | `cluster import`, and the backup of several shards |

mod address;
pub(crate) mod admin;
mod ban_sync;
mod copies;
mod forward;
mod labels;
mod membership;
mod network;
mod notes;
mod recovery;
mod shards;
mod states;
mod transfer;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_bridge::cluster::{ClusterStorage, LogError, LogPart, ReplicatedLog, ShardNetwork};
use weida_bridge::store::key_hash;
use weida_cluster::{
    ClusterError, ClusterStatus, Coordinator, CoordinatorError, Profile, SHARDS_SETTING,
};
use weida_core::Fingerprint;
use zeroize::Zeroizing;

use self::copies::LocalCopies;
pub use self::membership::metrics::ALL as METRICS;
use self::network::Transport;
pub(crate) use self::recovery::recover;
use self::shards::OwnedShards;
pub(crate) use self::transfer::{back_up, import};
use crate::config::{ClusterConfig, Config};
use crate::process::resources::Resources;
use crate::process::sockets::Sockets;
use crate::process::{DataDir, ExitStatus, Host, OnReady, RunError, fatal, serve};
use crate::telemetry::logging;
use crate::topology::drain::DrainReport;

/// The size that a log may have beyond twice the size of its store. A gateway that starts to follow
/// the log reads all of it.
const LOG_SLACK: u64 = 32 << 20;

impl From<ClusterError> for RunError {
    fn from(error: ClusterError) -> Self {
        Self {
            exit: match error.should_rejoin() {
                true => ExitStatus::Rejoin,
                false => ExitStatus::Fatal,
            },
            reason: logging::error_chain(&error),
            active: None,
        }
    }
}

/// The tasks that keep this gateway in its cluster.
struct ClusterTasks {
    /// It has its own task, so that heartbeats do not wait for the event loop.
    coordinator: JoinSet<Result<(), CoordinatorError>>,
    leave: CancellationToken,
    copies: Arc<LocalCopies>,
    status: watch::Receiver<ClusterStatus>,
    transport: Transport,
    settings: ClusterConfig,
}

/// Runs a gateway whose configuration has `[cluster]`, until it stops or loses its place.
pub(crate) async fn run(
    host: Host,
    sockets: Sockets,
    data_dir: &DataDir,
    ready: OnReady<'_>,
) -> Result<DrainReport, RunError> {
    let (config, stop) = (Arc::clone(&host.config), host.stop.clone());
    let settings = config.cluster.as_ref().expect("the caller has checked it");
    let startup = host.start_admin(Some(Arc::new(admin::Relay::default())))?;
    let (resources, admin) = (Arc::clone(&startup.resources), startup.admin.address());
    let state = Arc::clone(&resources.state);
    let joining = Box::pin(join(&config, settings, resources, sockets, admin, data_dir));
    let (tasks, shards) = joining.await?;
    let serving = Box::pin(async {
        let front = shards.start_front(&config).await?;
        serve(startup, front, Box::new(shards), ready).await
    });
    tasks.supervise(serving).await.map_err(|mut error| {
        if stop.is_cancelled() && error.exit == ExitStatus::Rejoin {
            error.exit = ExitStatus::DrainExpired;
        }
        error.active = Some(state.reloads().loaded());
        error
    })
}

/// Joins the cluster. The returned [`OwnedShards`] receives the shards that this gateway gets to own.
async fn join(
    config: &Arc<Config>,
    cluster: &ClusterConfig,
    resources: Arc<Resources>,
    sockets: Sockets,
    admin: SocketAddr,
    data_dir: &DataDir,
) -> Result<(ClusterTasks, OwnedShards), RunError> {
    check_imported(cluster)?;
    let state = &resources.state;
    let (status, observed) = watch::channel(ClusterStatus {
        checkpoints: recovery::load(&recovery::file(config, cluster)),
        ..ClusterStatus::default()
    });
    let (count, identity) = (cluster.shards.get(), &resources.identity);
    // With one shard, the connections only reveal that a gateway has ended.
    let (network, addresses) = (
        ShardNetwork::new(count),
        address::choose(config, cluster).await,
    );
    let logs = (0..count).map(|_| open_log(config, cluster, LogPart::Filters));
    let storage = ClusterStorage {
        filter_logs: logs.collect::<Result<_, _>>()?,
        store_bytes: config.store.max_bytes,
    };
    network.storage.get_or_init(|| storage);
    let transport =
        Transport::start(cluster, addresses, identity, &network, observed.clone()).await?;
    let network = (count > 1).then_some(network);
    // The private key is the last block. The certificates may differ between the gateways.
    let pem = Zeroizing::new(identity.to_pem().map_err(fatal)?);
    let key = pem.rsplit("-----BEGIN").next().unwrap_or_default();
    let secret = key_hash(&[b"login throttle", key.as_bytes()]);
    state.bans().security().set_throttle_secret(secret);

    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{} ({admin})", host.trim());
    state.join_cluster(
        &cluster.name,
        &name,
        count,
        observed.clone(),
        network.clone(),
    );
    let mut profile = profile(config, cluster, name, state.fingerprint());
    profile.lock_id = data_dir.lock_id();
    let (name, address) = (&cluster.name, &transport.address);
    profile.address = Some(address.clone());
    match count {
        1 => info!(
            code = "CLU001",
            cluster = name,
            address,
            "waiting as a standby"
        ),
        _ => info!(
            code = "CLU020",
            cluster = name,
            address,
            "joining the cluster"
        ),
    }
    let copies = LocalCopies::new(config, cluster, state.metrics());
    let (own_notes, notes) = watch::channel(serde_json::Value::Null);
    let exchange = notes::exchange(
        Arc::clone(state),
        cluster.broker.clone(),
        observed.clone(),
        own_notes,
    );
    let coordinator = Coordinator {
        members_log: open_log(config, cluster, LogPart::Members)?,
        storage: Arc::<LocalCopies>::clone(&copies),
        links: transport.links(),
        notes,
        profile,
        shards: count,
        lease: cluster.lease.get(),
        log_slack: LOG_SLACK,
        status,
    };
    let ((sender, owned), leave) = (mpsc::channel(count), CancellationToken::new());
    let mut tasks = ClusterTasks {
        coordinator: JoinSet::new(),
        leave: leave.clone(),
        copies: Arc::clone(&copies),
        status: observed.clone(),
        transport,
        settings: cluster.clone(),
    };
    let running = Box::pin(coordinator.run(sender, leave.clone()));
    tasks.coordinator.spawn(async move {
        tokio::select! {
            biased;
            never = exchange => match never {},
            result = running => result,
            never = copies.maintain(observed) => match never {},
        }
    });
    let shards = OwnedShards::new(resources, network, sockets, owned, leave);
    Ok((tasks, shards))
}

impl ClusterTasks {
    /// Runs `serving`, and then leaves the cluster. If this gateway loses a shard, `serving` is
    /// dropped without a drain, because another gateway may be serving by then.
    async fn supervise<T>(
        mut self,
        serving: impl Future<Output = Result<T, RunError>>,
    ) -> Result<T, RunError> {
        let ended = async { self.coordinator.join_next().await };
        let mut ended = pin!(async { ended.await.expect("the task was spawned") });
        let mut serving = Box::pin(serving);
        let result = tokio::select! {
            biased;
            ended = &mut ended => match ended.map_err(fatal)? {
                Ok(()) => Ok(serving.as_mut().await),
                Err(lost) => Err(lost),
            },
            result = &mut serving => {
                self.leave.cancel();
                match (timeout(self.settings.lease.get(), ended).await, result) {
                    // The gateway failed because a store was closed.
                    (Ok(Ok(Err(lost))), Err(_)) => Err(lost),
                    (_, result) => Ok(result),
                }
            }
        };
        drop(serving);
        if result.is_ok() {
            self.transport.close().await;
        }
        self.copies.save_checkpoints(&self.status).await;
        self.copies.close().await;
        let lost = match result {
            Ok(result) => return result,
            Err(lost) => lost,
        };
        let mut error = RunError::from(lost.error);
        if let Some(shard) = lost.shard.filter(|_| self.settings.shards.get() > 1) {
            error.reason = format!("shard {shard}: {}", error.reason);
        }
        Err(error)
    }
}

/// Reads the bounds of the cluster's members log, which creates that log if necessary.
pub(crate) async fn probe(config: &Config) -> Option<(&str, Result<(), ClusterError>)> {
    let cluster = config.cluster.as_ref()?;
    let probe = async {
        let log = open_log(config, cluster, LogPart::Members)?;
        // A failed operation moves on to the next server.
        for _ in 1..cluster.replicas.get() {
            if log.bounds().await.is_ok() {
                return Ok(());
            }
        }
        log.bounds().await.map(drop).map_err(ClusterError::Log)
    };
    Some((&cluster.name, probe.await))
}

/// Opens one of the cluster's logs. It connects on first use.
fn open_log(
    config: &Config,
    cluster: &ClusterConfig,
    part: LogPart,
) -> Result<Arc<dyn ReplicatedLog>, ClusterError> {
    let component = cluster.component(&config.components);
    let log = component.and_then(|component| component.open_log(&cluster.log_spec(part)));
    let log = log.expect("the configuration was validated");
    log.map_err(|error| ClusterError::Log(LogError::Incompatible(error.to_string())))
}

/// Returns the description of this gateway, without an address.
fn profile(config: &Config, cluster: &ClusterConfig, name: String, key: Fingerprint) -> Profile {
    let settings = [
        ("`gateway.name`", config.gateway.name.clone()),
        ("the key in `identity.key_file`", key.to_string()),
        ("`store.max_bytes`", config.store.max_bytes.to_string()),
        (SHARDS_SETTING, cluster.shards.get().to_string()),
        ("`cluster.lease`", format!("{:?}", cluster.lease.get())),
    ];
    Profile {
        name,
        settings: settings.map(|(key, value)| (key.to_owned(), value)).into(),
        ..Profile::default()
    }
}

/// Refuses to join while the gateway has a store of its own.
fn check_imported(cluster: &ClusterConfig) -> Result<(), RunError> {
    let store = &cluster.standalone_store;
    if !store.exists() {
        return Ok(());
    }
    Err(RunError::storage(format!(
        "{} may hold messages from before this gateway was in a cluster; run \
         `weida-gateway cluster import`, or move it away",
        store.display()
    )))
}
