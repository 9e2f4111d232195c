//! Starts the topology of a cluster's standby when it takes over. This happens at most once,
//! because a gateway that loses its lease starts a new process.
//!
//! ```text
//! Waiting --the gateway owns the store--> Starting --the topology runs, or has failed--> Done
//! ```

use std::future::pending;
use std::sync::Arc;

use tokio_util::sync::DropGuard;
use weida_engine::{BoxFuture, GatewayId, Store};

use super::resources::Resources;
use super::sockets::Sockets;
use super::{RunError, storage_failure};
use crate::config::Config;
use crate::storage;
use crate::topology::Topology;

/// The parts that a standby gets when it takes over.
pub(crate) struct ActiveParts {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) gateway_id: GatewayId,
    pub(crate) sockets: Sockets,
    /// Lets another gateway take over when it is dropped.
    pub(crate) release: DropGuard,
}

/// The progress of a takeover.
pub(crate) enum Takeover {
    #[cfg_attr(
        not(feature = "cluster"),
        expect(dead_code, reason = "only a cluster has standbys")
    )]
    Waiting(BoxFuture<'static, Result<ActiveParts, RunError>>),
    Starting(BoxFuture<'static, Result<(Topology, DropGuard), RunError>>),
    /// A gateway without a cluster starts in this state.
    Done,
}

impl Takeover {
    /// Returns whether the topology is starting, with a configuration that a reload would not reach.
    pub(super) const fn is_starting(&self) -> bool {
        matches!(self, Self::Starting(_))
    }

    /// Waits for the next state. Returns the topology and [`ActiveParts::release`] once it runs.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn advance(
        &mut self,
        resources: &Arc<Resources>,
        config: &Arc<Config>,
    ) -> Result<Option<(Topology, DropGuard)>, RunError> {
        match self {
            Self::Waiting(parts) => {
                let parts = parts.await;
                *self = Self::Done;
                let starting = start(Arc::clone(resources), Arc::clone(config), parts?);
                *self = Self::Starting(Box::pin(starting));
                Ok(None)
            }
            Self::Starting(starting) => {
                let started = starting.await;
                *self = Self::Done;
                started.map(Some)
            }
            Self::Done => pending().await,
        }
    }
}

async fn start(
    resources: Arc<Resources>,
    config: Arc<Config>,
    parts: ActiveParts,
) -> Result<(Topology, DropGuard), RunError> {
    let storage = storage::load(&config, parts.store, resources.failed.clone()).await;
    let storage = storage.map_err(storage_failure)?;
    let topology = resources
        .start_topology(config, storage, parts.gateway_id, parts.sockets, None)
        .await?;
    Ok((topology, parts.release))
}
