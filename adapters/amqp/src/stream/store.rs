//! Keeps stream positions in the store.
//!
//! ```text
//! O hash("name", broker, route, queue)              position
//! O hash("ends", broker URL, destination, queue)    position
//! ```
//!
//! Both rows hold the same value. The first has the route's stable name, and survives renaming the
//! route or editing its destination or the broker's URL. The second survives renaming the broker.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::warn;
use weida_bridge::store::{Batch, MemoryStore, key_hash, record};
use weida_bridge::{ComponentContext, RouteId, Store, StoreError};

use super::{Position, StreamPosition};
use crate::arguments::StreamOffset;

const TABLE: u8 = b'O';
const VERSION: u8 = 1;
/// The pause between two writes. After a crash, the messages of this interval are read again.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
struct PositionRow {
    position: Position,
    /// The route's `stream_offset` when the row was written. See `explicit_offset`.
    configured: Option<u64>,
}

/// Keeps positions across reloads if the gateway has no durable store.
struct VolatileStore(Arc<dyn Store>);

impl Default for VolatileStore {
    fn default() -> Self {
        Self(Arc::new(MemoryStore::new(1 << 16, 16 << 20)))
    }
}

/// A value that is stored under two keys, so that it is found when one of them has changed.
/// Without a durable store, it lasts as long as the process.
#[derive(Debug)]
pub(crate) struct RowPair {
    store: Arc<dyn Store>,
    keys: [Bytes; 2],
}

impl RowPair {
    pub(crate) fn new(cx: &ComponentContext, first: &[&str], second: &[&str]) -> Self {
        let key = |fields: &[&str]| {
            let hash = key_hash(&Vec::from_iter(fields.iter().map(|field| field.as_bytes())));
            Bytes::from([&[TABLE][..], &hash].concat())
        };
        let durable = cx.process.store.clone();
        Self {
            store: durable.unwrap_or_else(|| Arc::clone(&cx.shared::<VolatileStore>().0)),
            keys: [key(first), key(second)],
        }
    }

    pub(crate) async fn load<T: DeserializeOwned>(&self) -> Result<Option<T>, StoreError> {
        for key in &self.keys {
            if let Some(value) = self.store.get(key.clone()).await? {
                return record::decode(key, VERSION, &value).map(Some);
            }
        }
        Ok(None)
    }

    pub(crate) async fn save<T: Serialize + Sync>(
        &self,
        row: Option<&T>,
    ) -> Result<(), StoreError> {
        let batch = self.keys.iter().fold(Batch::new(), |batch, key| match row {
            Some(row) => batch.put(key.clone(), record::encode(key, VERSION, row)),
            None => batch.delete(key.clone()),
        });
        self.store.batch(batch).await?.await
    }
}

/// The stored position of one source.
#[derive(Debug)]
pub(crate) struct PositionStore(RowPair);

impl PositionStore {
    pub(crate) fn new<O>(
        cx: &ComponentContext,
        broker: &crate::Broker<O>,
        (route, destination): (&RouteId, &str),
        queue: &str,
    ) -> Self {
        let route = cx.routes.stable_name(route);
        let by_name = ["name", &broker.name, route.as_str(), queue];
        Self(RowPair::new(
            cx,
            &by_name,
            &["ends", &broker.identity(), destination, queue],
        ))
    }

    /// Loads the stored position into `stream`. Returns a writer for its changes.
    pub(crate) async fn restore(self, stream: &mut StreamPosition) -> PositionWriter {
        let configured = explicit_offset(stream.configured);
        let mut changes = stream.changes.subscribe();
        match self.0.load::<PositionRow>().await {
            // The operator rewinds a route by changing `stream_offset`.
            Ok(Some(row)) if configured.is_some() && configured != row.configured => {}
            Ok(row) => stream.set(row.map(|row| row.position)),
            Err(error) => {
                let route = &stream.route;
                warn!(%route, %error, "cannot read the stream position; starting over");
                stream.set(Some(Position::First));
            }
        }
        // The route may have a new name or destination, whose row does not exist yet.
        if stream.is_known() {
            changes.mark_changed();
        }
        PositionWriter {
            store: self.0,
            route: stream.route.clone(),
            configured,
            changes,
        }
    }
}

/// Returns the offset that `stream_offset` names, unless it is relative to the end.
const fn explicit_offset(configured: Option<StreamOffset>) -> Option<u64> {
    match configured {
        Some(StreamOffset::First) => Some(0),
        Some(StreamOffset::At(offset)) => Some(offset),
        Some(StreamOffset::Last | StreamOffset::Next) | None => None,
    }
}

/// Writes the changes of one position to the store.
#[derive(Debug)]
pub(crate) struct PositionWriter {
    store: RowPair,
    route: RouteId,
    configured: Option<u64>,
    changes: watch::Receiver<Option<Position>>,
}

impl PositionWriter {
    /// Runs until the [`StreamPosition`] is dropped and its last value is written.
    pub(crate) async fn run(mut self) {
        let (configured, mut has_failed) = (self.configured, false);
        while self.changes.changed().await.is_ok() {
            let position = *self.changes.borrow_and_update();
            let row = position.map(|position| PositionRow {
                position,
                configured,
            });
            let result = self.store.save(row.as_ref()).await;
            if let (Err(error), false) = (&result, has_failed) {
                warn!(route = %self.route, %error, "cannot save the stream position");
            }
            has_failed = result.is_err();
            if self.changes.has_changed().is_err() {
                continue;
            }
            if has_failed {
                self.changes.mark_changed();
            }
            tokio::time::sleep(if has_failed {
                RETRY_INTERVAL
            } else {
                SAVE_INTERVAL
            })
            .await;
        }
    }
}
