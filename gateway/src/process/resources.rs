//! The resources that exist before the topology, and its start.

use std::sync::{Arc, OnceLock};

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida::Identity;
use weida_engine::adapter::Process;
use weida_engine::adapter::source_state::SourceStates;
use weida_engine::{GatewayId, Pressure};

use super::sockets::Sockets;
use super::{RunError, fatal, storage_failure};
use crate::config::Config;
use crate::monitor::{GatewayState, NewFolder, timestamp};
use crate::storage::Storage;
use crate::storage::addresses;
use crate::telemetry::traces::Tracer;
use crate::topology::{Topology, TopologyContext};

/// The resources that a gateway has even while it is a standby.
#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) state: Arc<GatewayState>,
    /// A key that is replaced on disk takes effect at the next start. `None` if it was unreadable;
    /// the weida component then tries to read it.
    pub(crate) identity: Option<Identity>,
    /// The ID in the data folder.
    pub(crate) gateway_id: GatewayId,
    /// Whether this process has created that ID.
    pub(crate) is_id_new: bool,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) pressure: Pressure,
    /// Cancelled when the process must stop because a part of it has failed.
    pub(crate) failed: CancellationToken,
}

impl Resources {
    /// Starts routes and components, and records the start.
    pub(super) async fn start_topology(
        &self,
        config: Arc<Config>,
        storage: Storage,
        gateway_id: GatewayId,
        sockets: Sockets,
        new_folder: Option<NewFolder>,
    ) -> Result<Topology, RunError> {
        let persistence = storage.routes;
        let store = storage.durable;
        let state = Arc::clone(&self.state);
        if let Some(store) = store.clone() {
            state.bans().open(store).await.map_err(storage_failure)?;
        }
        let is_id_new = self.is_id_new && !config.is_in_cluster();
        let process = Arc::new(Process {
            gateway_id,
            new_id_folder: is_id_new.then(|| config.gateway.data_dir.clone()),
            clock: persistence.clock().clone(),
            store: store.clone(),
            pressure: self.pressure.clone(),
            security: Arc::clone(self.state.bans().security()),
            bind_retries: self.state.bind_retries().clone(),
            ..Process::default()
        });
        if let Some(identity) = &self.identity {
            process
                .shared::<OnceLock<Identity>>()
                .get_or_init(|| identity.clone());
        }
        let cx = TopologyContext {
            process,
            state: Arc::clone(&state),
            persistence: Some(Arc::clone(&persistence)),
            tracer: Arc::clone(&self.tracer),
            inherited: sockets.0,
            failed: self.failed.clone(),
        };
        let source_states = cx.process.shared::<SourceStates>();
        let mut topology = Topology::new(&config, cx);
        let clock = Arc::clone(&persistence);
        let running = Arc::clone(&state);
        topology.spawn_until_drain(|stop| async move {
            let engines = || {
                let routes = running.routes();
                routes.iter().map(|route| route.engine().clone()).collect()
            };
            clock.track_clock(engines, stop).await;
        });
        let planner = topology.planner();
        let planned = Arc::clone(&config);
        let prepared = spawn_blocking(move || planned.with_files(|| planner.prepare(&planned)));
        let mut prepared = prepared.await.map_err(fatal)??;
        let address_row = addresses::row();
        if let Some(store) = &store {
            source_states.load(&**store).await;
            let stored = address_row.load_or_default(&**store).await;
            prepared.restore_addresses(&stored.unwrap_or_default());
        }
        prepared.open().await?;
        topology.commit(prepared).await;
        persistence.log_orphans(&config.disabled_routes);
        spawn_blocking(move || config.record_run())
            .await
            .map_err(fatal)?;
        let past = state.past();
        past.record_start(store.clone(), state.name(), new_folder, timestamp())
            .await;
        if let Some(store) = store {
            topology.spawn_until_drain(|stop| async move {
                let current = || state.preferred_addresses();
                tokio::join!(
                    addresses::track(&address_row, &*store, current, stop.clone()),
                    stop.run_until_cancelled(state.past().save_changes()),
                    stop.run_until_cancelled(source_states.save_changes(&*store))
                );
            });
        }
        for name in topology.unused_sockets() {
            warn!(
                code = "LIF031",
                name, "inherited socket does not match any listener"
            );
        }
        Ok(topology)
    }
}
