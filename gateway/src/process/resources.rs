//! The resources that exist once per process, and the start of a topology that uses them.

use std::sync::{Arc, OnceLock};

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida::Identity;
use weida_bridge::adapter::Process;
use weida_bridge::adapter::source_state::SourceStates;
use weida_bridge::{GatewayId, Pressure};

use super::sockets::Sockets;
use super::{RunError, fatal};
use crate::config::Config;
use crate::monitor::GatewayState;
use crate::storage::Storage;
use crate::storage::addresses::{self, BrokerAddresses};
use crate::telemetry::traces::Tracer;
use crate::topology::{Topology, TopologyContext};

/// The resources that all topologies of the process share.
#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) state: Arc<GatewayState>,
    /// A key that is replaced on disk takes effect at the next start.
    pub(crate) identity: Identity,
    /// The ID in the data folder.
    pub(crate) gateway_id: GatewayId,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) pressure: Pressure,
    /// Cancelled when the process must stop because a part of it has failed.
    pub(crate) failed: CancellationToken,
    /// Ends all drains at once.
    pub(crate) abort: CancellationToken,
}

/// The parts that differ between the topologies of a process.
pub(crate) struct TopologyParts {
    pub(crate) config: Arc<Config>,
    pub(crate) state: Arc<GatewayState>,
    pub(crate) gateway_id: GatewayId,
    /// `None` for a front end.
    pub(crate) storage: Option<Storage>,
    /// The values that a cluster provides to the components. The others are replaced.
    pub(crate) process: Process,
    pub(crate) sockets: Sockets,
    /// Whether a component that cannot start is retried later, instead of failing the start.
    pub(crate) tolerates_failures: bool,
}

impl Resources {
    /// Starts routes and components.
    pub(crate) async fn start_topology(&self, parts: TopologyParts) -> Result<Topology, RunError> {
        let config = parts.config;
        let storage = parts
            .storage
            .map(|storage| (storage.routes, storage.durable));
        let (persistence, store) = storage.unzip();
        let process = Arc::new(Process {
            gateway_id: parts.gateway_id,
            store: store.flatten(),
            pressure: self.pressure.clone(),
            security: Arc::clone(self.state.bans().security()),
            ..parts.process
        });
        process
            .shared::<OnceLock<Identity>>()
            .get_or_init(|| self.identity.clone());
        let (store, state) = (process.store.clone(), Arc::clone(&parts.state));
        let cx = TopologyContext {
            process,
            state: parts.state,
            persistence: persistence.clone(),
            tracer: Arc::clone(&self.tracer),
            inherited: parts.sockets.0,
            failed: self.failed.clone(),
        };
        let source_states = cx.process.shared::<SourceStates>();
        let mut topology = Topology::new(&config, cx);
        let (planner, planned) = (topology.planner(), Arc::clone(&config));
        let tolerates_failures = parts.tolerates_failures;
        let prepared = spawn_blocking(move || {
            planned.with_files(|| match tolerates_failures {
                true => planner.prepare_available(&planned),
                false => planner.prepare(&planned),
            })
        });
        let mut prepared = prepared.await.map_err(fatal)??;
        let mut stored_addresses = BrokerAddresses::new();
        if let Some(store) = &store {
            source_states.load(&**store).await;
            stored_addresses = addresses::load(&**store).await;
            prepared.restore_addresses(&stored_addresses);
        }
        match tolerates_failures {
            true => prepared.open_available().await,
            false => prepared.open().await?,
        }
        topology.commit(prepared).await;
        if let Some(persistence) = persistence {
            persistence.log_orphans(&config.disabled_routes);
            topology.spawn_until_drain(|stop| async move {
                let _: Option<()> = stop.run_until_cancelled(persistence.track_clock()).await;
            });
        }
        if let Some(store) = store {
            topology.spawn_until_drain(|stop| async move {
                let current = || state.preferred_addresses();
                tokio::join!(
                    addresses::track(&*store, stored_addresses, current, stop.clone()),
                    stop.run_until_cancelled(source_states.save_changes(&*store))
                );
            });
        }
        Ok(topology)
    }
}

/// Logs the inherited sockets that no listener uses.
pub(crate) fn warn_unused_sockets(names: impl IntoIterator<Item = String>) {
    for name in names {
        warn!(
            code = "LIF031",
            name, "inherited socket does not match any listener"
        );
    }
}
