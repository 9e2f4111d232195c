//! Keeps stream positions in the store.
//!
//! ```text
//! O H(route ID) H(queue)    position
//! ```
//!
//! An offset means nothing in a stream of the same name at another broker, so the row also records
//! the broker's addresses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::warn;
use weida_engine::adapter::source_state::{SourceState, StateRecorder, row_key};
use weida_engine::store::{Batch, MemoryStore, record};
use weida_engine::{ComponentContext, Route, RouteId, Store, StoreError};

use super::{Position, StreamPosition};
use crate::arguments::StreamOffset;

const VERSION: u8 = 1;
/// The pause between two writes. After a crash, the messages of this interval are read again.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
struct PositionRow {
    position: Position,
    /// The addresses of the broker, each with its virtual host.
    addresses: Vec<String>,
    /// The route's `start` when the row was written. See `explicit_offset`.
    configured: Option<u64>,
}

/// Keeps positions across reloads if the gateway has no durable store.
struct VolatileStore(Arc<dyn Store>);

impl Default for VolatileStore {
    fn default() -> Self {
        Self(Arc::new(MemoryStore::new(1 << 16, 16 << 20)))
    }
}

/// The stored position of one source. Without a durable store, it lasts as long as the process.
#[derive(Debug)]
pub(crate) struct PositionStore {
    store: Arc<dyn Store>,
    key: Bytes,
    addresses: Vec<String>,
    recorder: StateRecorder,
    state: SourceState,
}

impl PositionStore {
    pub(crate) fn new<O>(
        cx: &ComponentContext,
        broker: &crate::Broker<O>,
        route: &Route,
        queue: &str,
    ) -> Self {
        let durable = cx.process.store.clone();
        let urls = broker.urls.iter();
        Self {
            store: durable.unwrap_or_else(|| Arc::clone(&cx.shared::<VolatileStore>().0)),
            key: row_key(&route.id, &["stream", queue]).into(),
            addresses: urls.map(|url| format!("{url} {}", url.path)).collect(),
            recorder: StateRecorder::new(cx, route, &broker.name, &broker.urls),
            state: SourceState::Stored(format!("a position in stream {queue:?}")),
        }
    }

    pub(crate) const fn recorder(&self) -> &StateRecorder {
        &self.recorder
    }

    async fn load(&self, route: &RouteId) -> Result<Option<PositionRow>, StoreError> {
        let Some(value) = self.store.get(self.key.clone()).await? else {
            return Ok(None);
        };
        self.store
            .decode(route.as_str(), &self.key, VERSION, &value)
            .map(Some)
    }

    async fn save(&self, row: Option<&PositionRow>) -> Result<(), StoreError> {
        let key = self.key.clone();
        let batch = match row {
            Some(row) => {
                self.recorder.record(self.state.clone());
                Batch::new().put(key, record::encode(&self.key, VERSION, row))
            }
            None => Batch::new().delete(key),
        };
        self.store.batch(batch.with_deferred_sync()).await?.await
    }

    /// Returns whether `row` was written for this broker, which may have gained or lost nodes.
    fn is_same_broker(&self, row: &PositionRow) -> bool {
        row.addresses
            .iter()
            .any(|address| self.addresses.contains(address))
    }

    /// Loads the stored position into `stream`. Returns a writer for its changes, or `None` if the
    /// position is undecodable. The route must then not consume, so that the row stays as it is.
    pub(crate) async fn restore(self, stream: &mut StreamPosition) -> Option<PositionWriter> {
        let configured = explicit_offset(stream.configured);
        let mut changes = stream.changes.subscribe();
        let loaded = self.load(&stream.route).await;
        match loaded {
            // The operator rewinds a route by changing `start`.
            Ok(Some(row)) if configured.is_some() && configured != row.configured => {}
            // The broker may only have moved, and then starting at the end would skip the backlog.
            Ok(Some(row)) if !self.is_same_broker(&row) => {
                let route = &stream.route;
                warn!(%route, "the stream position is that of another broker URL; starting over");
                stream.set(Some(Position::First));
            }
            Ok(row) => stream.set(row.map(|row| row.position)),
            Err(StoreError::Undecodable { .. }) => return None,
            Err(error) => {
                let route = &stream.route;
                warn!(%route, %error, "cannot read the stream position; starting over");
                stream.set(Some(Position::First));
            }
        }
        // The broker may have addresses that the row lacks.
        if stream.is_known() {
            changes.mark_changed();
        }
        Some(PositionWriter {
            store: self,
            route: stream.route.clone(),
            configured,
            changes,
        })
    }
}

/// Returns the offset that `start` names, unless it is relative to the end.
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
    store: PositionStore,
    route: RouteId,
    configured: Option<u64>,
    changes: watch::Receiver<Option<Position>>,
}

impl PositionWriter {
    /// Runs until the [`StreamPosition`] is dropped and its last value is written.
    pub(crate) async fn run(mut self) {
        let configured = self.configured;
        let mut has_failed = false;
        while self.changes.changed().await.is_ok() {
            let position = *self.changes.borrow_and_update();
            let row = position.map(|position| PositionRow {
                position,
                addresses: self.store.addresses.clone(),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::{EventOffset, StreamMessage};

    #[tokio::test]
    async fn undecodable_position_gets_no_writer_but_a_damaged_one_does() {
        use weida_engine::message::names::WEIDA;
        use weida_engine::{MemoryRouteTable, Template};

        let cx = MemoryRouteTable::new().context();
        let url = crate::URLS.parse("amqp://localhost").unwrap();
        let broker = crate::Broker::<()>::new("rabbit", url);
        let route = Route::new("r".into(), Template::identity(&WEIDA));
        for is_intact in [true, false] {
            let positions = PositionStore::new(&cx, &broker, &route, "log");
            let key = positions.key.clone();
            let row = if is_intact {
                record::encode(&key, VERSION, "another type")
            } else {
                Bytes::new()
            };
            positions.store.put(key, row).await.unwrap().await.unwrap();
            let mut stream = StreamPosition::new(route.name.clone(), None);
            assert_eq!(positions.restore(&mut stream).await.is_none(), is_intact);
        }
    }

    #[test]
    fn positions_of_version_0_2_0_are_read() {
        let message = |event| StreamMessage {
            offset: 9,
            fingerprint: [7; 16],
            event,
        };
        let fields = [&b"\x66offset\x09\x6bfingerprint\x90"[..], &[7; 16]].concat();
        let with_fields = |start: &[u8], end: &[u8]| [start, &fields, end].concat();
        for (encoded, position) in [
            (b"\x65First".to_vec(), Position::First),
            (b"\xa1\x65Since\x05".to_vec(), Position::Since(5)),
            (
                with_fields(b"\xa1\x62At\xa2", b""),
                Position::At(message(None)),
            ),
            (
                with_fields(b"\xa1\x65After\xa3", b"\x65event\xa1\x66Number\x03"),
                Position::After(message(Some(EventOffset::Number(3)))),
            ),
            (
                with_fields(b"\xa1\x65After\xa3", b"\x65event\x66Opaque"),
                Position::After(message(Some(EventOffset::Opaque))),
            ),
        ] {
            let rest = b"\x69addresses\x81\x61a\x6aconfigured\x02";
            let value = [&b"\x01\xa3\x68position"[..], &encoded, rest].concat();
            let value = record::seal(b"key", value);
            let row: PositionRow = record::decode(b"key", VERSION, &value).unwrap();
            assert_eq!(row.position, position);
            assert_eq!(row.addresses, ["a"]);
            assert_eq!(row.configured, Some(2));
        }
    }
}
