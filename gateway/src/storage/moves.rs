//! The record of each `spool move` in progress, by which a restart continues it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weida_engine::store::{Batch, RowEncoding, SingleRow, Table};
use weida_engine::{Store, StoreError};

/// The key of the row, whose value is [`Targets`].
const KEY: Bytes = Table::Gateway.fixed(b"!moves");
const ENCODING: RowEncoding = RowEncoding::Record(2);

/// The target of each move, by the ID that has the messages.
type Targets = BTreeMap<String, MoveTarget>;

/// The place to which messages are moved.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MoveTarget {
    /// The ID of the route that takes the messages.
    pub(crate) route: String,
    /// The path of the queue to which the route passes them unchanged.
    pub(crate) queue: Option<String>,
}

/// The moves that have started and not finished.
#[derive(Debug)]
pub(crate) struct PendingMoves {
    store: Arc<dyn Store>,
    targets: Mutex<Targets>,
    row: SingleRow,
}

impl PendingMoves {
    /// Reads the record. A damaged one is ignored, which leaves the rest of each move orphaned.
    pub(super) async fn load(store: Arc<dyn Store>) -> Result<Self, StoreError> {
        let batch = Batch::new().without_size_limit();
        let row = SingleRow::new("spool moves", KEY, ENCODING).with_batch(batch);
        Ok(Self {
            targets: Mutex::new(row.load_or_default(&*store).await?),
            row,
            store,
        })
    }

    pub(crate) fn all(&self) -> Targets {
        self.targets.lock().clone()
    }

    pub(crate) fn start(&self, from: &str, to: MoveTarget) {
        self.targets.lock().insert(from.to_owned(), to);
    }

    pub(crate) fn finish(&self, from: &str) {
        self.targets.lock().remove(from);
    }

    /// Returns whether messages are being moved from or to the route `id`.
    pub(crate) fn involves(&self, id: &str) -> bool {
        let targets = self.targets.lock();
        targets
            .iter()
            .any(|(from, to)| from == id || to.route == id)
    }

    /// Returns the ID of the route to which the messages of `from` are being moved.
    pub(crate) fn target(&self, from: &str) -> Option<String> {
        self.targets.lock().get(from).map(|to| to.route.clone())
    }

    /// Writes the record if it has changed.
    ///
    /// # Errors
    /// Fails if the store rejects the write. The next call tries again.
    pub(crate) async fn save(&self) -> Result<(), StoreError> {
        self.row.save(&*self.store, || self.targets.lock()).await
    }
}
