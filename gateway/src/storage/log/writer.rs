//! The writer thread. It commits each group of queued requests with one sync, and maintains the log
//! between commits.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tracing::{error, info, warn};
use weida_engine::StoreError;
use weida_engine::metrics::MetricsScope;
use weida_engine::store::{Batch, Claims, StoreSpace, Write, shares};
use weida_store::Writer;

use super::{Settings, StoreMetrics, SyncMode, free_bytes};
use crate::allocator::release_free_memory;
use crate::storage::shares::{Growth, excess, open_room, party_of, row_sizes};

/// Maximum number of operations in one commit.
const GROUP_OPERATIONS: usize = 1024;
/// Maximum time for which a batch with a deferred sync stays unsynced.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of syncs with `sync = "off"`.
const LAZY_SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between two searches for space that can be returned.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the disk counts as short of space after it has rejected a write.
const SHORTAGE_DURATION: Duration = Duration::from_secs(10);
/// Minimum time between two "store is full" warnings. A full store alternates between accepting and
/// rejecting writes.
const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long deleted files stay deleted, so that a command such as `rm -r` can finish first.
const RESTORE_DELAY: Duration = Duration::from_millis(500);

/// The limits and metrics of the writer thread.
#[derive(Debug, Clone)]
pub(super) struct WriterConfig {
    /// A path on the store's disk.
    pub(super) path: PathBuf,
    pub(super) group_operations: usize,
    pub(super) group_max_delay: Duration,
    /// A reload can change it.
    pub(super) max_bytes: Arc<AtomicU64>,
    pub(super) min_free_disk: u64,
    pub(super) is_copy: bool,
    /// Whether no batch waits for a sync.
    pub(super) is_lazy: bool,
    /// The I/O error because of which writes are failing.
    pub(super) write_error: Arc<Mutex<Option<String>>>,
    /// See [`Store::space_error`](weida_engine::Store::space_error).
    pub(super) space_error: Arc<Mutex<Option<String>>>,
    pub(super) claims: Arc<Claims>,
    pub(super) metrics: Arc<StoreMetrics>,
}

impl WriterConfig {
    pub(super) fn new(settings: &Settings, metrics: &MetricsScope) -> Self {
        Self {
            path: settings.path.clone(),
            is_copy: settings.is_copy,
            is_lazy: settings.sync == SyncMode::Off && !settings.is_copy,
            write_error: Arc::default(),
            space_error: Arc::default(),
            claims: Arc::default(),
            group_operations: match settings.sync {
                SyncMode::Each => 1,
                SyncMode::Group | SyncMode::Off => GROUP_OPERATIONS,
            },
            group_max_delay: settings.group_max_delay,
            max_bytes: Arc::new(settings.max_bytes.into()),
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

impl Request {
    fn complete(self, result: Result<(), StoreError>) {
        drop(self.permit);
        let _: Result<(), _> = self.reply.send(result); // The caller may no longer be waiting.
    }
}

#[derive(Debug)]
pub(super) struct WriterThread {
    log: Writer,
    config: WriterConfig,
    free_bytes: u64,
    /// The size limit, as last read from `config`.
    max_bytes: u64,
    /// Where the reserve starts while the store is above a lowered limit, because draining needs
    /// the reserve. It is the smallest size of the store since the limit changed.
    reserve_base: u64,
    /// When the disk last had no space for a write. A quota does not show in `free_bytes`.
    disk_full_at: Option<Instant>,
    full_logged_at: Option<Instant>,
    /// When the next tick syncs, if the store [is lazy](WriterConfig::is_lazy).
    lazy_sync_at: Instant,
    /// Whether files were deleted, moved or replaced, and are not back yet.
    lacks_files: bool,
    is_stopped: bool,
}

impl WriterThread {
    pub(super) fn new(mut log: Writer, config: WriterConfig) -> Self {
        log.count_groups(party_of);
        let mut this = Self {
            log,
            config,
            free_bytes: u64::MAX,
            max_bytes: 0,
            reserve_base: 0,
            disk_full_at: None,
            full_logged_at: None,
            lazy_sync_at: Instant::now(),
            lacks_files: false,
            is_stopped: false,
        };
        this.measure();
        this
    }

    /// Processes requests until all senders are dropped.
    pub(super) fn run(mut self, queue: &Receiver<Request>) {
        let mut tick_at = Instant::now() + TICK_INTERVAL;
        let mut maintain_at = tick_at;
        let mut committed_at = None;
        loop {
            let wake_at = tick_at.min(maintain_at);
            match queue.recv_timeout(wake_at.saturating_duration_since(Instant::now())) {
                Ok(first) => {
                    let group = collect_group(first, &self.config, queue);
                    self.commit(group);
                    let now = Instant::now();
                    committed_at = Some(now);
                    maintain_at = maintain_at.min(now + MAINTENANCE_INTERVAL);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let now = Instant::now();
            if now >= tick_at {
                tick_at = now + TICK_INTERVAL;
                if self.check_files(true).is_ok() {
                    self.tick(now);
                }
                // Once after each burst of writes.
                if committed_at
                    .take_if(|at| now >= *at + TICK_INTERVAL)
                    .is_some()
                {
                    release_free_memory();
                }
            }
            if now >= maintain_at {
                let has_more = self.check_files(false).is_ok() && self.maintain();
                maintain_at = if has_more { now } else { tick_at };
            }
        }
        // The folder may now belong to another store.
        if self.log.deleted_files(false) != Ok(Vec::new()) {
            return;
        }
        if let Err(error) = self.log.close()
            && !self.is_stopped
        {
            error!(code = "STO001", err = %error, "failed to write to the store");
        }
    }

    fn tick(&mut self, now: Instant) {
        if self.config.is_lazy && now < self.lazy_sync_at {
            return self.log.tick_without_sync();
        }
        // The tick after that time is up to an interval later.
        self.lazy_sync_at = now + LAZY_SYNC_INTERVAL.saturating_sub(TICK_INTERVAL);
        let ticked = self.log.tick();
        drop(self.observe(ticked));
    }

    /// Checks that a write would go to the store's folder, and restores deleted files.
    fn check_files(&mut self, includes_closed: bool) -> Result<(), StoreError> {
        let deleted = self.log.deleted_files(includes_closed || self.lacks_files);
        if deleted.as_ref().is_ok_and(Vec::is_empty) {
            self.lacks_files = false;
            return Ok(());
        }
        if !std::mem::replace(&mut self.lacks_files, true) {
            self.config.metrics.record_missing();
            let path = self.config.path.display();
            if let Ok(files) = &deleted {
                error!(
                    code = "STO009", %path, file = files[0],
                    "store files were deleted, restoring those that are still open; stop whatever \
                     deletes them"
                );
                #[expect(clippy::disallowed_methods, reason = "this thread is not a worker")]
                std::thread::sleep(RESTORE_DELAY);
            } else {
                error!(
                    code = "STO010", %path,
                    "store was moved or replaced, rejecting writes; put it back, or restart the \
                     gateway to use what is there now"
                );
            }
        }
        if let Err(displaced) = deleted {
            *self.config.write_error.lock() = Some(displaced.to_string());
            return Err(StoreError::Io(io::Error::other(displaced)));
        }
        let restored = self.log.restore_files();
        self.lacks_files = restored.is_err();
        self.observe(restored)
    }

    /// Does one step of maintenance, and returns whether there is more to do.
    fn maintain(&mut self) -> bool {
        // Removed rows must not use up the margin.
        let space = self.space();
        let is_short_of_space = space.available_disk_bytes <= shares::margin(space.bytes)
            || (self.disk_full_at).is_some_and(|at| at.elapsed() < SHORTAGE_DURATION);
        let maintained = self.log.maintain(is_short_of_space);
        self.measure();
        self.observe(maintained).unwrap_or(false)
    }

    fn space(&self) -> StoreSpace {
        StoreSpace {
            bytes: self.log.reader().usage().bytes,
            max_bytes: self.max_bytes,
            available_disk_bytes: self.free_bytes.saturating_sub(self.config.min_free_disk),
        }
    }

    fn measure(&mut self) {
        self.free_bytes = free_bytes(&self.config.path).unwrap_or(self.free_bytes);
        let usage = self.log.reader().usage();
        self.config.metrics.record_usage(usage, self.free_bytes);
        self.config.claims.observe(StoreSpace {
            max_bytes: self.config.max_bytes.load(Ordering::Relaxed),
            ..self.space()
        });
    }

    fn commit(&mut self, group: Vec<Request>) {
        if let Err(error) = self.check_files(false) {
            let fail = |request: Request| request.complete(Err(error.duplicate()));
            return group.into_iter().for_each(fail);
        }
        if self.space().is_crowded() {
            for Request { batch, .. } in &group {
                let growth = Growth::at_most(batch);
                let claims = &self.config.claims;
                self.log.with_groups(|held| growth.claim(held, claims));
            }
        }
        let started = Instant::now();
        let mut results = Vec::with_capacity(group.len());
        while results.len() < group.len() {
            self.append(&group[results.len()..], &mut results);
        }
        let outcomes = || group.iter().zip(&results);
        let appended = || outcomes().filter(|(_, result)| result.is_ok());
        let mut synced = Ok(());
        let awaits_sync = |request: &Request| !request.batch.defers_sync();
        let is_awaited =
            !self.config.is_lazy && appended().any(|(request, _)| awaits_sync(request));
        // Removals succeed even on a read-only disk, so only a put shows a recovery.
        let is_failing = self.config.write_error.lock().is_some();
        let may_recover = is_failing && appended().any(|(request, _)| has_put(&request.batch));
        if is_awaited || may_recover {
            let written = Instant::now();
            let result = self.log.sync();
            synced = self.observe(result);
            let metrics = &self.config.metrics;
            metrics.record_commit(written - started, written.elapsed(), group.len());
            if synced.is_ok() && may_recover {
                *self.config.write_error.lock() = None;
                info!(code = "STO002", "store writes recovered");
            }
        }
        self.measure();
        for (request, result) in group.into_iter().zip(results) {
            let synced = match &synced {
                Err(StoreError::ReadOnly) if !awaits_sync(&request) => Ok(()),
                synced => synced.as_ref().copied().map_err(StoreError::duplicate),
            };
            request.complete(result.and(synced));
        }
    }

    /// Appends the first requests with one write, and adds their results.
    fn append(&mut self, requests: &[Request], results: &mut Vec<Result<(), StoreError>>) {
        let stored = self.log.reader().usage().bytes;
        let max_bytes = self.config.max_bytes.load(Ordering::Relaxed);
        let has_changed = match std::mem::replace(&mut self.max_bytes, max_bytes) {
            // At startup, only a store beyond its reserve shows that the limit was lowered.
            0 => stored > Batch::new().with_reserve().size_limit(max_bytes),
            previous => previous != max_bytes,
        };
        if has_changed || stored < self.reserve_base {
            self.reserve_base = stored;
        }
        let room = open_room(self.space());
        let mut upper_bound = 0;
        let fitting = requests.iter().take_while(|Request { batch, .. }| {
            upper_bound += batch.bytes() as u64;
            upper_bound <= room
        });
        let fitting = &requests[..fitting.count()];
        // After a failure, each batch is tried alone, because removals succeed on a full disk.
        if fitting.len() > 1 && self.write(fitting).is_ok() {
            return results.extend(fitting.iter().map(|_| Ok(())));
        }
        for request in fitting.chunks(1) {
            results.push(self.write(request));
        }
        if fitting.is_empty() {
            let admitted = self.admit(&requests[0].batch);
            if matches!(admitted, Err(StoreError::DiskFull { .. })) {
                self.disk_full_at = Some(Instant::now());
            }
            let admitted = admitted.inspect_err(|error| self.report(error));
            results.push(admitted.and_then(|()| self.write(&requests[..1])));
        }
    }

    fn write(&mut self, requests: &[Request]) -> Result<(), StoreError> {
        let appended = self.log.append(requests.iter().map(|request| {
            request.batch.writes().iter().map(|write| match write {
                Write::Put(key, value) => weida_store::Write::Put(key, value),
                Write::Delete(key) => weida_store::Write::Delete(key),
            })
        }));
        self.observe(appended)?;
        // The disk is measured only after the whole group.
        let bytes: usize = requests.iter().map(|request| request.batch.bytes()).sum();
        self.free_bytes = self.free_bytes.saturating_sub(bytes as u64);
        Ok(())
    }

    fn size_limit(&self, batch: &Batch) -> u64 {
        batch.size_limit(if batch.may_use_reserve() {
            self.max_bytes.max(self.reserve_base)
        } else {
            self.max_bytes
        })
    }

    const fn min_free_bytes(&self, batch: &Batch) -> u64 {
        if batch.may_use_reserve() {
            self.config.min_free_disk / 2
        } else {
            self.config.min_free_disk
        }
    }

    /// Checks a batch near a limit by its net change in size, because a full store still accepts
    /// batches that do not grow it.
    fn admit(&self, batch: &Batch) -> Result<(), StoreError> {
        let mut growth = Growth::at_most(batch);
        // Most batches fit without a read of the rows that they replace.
        if self.check_limits(batch, &growth).is_ok() {
            return Ok(());
        }
        for key in row_sizes(batch).into_keys() {
            let row = self.log.reader().get(key);
            if let Some(row) = row.map_err(|error| StoreError::Io(io::Error::other(error)))? {
                let bytes = key.len() + row.value.map_or(0, |value| value.len());
                growth.subtract(key, bytes as u64);
            }
        }
        self.check_limits(batch, &growth)
    }

    fn check_limits(&self, batch: &Batch, growth: &Growth<'_>) -> Result<(), StoreError> {
        let space = self.space();
        let excess = self.log.with_groups(|held| {
            let checked = growth.check_shares(held, space, self.config.min_free_disk);
            checked.map(|()| excess(held, space.max_bytes))
        })?;
        let Some(added) = growth.total() else {
            return Ok(());
        };
        let needed = space.bytes + added;
        let bound = self.size_limit(batch).max(space.max_bytes + excess);
        let min_free_bytes = self.min_free_bytes(batch);
        if needed > bound {
            Err(StoreError::Full {
                needed,
                bound,
                unit: "bytes",
            })
        } else if self.free_bytes < min_free_bytes {
            Err(StoreError::DiskFull {
                free_bytes: self.free_bytes,
                min_free_bytes,
            })
        } else {
            Ok(())
        }
    }

    /// Converts and reports an error of the log.
    fn observe<T>(&mut self, result: Result<T, weida_store::Error>) -> Result<T, StoreError> {
        let result = result.map_err(|error| match error {
            error if error.is_disk_full() => {
                self.disk_full_at = Some(Instant::now());
                StoreError::NoSpace(error.to_string())
            }
            error if error.is_read_only() => StoreError::ReadOnly,
            weida_store::Error::SyncFailed(error) => {
                if !std::mem::replace(&mut self.is_stopped, true) {
                    error!(
                        code = "STO006",
                        err = %error,
                        "disk sync failed, store stopped; check the disk before restarting the gateway"
                    );
                }
                StoreError::Closed
            }
            error => StoreError::Io(io::Error::other(error)),
        });
        result.inspect_err(|error| self.report(error))
    }

    /// Counts an error, and logs it if it changes the store's health.
    fn report(&mut self, error: &StoreError) {
        self.config.metrics.record_error(error);
        let cause = match error {
            StoreError::Io(error) => Some(error.to_string()),
            StoreError::ReadOnly => Some(io::Error::from(Errno::ROFS).to_string()),
            _ => None,
        };
        if let Some(cause) = cause
            && self
                .config
                .write_error
                .lock()
                .replace(cause.clone())
                .is_none()
        {
            error!(code = "STO001", err = %cause, "failed to write to the store");
        }
        if let StoreError::NoSpace(cause) = error {
            *self.config.space_error.lock() = Some(cause.clone());
        } else if error.kind() == "full" {
            *self.config.space_error.lock() = None;
        }
        if error.kind() == "full"
            && (self.full_logged_at).is_none_or(|at| at.elapsed() >= FULL_WARNING_INTERVAL)
        {
            self.full_logged_at = Some(Instant::now());
            warn!(code = "STO003", reason = %error, "store is full, rejecting new data");
        }
    }
}

fn has_put(batch: &Batch) -> bool {
    let mut writes = batch.writes().iter();
    writes.any(|write| matches!(write, Write::Put(..)))
}

/// Collects the requests for one commit, up to the group limits. It waits for more only if several
/// need a sync.
fn collect_group(first: Request, config: &WriterConfig, queue: &Receiver<Request>) -> Vec<Request> {
    // The delay is measured from the request's arrival, so a request that already waited behind a
    // slow commit is not delayed further.
    let close_at = first.arrived + config.group_max_delay;
    let mut group = Vec::new();
    let mut operations = 0;
    let mut syncing = 0;
    let mut next = Some(first);
    while let Some(request) = next.take() {
        operations += request.batch.len().max(1);
        if !request.batch.defers_sync() && !config.is_lazy {
            syncing += 1;
        }
        group.push(request);
        if operations < config.group_operations {
            let wait = close_at.saturating_duration_since(Instant::now());
            next = match syncing {
                0 | 1 => queue.try_recv().ok(),
                _ => queue.recv_timeout(wait).ok(),
            };
        }
    }
    group
}
