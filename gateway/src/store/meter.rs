//! What the store counts of itself, for `/metrics`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use weida_bridge::StoreError;
use weida_bridge::metrics::{self as names, Histogram, Metric, Sizes};
use weida_bridge::store::{Batch, StoreStats, Write};

use crate::state::{AdapterSample, Value};

/// Values of the label `kind`.
const KINDS: [&str; 3] = ["full", "io", "corrupt"];
/// Where `corrupt` stands among them.
const CORRUPT: usize = 2;
/// The table of rows that could not be read, whoever had written them. [reconciled 5]
const ASIDE: &[u8] = b"X";

/// Numbers of one store; all of them are 0 where nothing is kept.
#[derive(Debug, Default)]
pub struct Meter {
    writes: Histogram,
    syncs: Histogram,
    groups: Sizes,
    entries: AtomicU64,
    bytes: AtomicU64,
    free_bytes: AtomicU64,
    errors: [AtomicU64; KINDS.len()],
}

impl Meter {
    /// One commit: how long its writes took, how long it took to make them safe, and how many requests waited for that.
    pub(super) fn committed(&self, writing: Duration, syncing: Duration, served: usize) {
        self.writes.record(writing);
        self.syncs.record(syncing);
        self.groups.record(served as u64);
    }

    pub(super) fn holds(&self, held: StoreStats, free_bytes: u64) {
        self.entries.store(held.entries, Ordering::Relaxed);
        self.bytes.store(held.bytes, Ordering::Relaxed);
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
    }

    pub(super) fn failed(&self, error: &StoreError) {
        let kind = KINDS.iter().position(|kind| *kind == error.kind());
        if let Some(count) = kind.and_then(|at| self.errors.get(at)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The file, or a row of it, could not be read.
    pub(super) fn damaged(&self) {
        self.errors[CORRUPT].fetch_add(1, Ordering::Relaxed);
    }

    /// Only the owner of a row can tell that it is damaged; the store learns it when the row is put aside.
    pub(super) fn asked(&self, batch: &Batch) {
        for write in batch.writes() {
            if matches!(write, Write::Put(key, _) if key.starts_with(ASIDE)) {
                self.damaged();
            }
        }
    }

    /// How often damage was met since the start.
    pub(crate) fn damages(&self) -> u64 {
        self.errors[CORRUPT].load(Ordering::Relaxed)
    }

    /// Every series now.
    #[must_use]
    pub fn samples(&self) -> Vec<AdapterSample> {
        let sample = |metric: Metric, value| AdapterSample {
            name: metric.name.into(),
            labels: Vec::new(),
            value,
        };
        let errors = KINDS.iter().zip(&self.errors).map(|(kind, count)| {
            let value = Value::Counter(count.load(Ordering::Relaxed));
            AdapterSample {
                labels: vec![("kind", (*kind).into())],
                ..sample(names::STORE_ERRORS, value)
            }
        });
        let mut samples = vec![
            sample(names::STORE_WRITE, Value::from(&self.writes)),
            sample(names::STORE_SYNC, Value::from(&self.syncs)),
            sample(names::STORE_BATCH_MESSAGES, Value::from(&self.groups)),
            sample(names::STORE_BYTES, gauge(&self.bytes)),
            sample(names::STORE_MESSAGES, gauge(&self.entries)),
            sample(names::STORE_FREE_DISK_BYTES, gauge(&self.free_bytes)),
        ];
        samples.extend(errors);
        samples
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are read by people and alerts"
)]
fn gauge(value: &AtomicU64) -> Value {
    Value::Gauge(value.load(Ordering::Relaxed) as f64)
}
