//! Assigns the stored sessions to the components that own them: the listeners, and each broker.
//!
//! At startup, the store is read once for all components. A component that a reload rebuilds reads
//! it again, after the old instance has written its last changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_engine::adapter::ComponentError;
use weida_engine::{ComponentContext, StoreError};

use super::batch::BodyRefCounts;
use super::brokers::StoredBroker;
use super::load::{LoadedState, LoadedStore, broker_of};
use super::undecodable::UndecodableSessions;
use super::writer::StoreWriter;

/// How long a component waits for its predecessor to shut down.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all MQTT components of a process share.
#[derive(Debug, Default)]
struct LeaseRegistry {
    /// The state from the first read that no component has claimed yet.
    initial: OnceCell<Mutex<LoadedStore>>,
    /// A single-permit semaphore that guards the rows of each broker, and one under `None` for the
    /// rows of the listeners.
    owners: Mutex<HashMap<Option<Arc<str>>, Arc<Semaphore>>>,
    has_started: AtomicBool,
}

/// The exclusive right to write the rows of the listeners, or of one broker.
#[derive(Debug)]
pub(crate) struct StoreLease {
    registry: Arc<LeaseRegistry>,
    _permit: OwnedSemaphorePermit,
}

impl StoreLease {
    /// Runs `writer` until `stop`, and then releases the rows.
    pub(crate) async fn write(
        self,
        writer: &Arc<StoreWriter>,
        bodies: BodyRefCounts,
        stop: CancellationToken,
    ) -> Result<(), StoreError> {
        // All components are built before the first one runs, so sessions that are still unclaimed
        // have no configured broker.
        if !self.registry.has_started.swap(true, Ordering::Relaxed) {
            let initial = self.registry.initial.get();
            let sessions = initial.map_or(0, |initial| initial.lock().loaded.brokers.len());
            if sessions > 0 {
                warn!(
                    code = "MQT006",
                    sessions,
                    "the store contains sessions for brokers that are no longer configured"
                );
            }
        }
        writer.run(bodies, stop).await
    }
}

/// Returns the sessions and retained messages of the listeners, or `None` without a store.
pub(crate) async fn lease_listeners(
    cx: &ComponentContext,
) -> Result<Option<(LoadedStore, StoreLease)>, ComponentError> {
    lease(cx, None, |stored| {
        let brokers = std::mem::take(&mut stored.loaded.brokers);
        let rest = LoadedState {
            brokers,
            ..LoadedState::default()
        };
        LoadedStore {
            writer: Arc::new(stored.writer.for_listeners(&cx.metrics)),
            bodies: std::mem::take(&mut stored.bodies),
            loaded: std::mem::replace(&mut stored.loaded, rest),
        }
    })
    .await
}

/// Returns the sessions with one broker, or `None` without a store.
pub(crate) async fn lease_broker(
    cx: &ComponentContext,
    broker: &Arc<str>,
) -> Result<Option<(StoredBroker, StoreLease)>, ComponentError> {
    lease(cx, Some(Arc::clone(broker)), |stored| {
        let all = &mut stored.loaded.brokers;
        let broker_sessions = all.extract_if(.., |session| broker_of(&session.row) == Some(broker));
        StoredBroker {
            sessions: broker_sessions.collect(),
            writer: Arc::new(stored.writer.for_broker()),
        }
    })
    .await
}

async fn lease<T>(
    cx: &ComponentContext,
    owner: Option<Arc<str>>,
    take: impl FnOnce(&mut LoadedStore) -> T,
) -> Result<Option<(T, StoreLease)>, ComponentError> {
    let Some(store) = &cx.process.store else {
        return Ok(None);
    };
    let unreadable = |error| {
        let cause = ComponentError::from(error).message;
        ComponentError::new(format!(
            "cannot read the MQTT sessions from the store: {cause}"
        ))
        .of_store()
    };
    let registry = cx.shared::<LeaseRegistry>();
    let load = async || {
        Box::pin(LoadedStore::load(
            Arc::clone(store),
            cx.process.clock.clone(),
        ))
        .await
        .map(Mutex::new)
    };
    let initial = registry
        .initial
        .get_or_try_init(load)
        .await
        .map_err(unreadable)?;
    cx.shared::<UndecodableSessions>()
        .set(&initial.lock().loaded.undecodable);
    let (is_first, semaphore) = {
        let mut owners = registry.owners.lock();
        let is_first = !owners.contains_key(&owner);
        let semaphore = owners
            .entry(owner)
            .or_insert_with(|| Arc::new(Semaphore::new(1)));
        (is_first, Arc::clone(semaphore))
    };
    let Ok(Ok(permit)) = timeout(PREDECESSOR_TIMEOUT, semaphore.acquire_owned()).await else {
        let message = "the MQTT component that an earlier reload removed is still shutting down";
        return Err(ComponentError::new(message).with_help("wait a few seconds, and reload again"));
    };
    let taken = if is_first {
        take(&mut initial.lock())
    } else {
        take(
            &mut Box::pin(LoadedStore::reread(
                Arc::clone(store),
                cx.process.clock.clone(),
            ))
            .await
            .map_err(unreadable)?,
        )
    };
    Ok(Some((
        taken,
        StoreLease {
            registry,
            _permit: permit,
        },
    )))
}
