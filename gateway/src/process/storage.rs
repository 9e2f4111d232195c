//! Opens the store at startup.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::{Store, StoreError};

use crate::config::{Config, StoreEngine};
use crate::persistence::Persistence;
use crate::store::{self, OpenError};

/// The open store.
#[derive(Debug)]
pub(super) struct Storage {
    /// The spools, dead letters and histories of routes.
    pub(super) routes: Arc<Persistence>,
    /// The store for the sessions of components. `None` if the store is in memory and does not
    /// survive a restart.
    pub(super) durable: Option<Arc<dyn Store>>,
}

/// Opens the store and reads the routes' data. A store that fails later cancels `failed`.
///
/// # Errors
/// Fails if the store cannot be opened or read. Starting without it would lose messages.
pub(super) async fn open(
    config: &Config,
    metrics: &MetricsScope,
    failed: CancellationToken,
) -> Result<Storage, OpenError> {
    let is_durable = config.store.engine != StoreEngine::Memory;
    let to_error = |error| store::open_error(&config.store, error);
    let (settings, metrics) = (config.store.clone(), metrics.clone());
    let opened = spawn_blocking(move || store::open(&settings, &metrics)).await;
    let store = opened.unwrap_or_else(|panic| Err(to_error(StoreError::Io(panic.into()))))?;
    let routes = Persistence::load(Arc::clone(&store), failed)
        .await
        .map_err(to_error)?;
    let tenants = config.tenants.iter();
    let quotas =
        tenants.filter_map(|tenant| Some((Arc::clone(&tenant.name), tenant.store_bytes?.as_u64())));
    let routes = routes
        .with_durability(is_durable)
        .with_replay_window(config.store.replay_window)
        .with_quotas(quotas);
    Ok(Storage {
        routes: Arc::new(routes),
        durable: is_durable.then_some(store),
    })
}
