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
//! | `admin` | Passes admin requests to their shard |
//! | `notes` | Shares bans, failed logins and the digests of the configuration |
//! | `copies` | The local copies of the shards' stores |
//! | `labels` | The rows that tie a shard's store to its cluster |
//! | `network`, `address` | The connections to other gateways |
//! | `transfer` | `store backup`, `cluster import` and `cluster recover` |

mod address;
pub(crate) mod admin;
mod copies;
mod labels;
mod membership;
mod network;
pub(crate) mod notes;
mod shards;
mod states;
mod transfer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;
use weida_bridge::cluster::{LogError, LogPart, ReplicatedLog, ShardNetwork};
use weida_bridge::store::key_hash;
use weida_cluster::{ClusterError, ClusterStatus, Coordinator, Profile, retry};
use zeroize::Zeroizing;

use self::copies::LocalCopies;
pub use self::membership::metrics::ALL as METRICS;
use self::network::Transport;
use self::shards::{OwnedShards, ShardContext};
use crate::config::{ClusterConfig, Config, StoreSettings};
use crate::process::resources::Resources;
use crate::process::sockets::Sockets;
use crate::process::{DataDir, ExitStatus, Host, OnReady, RunError, fatal, serve};
use crate::telemetry::logging;
use crate::topology::drain::DrainReport;

/// The size that a log may have beyond twice the size of its store. A gateway that starts to follow
/// the log reads all of it.
const LOG_SLACK: u64 = 32 << 20;

/// How long `check --connect` tries the servers of the cluster's broker.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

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

/// A configuration that has `[cluster]`.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub(crate) config: Arc<Config>,
    pub(crate) settings: ClusterConfig,
    pub(crate) shards: usize,
    lease: Duration,
}

impl Cluster {
    pub(crate) fn new(config: Arc<Config>) -> Option<Self> {
        let settings = config.cluster.clone()?;
        Some(Self {
            shards: settings.shards.get(),
            lease: settings.lease.get(),
            settings,
            config,
        })
    }

    /// Runs the gateway until it stops or loses its place in the cluster.
    pub(crate) async fn run(
        self,
        host: Host,
        sockets: Sockets,
        data_dir: &DataDir,
        ready: OnReady<'_>,
    ) -> Result<DrainReport, RunError> {
        if self.settings.standalone_store.exists() {
            return Err(RunError::storage(format!(
                "{} may hold messages from before this gateway was in a cluster; run \
                 `weida-gateway cluster import`, or move it away",
                self.settings.standalone_store.display()
            )));
        }
        let (stop, network) = (host.stop.clone(), self.network()?);
        // With one shard, the connections only reveal that a gateway has ended.
        let between_shards = (self.shards > 1).then(|| Arc::clone(&network));
        let relay = between_shards.clone().map(admin::Relay::new);
        let startup = host.start_admin(relay.map(|relay| Arc::new(relay) as _))?;
        let resources = Arc::clone(&startup.resources);
        let (state, identity) = (&resources.state, &resources.identity);

        let (status, observed) = watch::channel(ClusterStatus::default());
        status.send_modify(|status| status.checkpoints = self.saved_checkpoints());
        let addresses = address::choose(&self.config, &self.settings).await;
        let (settings, members) = (&self.settings, observed.clone());
        let transport = Transport::start(settings, addresses, identity, &network, members);
        let transport = Box::pin(transport).await?;
        let mut profile = self.profile(&resources, startup.admin.address())?;
        (profile.address, profile.lock_id) = (Some(transport.address.clone()), data_dir.lock_id());
        let (cluster, address) = (&self.settings.name, &transport.address);
        state.join_cluster(cluster, &profile.name, observed.clone(), network);
        match self.shards {
            1 => info!(code = "CLU001", cluster, address, "waiting as a standby"),
            _ => info!(code = "CLU020", cluster, address, "joining the cluster"),
        }

        let copies = Arc::new(LocalCopies::new(&self, state.metrics(), observed.clone()));
        let (own_notes, notes) = watch::channel(serde_json::Value::Null);
        let broker = self.settings.broker.clone();
        let exchange = notes::exchange(Arc::clone(state), broker, observed, own_notes);
        let coordinator = Coordinator {
            members_log: self.log(LogPart::Members)?,
            storage: Arc::clone(&copies) as _,
            links: Arc::clone(&transport.dialer) as _,
            notes,
            profile,
            shards: self.shards,
            lease: self.lease,
            log_slack: LOG_SLACK,
            status,
        };
        let ((sender, owned), leave) = (mpsc::channel(self.shards), CancellationToken::new());
        let (running, swept) = (coordinator.run(sender, leave.clone()), Arc::clone(&copies));
        // It has its own task, so that heartbeats do not wait for the event loop.
        #[expect(clippy::disallowed_methods, reason = "the handle owns the task")]
        let mut member = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::select! {
                biased;
                never = exchange => match never {},
                result = running => result,
                never = swept.maintain() => match never {},
            }
        }));

        let context = ShardContext {
            resources: Arc::clone(&resources),
            network: between_shards,
            access: Arc::clone(startup.admin.access()),
            sockets,
        };
        let mut serving = Box::pin(async {
            let front = context.start_front(&self.config).await?;
            let shards = OwnedShards::new(context, owned, leave.clone());
            serve(startup, front, Box::new(shards), ready).await
        });
        // If this gateway loses a shard, `serving` is dropped without a drain, because another
        // gateway may be serving by then.
        let result = tokio::select! {
            biased;
            ended = &mut member => match ended.map_err(fatal)? {
                Ok(()) => Ok(serving.as_mut().await),
                Err(lost) => Err(lost),
            },
            result = &mut serving => {
                leave.cancel();
                match (timeout(self.lease, member).await, result) {
                    // The gateway failed because a store was closed.
                    (Ok(Ok(Err(lost))), Err(_)) => Err(lost),
                    (_, result) => Ok(result),
                }
            }
        };
        drop(serving);
        if result.is_ok() {
            transport.close().await;
        }
        // The next start finds the copies and the checkpoints that were last saved.
        drop(copies.close(0..self.shards).await);
        result
            .unwrap_or_else(|lost| Err(lost.into()))
            .map_err(|mut error| {
                if stop.is_cancelled() && error.exit == ExitStatus::Rejoin {
                    error.exit = ExitStatus::DrainExpired;
                }
                error.active = Some(state.reloads().loaded());
                error
            })
    }

    fn network(&self) -> Result<Arc<ShardNetwork>, ClusterError> {
        let logs = (0..self.shards).map(|_| self.log(LogPart::Filters));
        let logs = logs.collect::<Result<_, _>>()?;
        let network = ShardNetwork::new(self.shards);
        network.filter_logs.get_or_init(|| logs);
        Ok(network)
    }

    /// Returns the description of this gateway, without an address. Also derives the secret of the
    /// failed logins from its key.
    fn profile(&self, resources: &Resources, admin: SocketAddr) -> Result<Profile, RunError> {
        let (config, state) = (&self.config, &resources.state);
        // The private key is the last block. The certificates may differ between the gateways.
        let pem = Zeroizing::new(resources.identity.to_pem().map_err(fatal)?);
        let key = pem.rsplit("-----BEGIN").next().unwrap_or_default();
        let secret = key_hash(&[b"login throttle", key.as_bytes()]);
        state.bans().security().set_throttle_secret(secret);
        let fingerprint = state.fingerprint().to_string();
        let settings = [
            ("`gateway.name`", config.gateway.name.clone()),
            ("the key in `identity.key_file`", fingerprint),
            ("`cluster.lease`", format!("{:?}", self.lease)),
        ];
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Ok(Profile {
            name: format!("{} ({admin})", host.trim()),
            settings: settings.map(|(key, value)| (key.to_owned(), value)).into(),
            ..Profile::default()
        })
    }

    /// Reads the bounds of the cluster's members log, which creates that log if necessary.
    pub(crate) async fn probe(&self) -> Result<(), ClusterError> {
        let log = self.log(LogPart::Members)?;
        // A failed operation moves on to the next server.
        retry(PROBE_TIMEOUT, async || Ok(log.bounds().await.map(drop)?)).await
    }

    /// Opens one of the cluster's logs. It connects on first use.
    fn log(&self, part: LogPart) -> Result<Arc<dyn ReplicatedLog>, ClusterError> {
        let (config, spec) = (&self.config, self.settings.log_spec(part));
        let component = self.settings.component(&config.components);
        let log = config.with_files(|| component?.open_log(&spec));
        let log = log.expect("the configuration was validated");
        log.map_err(|error| ClusterError::Log(LogError::Incompatible(error.to_string())))
    }

    /// Returns the settings of the local copy of a shard.
    fn copy(&self, shard: usize) -> StoreSettings {
        StoreSettings {
            path: self.settings.shard_folder(&self.config.store.path, shard),
            is_copy: true,
            ..self.config.store.clone()
        }
    }
}
