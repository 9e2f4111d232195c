//! Durable queues and durable subscriptions at a weida path. See `docs/queues.md`, and
//! `docs/decisions/0060-durable-queues.md` for the design.
//!
//! ```text
//! routes ─▶ sink ──────┐                          ┌─▶ consumer (one task each)
//!                      ├─▶ state (index, groups) ─┤
//! peers ──▶ producers ─┘          │               └─▶ a route's dead letters
//!                              storage
//! ```
//!
//! A queue stores each message once, in a *log*. A *group* is a position in that log: a plain queue
//! has one, which all its consumers share, and each durable subscription has its own. `endpoint`
//! serves the paths on one listener, and `registry` starts and stops all of this on a reload.

mod admin;
mod consumer;
mod endpoint;
mod producers;
mod registration;
mod registry;
mod sink;
mod state;
mod storage;
mod store;

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use weida_bridge::{Envelope, Level};

use self::admin::QueueMetrics;
pub(crate) use self::registry::{ActiveQueues, QueueChanges};
use self::state::{OfferError, QueueState};
use self::store::QueueStore;
use crate::routes::route::WeidaRoute;

/// One configured path with its messages.
struct Queue {
    path: Arc<str>,
    /// Whether the path registers durable subscriptions, instead of being a queue itself.
    has_subscriptions: bool,
    store: QueueStore,
    state: Mutex<QueueState>,
    /// The routes that fill the queue. The first one keeps its dead letters.
    routes: Mutex<Vec<Arc<WeidaRoute>>>,
    /// Resolves the [`Commit`] of the messages that wait to be written. Locked after `state`.
    next_commit: Mutex<watch::Sender<Option<bool>>>,
    has_appends: Notify,
    /// Signals rows to remove or subscriptions to save.
    has_changes: Notify,
    /// Signals that a message that was refused may be accepted now.
    room: watch::Sender<()>,
    /// Signals that a subscription was added or removed.
    subscriptions: watch::Sender<()>,
    /// Cancelled once the state has been read from the store.
    loaded: CancellationToken,
    /// Bounds the messages that are in memory to be dead-lettered.
    dead_letter_permits: Semaphore,
    metrics: QueueMetrics,
}

/// Keeps a queue running. Its sinks and endpoints each hold one.
struct QueueLease {
    queue: Arc<Queue>,
    _running: DropGuard,
}

/// Becomes `Some(true)` when a message is synced, or `Some(false)` if the store rejected it.
type Commit = watch::Receiver<Option<bool>>;

impl Queue {
    /// Changes the state, and wakes the tasks that then have work.
    fn update<T>(&self, change: impl FnOnce(&mut QueueState, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, Instant::now());
        if state.has_changes() {
            self.has_changes.notify_one();
        }
        if state.take_has_room() {
            self.room.send_replace(());
        }
        result
    }

    /// Adds a message whose topic is in weida syntax. With `may_exceed`, a full queue accepts it
    /// too, so the caller must bound such messages.
    fn offer(&self, envelope: Arc<Envelope>, may_exceed: bool) -> Result<Commit, OfferError> {
        self.update(|state, now| {
            state.offer(envelope, may_exceed, now)?;
            self.has_appends.notify_one();
            Ok(self.next_commit.lock().subscribe())
        })
    }

    /// Returns the level that a committed message has reached.
    fn level(&self) -> Level {
        match self.store.0.is_durable() {
            true => Level::Stored,
            false => Level::Accepted,
        }
    }
}

/// Messages that wait for their commits, in the order in which they were offered.
struct Uncommitted<T>(VecDeque<(Commit, T)>);

impl<T> Uncommitted<T> {
    const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Waits until [`pop`](Self::pop) returns a message.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    async fn ready(&mut self) {
        match self.0.front_mut() {
            Some((commit, _)) => drop(commit.wait_for(Option::is_some).await),
            None => pending().await,
        }
    }

    /// Removes the first message if its commit has ended, and returns whether it is stored.
    fn pop(&mut self) -> Option<(T, bool)> {
        let (commit, _) = self.0.front()?;
        let is_abandoned = commit.has_changed().is_err();
        let is_stored = commit.borrow().or_else(|| is_abandoned.then_some(false))?;
        Some((self.0.pop_front()?.1, is_stored))
    }
}
