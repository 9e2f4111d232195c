//! Opens the store at startup.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use weida_engine::metrics::MetricsScope;
use weida_engine::store::StoreClock;
use weida_engine::{Store, StoreError};

use crate::config::{Config, StoreEngine, StoreSettings};
use crate::storage::Persistence;
use crate::storage::dead_letter::IndexLimits;
use crate::storage::log::{self, OpenError};

/// The open store.
#[derive(Debug)]
pub(crate) struct Storage {
    /// The spools and dead letters of routes.
    pub(crate) routes: Arc<Persistence>,
    /// The store for the sessions of components. `None` if the store is in memory and does not
    /// survive a restart.
    pub(crate) durable: Option<Arc<dyn Store>>,
}

/// Opens the store on a blocking thread.
pub(crate) async fn open(
    settings: &StoreSettings,
    metrics: &MetricsScope,
) -> Result<Arc<dyn Store>, OpenError> {
    let owned = settings.clone();
    let metrics = metrics.clone();
    let opened = spawn_blocking(move || log::open(&owned, &metrics)).await;
    opened.unwrap_or_else(|panic| Err(log::open_error(settings, StoreError::Io(panic.into()))))
}

/// Reads the routes' data. A store that fails later cancels `failed`.
///
/// # Errors
/// Fails if the store cannot be read. Starting without it would lose messages.
pub(crate) async fn load(
    config: &Config,
    store: Arc<dyn Store>,
    failed: CancellationToken,
) -> Result<Storage, OpenError> {
    let is_durable = config.store.engine != StoreEngine::Memory;
    let to_error = |error| log::open_error(&config.store, error);
    let start_clock = if config.is_in_cluster() {
        StoreClock::take_over
    } else {
        StoreClock::start
    };
    let memory_high = config.memory.map_or(u64::MAX, |memory| memory.high);
    let limits = IndexLimits::within(memory_high, config.routes.len());
    let routes = Persistence::load_with(Arc::clone(&store), failed, start_clock, limits)
        .await
        .map_err(to_error)?;
    let routes = routes.with_durability(is_durable);
    Ok(Storage {
        routes: Arc::new(routes),
        durable: is_durable.then_some(store),
    })
}
