//! The store of the process, and what everybody who uses it left there.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp10::Termini;
use weida_bridge::{Store, StoreError};
use weida_mqtt::Stored;

use crate::config::Config;
use crate::kept::Kept;
use crate::store::{self, Engine, Meter, OpenError};

/// What an earlier run left, for the routes, for MQTT and for AMQP.
#[derive(Debug)]
pub(super) struct Left {
    pub(super) routes: Arc<Kept>,
    /// `None` when nothing of MQTT outlives the process.
    pub(super) mqtt: Option<Stored>,
    /// The same of AMQP.
    pub(super) amqp: Option<Arc<Termini>>,
}

/// Opens the store and reads it; a route that has nothing to keep may have it after a reload. `lost` ends the process when the store does.
///
/// # Errors
/// When the store cannot be opened or read: starting without it would lose what was promised.
pub(super) async fn open(
    config: &Config,
    meter: &Arc<Meter>,
    lost: CancellationToken,
) -> Result<Left, OpenError> {
    let on_disk = config.store.engine != Engine::Memory;
    let failed = |error| store::failed(&config.store, error);
    let (settings, meter) = (config.store.clone(), Arc::clone(meter));
    let opened = spawn_blocking(move || store::open_metered(&settings, meter)).await;
    let store: Arc<dyn Store> =
        opened.unwrap_or_else(|panicked| Err(failed(StoreError::Io(panicked.into()))))?;
    let kept = Kept::load(Arc::clone(&store), lost).await.map_err(failed)?;
    let tenants = config.tenants.iter();
    let parts = tenants.filter_map(|it| Some((Arc::clone(&it.name), it.store_bytes?)));
    let kept = kept
        .durable(on_disk)
        .remembering(config.store.replay_window)
        .shared_by(parts);
    Ok(Left {
        routes: Arc::new(kept),
        // Also without their listeners: a reload may bring one.
        amqp: match on_disk {
            true => Some(Termini::load(Arc::clone(&store)).await.map_err(failed)?),
            false => None,
        },
        mqtt: match on_disk {
            true => Some(Stored::load(store).await.map_err(failed)?),
            false => None,
        },
    })
}
