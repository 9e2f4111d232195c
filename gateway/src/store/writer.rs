//! The writer thread, which groups queued requests and commits each group with one sync.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tracing::{error, info, warn};
use weida_bridge::StoreError;
use weida_bridge::store::{Batch, StoreStats, Write};

use super::engine::{Engine, Transaction};
use super::{Settings, StoreMetrics, SyncMode};
use weida_bridge::metrics::MetricsScope;

/// Maximum number of operations in one commit.
const GROUP_OPERATIONS: usize = 1024;

/// The limits and metrics of the writer thread.
#[derive(Debug, Clone)]
pub(super) struct WriterConfig {
    pub(super) group_operations: usize,
    pub(super) group_max_delay: Duration,
    pub(super) max_bytes: u64,
    pub(super) min_free_disk: u64,
    pub(super) metrics: Arc<StoreMetrics>,
}

impl WriterConfig {
    pub(super) fn new(settings: &Settings, metrics: &MetricsScope) -> Self {
        Self {
            group_operations: match settings.sync {
                SyncMode::Each => 1,
                SyncMode::Group | SyncMode::Off => GROUP_OPERATIONS,
            },
            group_max_delay: settings.group_max_delay,
            max_bytes: settings.max_bytes,
            min_free_disk: settings.min_free_disk,
            metrics: StoreMetrics::new(metrics),
        }
    }
}

/// A queued request to the writer thread.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) batch: Batch,
    pub(super) reply: oneshot::Sender<Result<(), StoreError>>,
    pub(super) arrived: Instant,
    /// The request's share of the queue capacity, released on completion.
    pub(super) permit: OwnedSemaphorePermit,
}

/// Processes requests until all senders are dropped.
pub(super) fn run<E: Engine>(engine: &Arc<E>, config: &WriterConfig, queue: &Receiver<Request>) {
    let mut health = HealthLog::default();
    while let Ok(first) = queue.recv() {
        let group = collect_group(first, config, queue);
        let outcome = catch_unwind(AssertUnwindSafe(|| commit(&**engine, config, &group)));
        let results = outcome.unwrap_or_else(|_| {
            engine.invalidate();
            Err(StoreError::Io(std::io::Error::other(
                "the storage engine panicked",
            )))
        });
        health.record(&results);
        match &results {
            Ok(results) => {
                let refused = results.iter().filter_map(|result| result.as_ref().err());
                refused.for_each(|error| config.metrics.record_error(error));
            }
            Err(error) => config.metrics.record_error(error),
        }
        match results {
            Ok(results) => {
                for (request, result) in group.into_iter().zip(results) {
                    request.complete(result);
                }
            }
            Err(error) => {
                for request in group {
                    request.complete(Err(error.duplicate()));
                }
            }
        }
    }
}

impl Request {
    fn complete(self, result: Result<(), StoreError>) {
        drop(self.permit);
        let _: Result<(), _> = self.reply.send(result); // The caller may no longer be waiting.
    }
}

/// Collects the requests for one commit, up to the group limits. A single request is not delayed.
fn collect_group(first: Request, config: &WriterConfig, queue: &Receiver<Request>) -> Vec<Request> {
    let mut operations = first.batch.len().max(1);
    // The delay is measured from the request's arrival, so a request that already waited behind a
    // slow commit is not delayed further.
    let close_at = first.arrived + config.group_max_delay;
    let mut group = vec![first];
    while operations < config.group_operations {
        let next = match queue.try_recv() {
            Ok(next) => Ok(next),
            Err(_) if group.len() == 1 => break,
            Err(_) => queue.recv_timeout(close_at.saturating_duration_since(Instant::now())),
        };
        match next {
            Ok(next) => {
                operations += next.batch.len().max(1);
                group.push(next);
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    group
}

/// Commits a group. Returns one result per request, or one error for all of them.
fn commit<E: Engine>(
    engine: &E,
    config: &WriterConfig,
    group: &[Request],
) -> Result<Vec<Result<(), StoreError>>, StoreError> {
    let free = engine.free_bytes().map_err(StoreError::Io)?;
    let mut usage = SpaceTracker {
        config,
        free,
        stats: engine.stats()?,
    };
    let mut results = Vec::with_capacity(group.len());
    let start = Instant::now();
    let mut written = None;
    engine.write(&mut |rows| {
        results.clear();
        let mut changed = false;
        for request in group {
            let result = usage.write(rows, &request.batch)?;
            changed |= result.is_ok() && !request.batch.is_empty();
            results.push(result);
        }
        if changed {
            rows.set_stats(usage.stats)?;
            written = Some(Instant::now());
        }
        Ok(changed)
    })?;
    if let Some(written) = written {
        let metrics = &config.metrics;
        metrics.record_commit(written - start, written.elapsed(), group.len());
        metrics.record_usage(usage.stats, free);
    }
    Ok(results)
}

/// Tracks the store's size during a commit, and enforces its limits.
struct SpaceTracker<'a> {
    config: &'a WriterConfig,
    free: u64,
    stats: StoreStats,
}

impl SpaceTracker<'_> {
    /// Applies or rejects a whole batch. The outer error is an engine failure.
    fn write(
        &mut self,
        rows: &mut dyn Transaction,
        batch: &Batch,
    ) -> Result<Result<(), StoreError>, StoreError> {
        if let Err(error) = self.admit(rows, batch)? {
            return Ok(Err(error));
        }
        for write in batch.writes() {
            let (key, before, after) = match write {
                Write::Put(key, value) => (key, rows.put(key, value)?, Some(value.len() as u64)),
                Write::Delete(key) => (key, rows.delete(key)?, None),
            };
            let key = key.len() as u64;
            if let Some(before) = before {
                self.stats.entries -= 1;
                self.stats.bytes -= key + before;
            }
            if let Some(after) = after {
                self.stats.entries += 1;
                self.stats.bytes += key + after;
            }
        }
        Ok(Ok(()))
    }

    /// Checks the size limits. Near a limit, computes the batch's net change in size, because a
    /// full store still accepts batches that do not grow it.
    fn admit(
        &self,
        rows: &dyn Transaction,
        batch: &Batch,
    ) -> Result<Result<(), StoreError>, StoreError> {
        let upper_bound = self.stats.bytes.saturating_add(batch.bytes() as u64);
        let min_free = match batch.may_use_reserve() {
            true => self.config.min_free_disk / 2,
            false => self.config.min_free_disk,
        };
        let disk_is_low = self.free < min_free;
        let max_bytes = batch.size_limit(self.config.max_bytes);
        if upper_bound <= max_bytes && !disk_is_low {
            return Ok(Ok(()));
        }
        let mut last = BTreeMap::new();
        for write in batch.writes() {
            match write {
                Write::Put(key, value) => last.insert(key, Some(value.len())),
                Write::Delete(key) => last.insert(key, None),
            };
        }
        let mut bytes = self.stats.bytes;
        for (key, after) in last {
            let size = |value: usize| (key.len() + value) as u64;
            bytes += after.map_or(0, size);
            bytes -= rows.get(key)?.map_or(0, |before| size(before.len()));
        }
        Ok(
            if bytes <= self.stats.bytes.saturating_add(batch.allowed_growth()) {
                Ok(())
            } else if bytes > max_bytes {
                Err(StoreError::Full {
                    needed: bytes,
                    bound: max_bytes,
                    unit: "bytes",
                })
            } else if disk_is_low {
                Err(StoreError::DiskFull {
                    free_bytes: self.free,
                    min_free_bytes: min_free,
                })
            } else {
                Ok(())
            },
        )
    }
}

/// Logs changes of the store's health, instead of every failed write.
#[derive(Debug, Default)]
struct HealthLog {
    failing: bool,
    full_logged_at: Option<Instant>,
}

/// Minimum time between two "store is full" warnings. A full store alternates between accepting and
/// rejecting writes.
const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl HealthLog {
    fn record(&mut self, results: &Result<Vec<Result<(), StoreError>>, StoreError>) {
        let results = match results {
            Ok(results) => results,
            Err(failure) => {
                if !self.failing {
                    let source = std::error::Error::source(failure).map(ToString::to_string);
                    error!(code = "STO001", err = %failure, source, "failed to write to the store");
                }
                self.failing = true;
                return;
            }
        };
        if self.failing {
            self.failing = false;
            info!(code = "STO002", "store writes recovered");
        }
        let now = Instant::now();
        let is_recent = |logged_at: Instant| now.duration_since(logged_at) < FULL_WARNING_INTERVAL;
        if let Some(error) = results.iter().find_map(|result| result.as_ref().err())
            && !self.full_logged_at.is_some_and(is_recent)
        {
            self.full_logged_at = Some(now);
            warn!(code = "STO003", reason = %error, "store is full, rejecting new data");
        }
    }
}
