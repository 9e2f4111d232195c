//! Writes session changes to the store with group commit.
//!
//! While one batch is being written, the next one collects changes. A copy that is acknowledged
//! before its batch starts is never written, and its publisher need not wait for the disk.
//!
//! A batch is synced at once only if something waits for it. Retained QoS 0 messages stay in memory
//! for up to 30 s, so that a topic is written once however often it changes.
//!
//! A failing store is probed with empty batches until it recovers, so that changes can still cancel
//! out in the meantime. A full store first gets the deletions and the rows that clients need in
//! order to connect and drain their queues. If it refuses those rows too, clients no longer wait for
//! them. Publishers always wait for their messages.

mod journal;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::metrics::MetricsScope;
use weida_engine::store::Batch;
use weida_engine::store::StoreClock;
use weida_engine::{Store, StoreError};

use super::batch::{BodyRefCounts, RowBatch};
use super::changes::{BatchFilter, Changes, PendingChange, PendingChanges, Tokens};
use super::commit_tracker::PendingWakers;
use super::keys;
use crate::broker::session::JournalToken;
use crate::metrics::StoreMetrics;

/// Delay for changes that may soon be obsolete or that nothing waits for.
const LAZY_WRITE_DELAY: Duration = Duration::from_millis(4);

/// Timeout of one write, after which it is retried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between retries after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Number of retries after which a full store gets a complete batch even if nothing was deleted.
const FULL_RETRY_INTERVAL: u32 = 10;

/// The size of the retained QoS 0 messages above which they no longer wait.
const MAX_HELD_BYTES: usize = 1 << 20;

/// The values of [`StoreWriter::health`].
const HEALTHY: u8 = 0;
const FULL: u8 = 1;
const FAILING: u8 = 2;
const READ_ONLY: u8 = 3;

/// Batches session changes and writes them to the store.
#[derive(Debug)]
pub(crate) struct StoreWriter {
    store: Arc<dyn Store>,
    state: Mutex<State>,
    /// Read-locked by atomic batches, so that their changes are written together.
    batch_lock: RwLock<()>,
    work: Notify,
    clock: StoreClock,
    health: AtomicU8,
    metrics: Option<StoreMetrics>,
}

#[derive(Debug)]
struct State {
    pending: PendingChanges,
    /// When the next batch starts, or `None` if there are no new changes.
    due: Option<Instant>,
    /// The size of the pending rows that may wait 30 s.
    held_bytes: usize,
}

/// The party that waits for a change, which selects the commit sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AwaitedBy {
    /// Nothing waits.
    None,
    /// A publisher.
    Publisher,
    /// The session's own client.
    Session,
}

impl StoreWriter {
    pub(super) fn new(store: Arc<dyn Store>, clock: StoreClock) -> Self {
        Self {
            store,
            state: Mutex::new(State {
                pending: PendingChanges::default(),
                due: None,
                held_bytes: 0,
            }),
            batch_lock: RwLock::default(),
            work: Notify::new(),
            clock,
            health: AtomicU8::new(HEALTHY),
            metrics: None,
        }
    }

    /// Returns an independent writer on the same store, for the listeners.
    pub(super) fn for_listeners(&self, metrics: &MetricsScope) -> Self {
        Self {
            metrics: Some(StoreMetrics::new(metrics)),
            ..self.for_broker()
        }
    }

    /// Returns an independent writer on the same store, for one broker.
    pub(super) fn for_broker(&self) -> Self {
        Self::new(Arc::clone(&self.store), self.clock.clone())
    }

    /// Returns the clock of the stored timestamps.
    pub(crate) const fn clock(&self) -> &StoreClock {
        &self.clock
    }

    /// Sets or deletes a row. `is_new` means that the caller knows of no existing row.
    pub(super) fn put(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        awaited_by: AwaitedBy,
        is_new: bool,
    ) -> JournalToken {
        let mut wakers = PendingWakers::default();
        let mut state = self.state.lock();
        let commits = &mut state.pending.commits;
        let token = match awaited_by {
            AwaitedBy::None => JournalToken::COMMITTED,
            AwaitedBy::Publisher => JournalToken::message(commits.messages.next()),
            AwaitedBy::Session => JournalToken::session(commits.sessions.next()),
        };
        let tokens = Tokens::new(token);
        state.pending.put(key, value, tokens, is_new, &mut wakers);
        self.schedule(state, write_time(awaited_by == AwaitedBy::None), wakers);
        token
    }

    /// Sets a row that may wait 30 s. Any earlier batch includes it.
    fn put_lazily(&self, key: Bytes, value: Bytes, is_new: bool) -> JournalToken {
        let mut wakers = PendingWakers::default();
        let mut state = self.state.lock();
        // An update of a pending row takes no more memory.
        let replaced_bytes = state.pending.value_bytes(&key);
        state.held_bytes = (state.held_bytes + value.len()).saturating_sub(replaced_bytes);
        let due = if state.held_bytes > MAX_HELD_BYTES {
            write_time(true)
        } else {
            self.clock.next_lazy_write(Instant::now())
        };
        let tokens = Tokens::default();
        state
            .pending
            .put(key, Some(value), tokens, is_new, &mut wakers);
        self.schedule(state, due, wakers);
        JournalToken::COMMITTED
    }

    /// Starts the next batch at `due` at the latest.
    fn schedule(&self, mut state: MutexGuard<'_, State>, due: Instant, wakers: PendingWakers) {
        let sooner = state.due.is_none_or(|at| due < at);
        if sooner {
            state.due = Some(due);
        }
        drop(state);
        wakers.wake();
        if sooner {
            self.work.notify_one();
        }
    }

    /// Writes batches until `stop` is cancelled, then flushes the remaining changes.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Closed`] if the store is closed permanently.
    ///
    /// # Cancel safety
    ///
    /// Cancelling leaves changes unwritten, but their tokens never commit.
    pub(crate) async fn run(
        &self,
        mut bodies: BodyRefCounts,
        stop: CancellationToken,
    ) -> Result<(), StoreError> {
        loop {
            let due = self.state.lock().due;
            tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                () = self.work.notified() => continue,
                () = stop.cancelled() => {
                    if due.is_none() {
                        return Ok(());
                    }
                }
            }
            if let Err(error) = self.write(BatchFilter::All, &mut bodies).await
                && !self.recover(error, &mut bodies, &stop).await?
            {
                warn!("stopping without the session changes that the full store has no room for");
                return Ok(());
            }
        }
    }

    /// Retries until all pending changes are written. Returns `false` if the store is still full
    /// after `stop`.
    async fn recover(
        &self,
        mut error: StoreError,
        bodies: &mut BodyRefCounts,
        stop: &CancellationToken,
    ) -> Result<bool, StoreError> {
        warn!(err = %error, "failed to write sessions to the store, delaying acknowledgements");
        let mut retries = 0;
        loop {
            if matches!(error, StoreError::Closed) {
                return Err(error);
            }
            let full = error.is_refusal();
            self.set_health(match error {
                StoreError::ReadOnly => READ_ONLY,
                _ if full => FULL,
                _ => FAILING,
            });
            sleep(RETRY_DELAY).await;
            retries += 1;
            let is_last = stop.is_cancelled();
            let probed = if full {
                self.make_room(bodies).await
            } else {
                self.write(BatchFilter::Probe, bodies).await
            };
            let written = match probed {
                Ok(any) if any || !full || is_last || retries % FULL_RETRY_INTERVAL == 0 => {
                    self.write(BatchFilter::All, bodies).await
                }
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            match written {
                Ok(_) => break,
                Err(error) if full && is_last && error.is_refusal() => return Ok(false),
                Err(next_error) => error = next_error,
            }
        }
        self.set_health(HEALTHY);
        info!("session store recovered");
        Ok(true)
    }

    fn set_health(&self, health: u8) {
        if self.health.swap(health, Ordering::Relaxed) == health {
            return;
        }
        self.waive_session_commits(false);
        // Connections send some packets without their commits while the store is full.
        let mut wakers = PendingWakers::default();
        self.state
            .lock()
            .pending
            .commits
            .messages
            .wake_all(&mut wakers);
        wakers.wake();
    }

    /// Sets whether CONNACK, SUBACK, UNSUBACK and PUBREL are sent before their rows are written. A
    /// crash can then undo a change of a session or repeat a message, but loses no message.
    fn waive_session_commits(&self, is_waived: bool) {
        let mut wakers = PendingWakers::default();
        self.state
            .lock()
            .pending
            .commits
            .sessions
            .waive(is_waived, &mut wakers);
        wakers.wake();
    }

    /// Writes the largest partial batch that a full store accepts. Returns whether it contained
    /// changes.
    async fn make_room(&self, bodies: &mut BodyRefCounts) -> Result<bool, StoreError> {
        match self.write(BatchFilter::Metadata, bodies).await {
            Err(error) if error.is_refusal() => self.waive_session_commits(true),
            written => return written,
        }
        match self.write(BatchFilter::Deletions, bodies).await {
            Err(error) if error.is_refusal() => Ok(false),
            written => written,
        }
    }

    /// Writes one batch. Returns whether it contained changes.
    async fn write(
        &self,
        filter: BatchFilter,
        bodies: &mut BodyRefCounts,
    ) -> Result<bool, StoreError> {
        let changes = self.take_batch(filter);
        let any = !changes.is_empty();
        let is_probe = filter == BatchFilter::Probe;
        if !any && !is_probe {
            return Ok(false);
        }
        let (mut batch, deltas) = RowBatch::new(&changes, bodies, &self.clock);
        if is_probe {
            batch.delete(keys::probe());
        }
        let started = Instant::now();
        let rows = batch.len();
        let mut batch = batch.into_batch();
        if !is_probe && !changes.values().any(PendingChange::is_awaited) {
            batch = batch.with_deferred_sync();
        }
        let written = write(&*self.store, batch).await;
        let mut wakers = PendingWakers::default();
        let mut state = self.state.lock();
        match &written {
            Ok(()) => {
                if let Some(metrics) = &self.metrics {
                    metrics.commits.observe(started.elapsed().as_secs_f64());
                    metrics.rows.observe(rows as f64);
                }
                state.pending.on_written(&changes, &mut wakers);
                drop(state);
                bodies.apply(deltas);
            }
            Err(error) => {
                state.pending.on_failed();
                let changes = Arc::into_inner(changes).unwrap_or_default();
                let rejected = error.is_refusal();
                state.pending.put_back(changes, rejected, &mut wakers);
                drop(state);
            }
        }
        wakers.wake();
        written.map(|()| any)
    }

    /// Takes the changes for a batch.
    fn take_batch(&self, filter: BatchFilter) -> Arc<Changes> {
        let _exclusive = self.batch_lock.write();
        let mut state = self.state.lock();
        state.due = None;
        state.held_bytes = 0;
        state.pending.take_batch(filter)
    }
}

/// Returns when a change is written: now, or after a short delay if it is `lazy`.
fn write_time(lazy: bool) -> Instant {
    let now = Instant::now();
    if lazy { now + LAZY_WRITE_DELAY } else { now }
}

async fn write(store: &dyn Store, batch: Batch) -> Result<(), StoreError> {
    let written = timeout(WRITE_TIMEOUT, async { store.batch(batch).await?.await }).await;
    written.unwrap_or_else(|_| Err(StoreError::Io(std::io::ErrorKind::TimedOut.into())))
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
