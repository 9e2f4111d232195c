//! The store's metrics.

use std::sync::Arc;
use std::time::Duration;

use weida_engine::StoreError;
use weida_engine::metrics::{self, Counter, Gauge, Histogram, MetricsScope};
use weida_engine::store::{Batch, Table, Write};
use weida_store::Usage;

/// The values of the label `kind`.
const ERROR_KINDS: [&str; 4] = ["full", "io", "corrupt", "missing"];

/// The metrics of one store. They stay 0 with the `memory` engine.
#[derive(Debug)]
pub struct StoreMetrics {
    write_time: Histogram,
    sync_time: Histogram,
    batch_size: Histogram,
    rows: Gauge,
    bytes: Gauge,
    free_bytes: Gauge,
    errors: [Counter; ERROR_KINDS.len()],
}

impl StoreMetrics {
    /// Creates the `store_*` series in `scope`.
    #[must_use]
    pub fn new(scope: &MetricsScope) -> Arc<Self> {
        let errors = |kind| {
            scope
                .with_label("kind", kind)
                .counter(&metrics::STORE_ERRORS)
        };
        Arc::new(Self {
            write_time: scope.histogram(&metrics::STORE_WRITE),
            sync_time: scope.histogram(&metrics::STORE_SYNC),
            batch_size: scope.size_histogram(&metrics::STORE_BATCH_MESSAGES),
            rows: scope.gauge(&metrics::STORE_MESSAGES),
            bytes: scope.gauge(&metrics::STORE_BYTES),
            free_bytes: scope.gauge(&metrics::STORE_FREE_DISK_BYTES),
            errors: ERROR_KINDS.map(errors),
        })
    }

    /// Records a commit that served `requests` requests.
    #[expect(clippy::cast_precision_loss, reason = "a batch is small")]
    pub(super) fn record_commit(&self, write: Duration, sync: Duration, requests: usize) {
        self.write_time.observe(write.as_secs_f64());
        self.sync_time.observe(sync.as_secs_f64());
        self.batch_size.observe(requests as f64);
    }

    pub(super) fn record_usage(&self, usage: Usage, free_bytes: u64) {
        let signed = |value| i64::try_from(value).unwrap_or(i64::MAX);
        self.rows.set(signed(usage.rows));
        self.bytes.set(signed(usage.bytes));
        self.free_bytes.set(signed(free_bytes));
    }

    /// Returns the stored bytes and the free bytes of the disk, as last recorded.
    pub(super) fn usage(&self) -> (u64, u64) {
        let bytes = self.bytes.get();
        let free_bytes = self.free_bytes.get();
        (bytes.unsigned_abs(), free_bytes.unsigned_abs())
    }

    pub(super) fn record_error(&self, error: &StoreError) {
        self.errors(error.kind()).map(Counter::inc);
    }

    /// Records that records could not be read.
    pub(super) fn record_damage(&self, records: u64) {
        self.errors("corrupt").map(|errors| errors.inc_by(records));
    }

    /// Records that files of the store were deleted, moved or replaced.
    pub(super) fn record_missing(&self) {
        self.errors("missing").map(Counter::inc);
    }

    /// Counts the rows that `batch` quarantines because they are damaged. A row without a
    /// value has already been counted as damaged.
    pub(super) fn record_quarantined(&self, batch: &Batch) {
        for write in batch.writes() {
            if let Write::Put(key, value) = write
                && Table::of(key) == Some(Table::Quarantine)
                && !value.is_empty()
            {
                self.record_damage(1);
            }
        }
    }

    pub(super) fn errors(&self, kind: &str) -> Option<&Counter> {
        let index = ERROR_KINDS.iter().position(|known| *known == kind)?;
        Some(&self.errors[index])
    }
}
