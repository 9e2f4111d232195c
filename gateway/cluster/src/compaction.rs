//! Keeps the log's size in proportion to the store's.
//!
//! The owner appends all rows again, as ordinary changes between those of its clients. The log from
//! the start of that pass is then enough to rebuild the store, and the rest is purged.

use tokio::time::Instant;
use weida_engine::store::{Batch, KeyRange};
use weida_engine::{Store, StoreError};

use crate::record::MAX_PAYLOAD_BYTES;

/// The most rows that are read at once.
const MAX_ROWS: usize = 256;

/// The progress of a compaction.
///
/// ```text
/// Idle --log too large--> Copying --all rows appended--> Waiting --a pause, then purge--> Idle
/// ```
#[derive(Debug)]
pub(crate) enum Compaction {
    Idle,
    Copying(Pass),
    /// The standbys get until this time to read the records before the new base.
    Waiting(Instant),
}

/// One pass over all rows.
#[derive(Debug)]
pub(crate) struct Pass {
    /// The position of the log when the pass began.
    pub(crate) base: u64,
    /// The size of the log when the pass began.
    pub(crate) bytes_before: u64,
    rest: KeyRange,
    rows: usize,
}

impl Compaction {
    pub(crate) const fn is_copying(&self) -> bool {
        matches!(self, Self::Copying(_))
    }
}

impl Pass {
    pub(crate) const fn new(base: u64, bytes_before: u64) -> Self {
        Self {
            base,
            bytes_before,
            rest: KeyRange::all(),
            rows: 1,
        }
    }

    /// Returns the next rows, about one record's worth. The batch is empty at the end.
    pub(crate) async fn next(&mut self, store: &dyn Store) -> Result<Batch, StoreError> {
        let rows = store.scan(self.rest.clone(), self.rows).await?;
        if let Some((last, _)) = rows.last() {
            self.rest = self.rest.after(last);
        }
        let batch = (rows.into_iter()).fold(Batch::new(), |batch, row| batch.put(row.0, row.1));
        self.rows = if batch.bytes() < MAX_PAYLOAD_BYTES / 2 {
            MAX_ROWS.min(self.rows * 2)
        } else {
            self.rows.div_ceil(2)
        };
        Ok(batch)
    }
}
