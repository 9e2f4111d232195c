//! Runs the gateway as a member of a cluster. This module needs the `cluster` feature.
//!
//! It joins the cluster as a standby, passes the store to the event loop when it takes over, and
//! ends the process if it loses its lease. The monitor reaches it through the trait `Membership`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `membership` | This gateway's view of the cluster, with its alarms and metrics |
//! | `notes` | Shares bans and the digests of the configuration |
//! | `copy` | The local copy of the store |
//! | `gateway_id` | The ID that the active gateway uses at brokers |
//! | `network`, `address` | Detects that another gateway's process has ended |
//! | `role_label` | Marks the active gateway's pod in Kubernetes |
//! | `transfer` | `store backup`, `cluster import` and `cluster recover` |

mod address;
mod copy;
mod gateway_id;
mod membership;
mod network;
mod notes;
mod role_label;
#[cfg(feature = "demo")]
#[cfg(test)]
mod testing;
mod transfer;

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;
use weida_cluster::{ClusterError, ClusterStatus, Coordinator, Ownership, Profile, retry};
use weida_engine::GatewayId;
use weida_engine::cluster::{LogError, LogPart, ReplicatedLog};

use self::copy::CopyFolder;
pub use self::membership::metrics::ALL as METRICS;
use self::network::Transport;
use self::role_label::{LabelStatus, RoleLabel};
use crate::config::{ClusterConfig, Config, StoreSettings};
use crate::process::resources::Resources;
use crate::process::sockets::Sockets;
use crate::process::takeover::{ActiveParts, Takeover};
use crate::process::{
    DataDir, ExitStatus, Host, OnReady, RunError, fatal, identity, serve, storage_failure,
};
use crate::telemetry::logging;
use crate::topology::drain::DrainReport;

/// The size that the log may have beyond twice the size of the store. A gateway that starts to follow
/// the log reads all of it.
const LOG_SLACK: u64 = 32 << 20;

/// How long `check --connect` tries the servers of the cluster's broker.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

impl From<ClusterError> for RunError {
    fn from(error: ClusterError) -> Self {
        Self {
            exit: if error.should_rejoin() {
                ExitStatus::Rejoin
            } else {
                ExitStatus::Fatal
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
    lease: Duration,
}

impl Cluster {
    pub(crate) fn new(config: Arc<Config>) -> Option<Self> {
        let settings = config.cluster.clone()?;
        Some(Self {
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
                "{} may hold messages from before this gateway was in a cluster; run `{}`, or move \
                 it away",
                self.settings.standalone_store.display(),
                crate::hints::command("cluster import")
            )));
        }
        let stop = host.stop.clone();
        let startup = host.start_admin()?;
        let resources = Arc::clone(&startup.resources);
        let state = &resources.state;

        let (status, observed) = watch::channel(ClusterStatus {
            checkpoints: self.saved_checkpoints(),
            ..ClusterStatus::default()
        });
        let mut background = JoinSet::new();
        let label_status = match RoleLabel::from_environment().map_err(fatal)? {
            Some(label) => {
                let status = label.status();
                background.spawn(Box::pin(label.maintain(observed.clone())));
                status
            }
            None => watch::channel(LabelStatus::default()).1,
        };
        let addresses = address::choose(&self.config, &self.settings).await;
        let transport =
            Transport::start(self.lease, addresses, key_of(&resources)?, observed.clone());
        let transport = Box::pin(transport).await?;
        let mut profile = self.profile(&resources, startup.admin.address());
        profile.address = Some(transport.address.clone());
        profile.lock_id = data_dir.lock_id();
        let cluster = &self.settings.name;
        state.join_cluster(cluster, &profile.name, observed.clone(), label_status);
        info!(
            code = "CLU001",
            cluster,
            address = transport.address,
            "waiting as a standby"
        );

        let copy = CopyFolder::new(&self, state.metrics(), observed.clone());
        let (own_notes, notes) = watch::channel(serde_json::Value::Null);
        let broker = self.settings.broker.clone();
        background.spawn(notes::exchange(
            Arc::clone(state),
            broker,
            observed,
            own_notes,
        ));
        background.spawn(copy.clone().maintain());
        let coordinator = Coordinator {
            members_log: self.log(LogPart::Members)?,
            store_log: self.log(LogPart::Store)?,
            copy: Arc::new(copy.clone()),
            probe: Arc::clone(&transport.peers) as _,
            notes,
            profile,
            lease: self.lease,
            log_slack: LOG_SLACK,
            status,
        };
        let (sender, ownership) = oneshot::channel();
        let leave = stop.child_token();
        // It has its own task, so that heartbeats do not wait for the event loop.
        #[expect(clippy::disallowed_methods, reason = "the handle owns the task")]
        let mut member =
            AbortOnDropHandle::new(tokio::spawn(coordinator.run(sender, leave.clone())));

        let parts = self
            .clone()
            .wait_for_takeover(ownership, resources.gateway_id, sockets);
        let takeover = Takeover::Waiting(Box::pin(parts));
        let mut serving = Box::pin(serve(startup, None, takeover, ready));
        // If this gateway loses its lease, `serving` is dropped without a drain, because another
        // gateway may be serving by then.
        let result = tokio::select! {
            biased;
            ended = &mut member => match ended.map_err(fatal)? {
                Ok(()) => Ok(serving.as_mut().await),
                Err(lost) => Err(lost),
            },
            Some(Err(panic)) = background.join_next() => return Err(fatal(panic)),
            result = &mut serving => {
                leave.cancel();
                match (timeout(self.lease, member).await, result) {
                    // The gateway failed because the store was closed.
                    (Ok(Ok(Err(lost))), Err(_)) => Err(lost),
                    (_, result) => Ok(result),
                }
            }
        };
        drop(serving);
        drop(background);
        if result.is_ok() {
            transport.close().await;
        }
        // The next start finds the copy and the checkpoints that were last saved.
        drop(copy.close().await);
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

    /// Waits until this gateway owns the store. A new cluster adopts its `own_id`.
    async fn wait_for_takeover(
        self,
        ownership: oneshot::Receiver<Ownership>,
        own_id: GatewayId,
        sockets: Sockets,
    ) -> Result<ActiveParts, RunError> {
        let Ok(Ownership { store, release, .. }) = ownership.await else {
            // The coordinator has ended, and `run` handles its result.
            return pending().await;
        };
        let gateway_id = gateway_id::read_or_insert(&*store, own_id).await?;
        if gateway_id != own_id {
            // The gateway needs this ID if it leaves the cluster with its copy.
            identity::save_gateway_id(&self.config.gateway.data_dir, gateway_id)
                .map_err(storage_failure)?;
        }
        Ok(ActiveParts {
            store,
            gateway_id,
            sockets,
            release,
        })
    }

    /// Returns the description of this gateway, without an address.
    fn profile(&self, resources: &Resources, admin: SocketAddr) -> Profile {
        let config = &self.config;
        let fingerprint = resources.state.fingerprint_text();
        let settings = [
            ("`gateway.name`", config.gateway.name.clone()),
            ("the key in `identity.key_file`", fingerprint),
            ("`cluster.lease`", format!("{:?}", self.lease)),
        ];
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Profile {
            name: format!("{} ({admin})", host.trim()),
            settings: settings.map(|(key, value)| (key.to_owned(), value)).into(),
            ..Profile::default()
        }
    }

    /// Reads the bounds of the cluster's members log, which creates that log if necessary.
    pub(crate) async fn probe(&self) -> Result<(), ClusterError> {
        let log = self.log(LogPart::Members)?;
        // A failed operation moves on to the next server.
        retry(PROBE_TIMEOUT, async || Ok(log.bounds().await.map(drop)?)).await
    }

    /// Opens one of the cluster's logs. It connects on first use.
    fn log(&self, part: LogPart) -> Result<Arc<dyn ReplicatedLog>, ClusterError> {
        let config = &self.config;
        let spec = self.settings.log_spec(part);
        let component = self.settings.component(&config.components);
        let log = config.with_files(|| component?.open_log(&spec));
        let log = log.expect("the configuration was validated");
        log.map_err(|error| ClusterError::Log(LogError::Incompatible(error.to_string())))
    }

    /// Returns the settings of the local copy.
    fn copy(&self) -> StoreSettings {
        StoreSettings {
            is_copy: true,
            ..self.config.store.clone()
        }
    }
}

/// Returns the key by which the members accept each other. A member does not start without it.
fn key_of(resources: &Resources) -> Result<&weida::Identity, RunError> {
    let missing = || RunError::fatal("the gateway's key is unavailable".to_owned());
    resources.identity.as_ref().ok_or_else(missing)
}
