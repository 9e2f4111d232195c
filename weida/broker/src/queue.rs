//! A queue, and the operations of the program that embeds it.

mod admin;
mod storage;

use std::collections::VecDeque;
use std::fmt;
use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::Acknowledgement;

pub use self::admin::{QueueCounters, WrongReader};
use crate::budget::ReadBudget;
use crate::codec::Codec;
use crate::message::{Message, RawCodec};
use crate::state::{OfferError, QueueLimits, QueueState};
use crate::store::QueueStore;

/// Maximum number of messages that one queue dead-letters at once.
const MAX_DEAD_LETTERING: usize = 16;

/// How a queue distributes its messages. The two kinds must not use the same store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum QueueKind {
    /// Each message goes to one of the consumers.
    Shared,
    /// Peers register durable subscriptions, and each matching one gets a copy. Messages come only
    /// from [`Queue::enqueue`] and [`Queue::offer`], which the host's [`Inlet`](crate::Inlet) can call.
    Subscriptions,
}

/// A queue, or a set of durable subscriptions, at one weida path.
///
/// The queue does nothing until the program awaits [`run_on`](Self::run_on), or else
/// [`run`](Self::run) and [`serve`](Self::serve).
pub struct Queue<C: Codec = RawCodec> {
    pub(crate) path: Arc<str>,
    /// Whether the path registers durable subscriptions, instead of being a queue itself.
    pub(crate) has_subscriptions: bool,
    pub(crate) store: Arc<dyn QueueStore<C::Message>>,
    pub(crate) state: Mutex<QueueState<C>>,
    /// Resolves the [`Commit`] of the messages that wait to be written. Locked after `state`.
    next_commit: Mutex<watch::Sender<Option<bool>>>,
    has_appends: Notify,
    /// Signals rows to remove or subscriptions to save.
    has_changes: Notify,
    /// Signals that a subscription may exceed its limits.
    has_overflow: Notify,
    /// Signals that the backoff of a requeued message ends before all others.
    has_earlier_retry: Notify,
    /// Signals that a message that was refused may be accepted now.
    room: watch::Sender<()>,
    /// Signals that a subscription was added or removed.
    pub(crate) subscriptions: watch::Sender<()>,
    /// Cancelled once the state has been read from the store.
    loaded: CancellationToken,
    /// Bounds the messages that are in memory to be dead-lettered.
    pub(crate) dead_letter_permits: Semaphore,
    pub(crate) delivery_budget: Mutex<ReadBudget>,
    dead_letter_budget: Mutex<ReadBudget>,
    pub(crate) counters: QueueCounters,
    /// The latest one that an endpoint has found.
    pub(crate) wrong_reader: Mutex<Option<WrongReader>>,
}

impl Queue {
    /// Creates a queue of [`Message`]s, which continues with the contents of `store`.
    #[must_use]
    pub fn new(
        path: &str,
        kind: QueueKind,
        limits: QueueLimits,
        store: Arc<dyn QueueStore<Message>>,
    ) -> Arc<Self> {
        Self::with_codec(path, kind, limits, store)
    }
}

impl<C: Codec> Queue<C> {
    /// Like [`new`](Queue::new), for the messages of any [`Codec`].
    #[must_use]
    pub fn with_codec(
        path: &str,
        kind: QueueKind,
        limits: QueueLimits,
        store: Arc<dyn QueueStore<C::Message>>,
    ) -> Arc<Self> {
        let has_subscriptions = kind == QueueKind::Subscriptions;
        let mut state = QueueState::new(limits, has_subscriptions, Instant::now());
        state.suspend_appends();
        Arc::new(Self {
            path: path.into(),
            has_subscriptions,
            store,
            state: Mutex::new(state),
            next_commit: Mutex::new(watch::Sender::new(None)),
            has_appends: Notify::new(),
            has_changes: Notify::new(),
            has_overflow: Notify::new(),
            has_earlier_retry: Notify::new(),
            room: watch::Sender::default(),
            subscriptions: watch::Sender::default(),
            loaded: CancellationToken::new(),
            dead_letter_permits: Semaphore::new(MAX_DEAD_LETTERING),
            delivery_budget: Mutex::default(),
            dead_letter_budget: Mutex::default(),
            counters: QueueCounters::default(),
            wrong_reader: Mutex::default(),
        })
    }

    /// Returns the queue's path.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns how the queue distributes its messages.
    #[must_use]
    pub const fn kind(&self) -> QueueKind {
        if self.has_subscriptions {
            QueueKind::Subscriptions
        } else {
            QueueKind::Shared
        }
    }

    /// Returns whether [`run`](Self::run) has read the contents of the store.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.loaded.is_cancelled()
    }

    /// Waits until [`run`](Self::run) has read the contents of the store.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn loaded(&self) {
        self.loaded.cancelled().await;
    }

    /// Adds a message, and waits until the store has written it. This first waits until the queue
    /// is [loaded](Self::loaded).
    ///
    /// # Errors
    /// Fails if the queue or its store is full, or if no subscription matches.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be added.
    pub async fn enqueue(&self, message: C::Message) -> Result<(), OfferError> {
        self.loaded().await;
        if self.offer(Arc::new(message))?.is_stored().await {
            Ok(())
        } else {
            Err(OfferError::StoreFull)
        }
    }

    /// Adds a message without waiting, so that many messages share one write. Pass the result to
    /// [`PendingCommits`].
    ///
    /// # Errors
    /// Fails like [`enqueue`](Self::enqueue), and also until the queue is loaded.
    pub fn offer(&self, message: Arc<C::Message>) -> Result<Commit, OfferError> {
        self.add(message, false)
    }

    /// Returns a channel that changes whenever a refused message may be accepted again.
    #[must_use]
    pub fn watch_room(&self) -> watch::Receiver<()> {
        self.room.subscribe()
    }

    /// Like [`offer`](Self::offer). With `may_exceed`, a full queue accepts the message too, so the
    /// caller must bound such messages.
    pub(crate) fn add(
        &self,
        message: Arc<C::Message>,
        may_exceed: bool,
    ) -> Result<Commit, OfferError> {
        self.update(|state, now| {
            state.offer(message, may_exceed, now)?;
            self.has_appends.notify_one();
            Ok(Commit(self.next_commit.lock().subscribe()))
        })
    }

    /// Changes the state, and wakes the tasks that then have work.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut QueueState<C>, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, Instant::now());
        if state.has_changes() {
            self.has_changes.notify_one();
        }
        if state.take_has_overflow() {
            self.has_overflow.notify_one();
        }
        if state.take_has_earlier_retry() {
            self.has_earlier_retry.notify_one();
        }
        if state.take_has_room() {
            self.room.send_replace(());
        }
        result
    }

    /// Returns the level that a committed message has reached.
    pub(crate) fn level(&self) -> Acknowledgement {
        if self.store.is_durable() {
            Acknowledgement::Stored
        } else {
            Acknowledgement::Accepted
        }
    }
}

impl<C: Codec> fmt::Debug for Queue<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queue")
            .field(&self.path)
            .finish_non_exhaustive()
    }
}

/// The pending write of an [offered](Queue::offer) message.
// The value becomes `Some(true)` when the message is synced, or `Some(false)` if that failed.
#[derive(Debug)]
pub struct Commit(watch::Receiver<Option<bool>>);

impl Commit {
    /// Waits for the write, and returns whether it has succeeded.
    pub async fn is_stored(mut self) -> bool {
        let result = self.0.wait_for(Option::is_some).await;
        result.is_ok_and(|is_stored| *is_stored == Some(true))
    }
}

/// The messages that wait for their commits, in the order in which they were offered.
#[derive(Debug, SmartDefault)]
pub struct PendingCommits<T>(VecDeque<(Commit, T)>);

impl<T> PendingCommits<T> {
    /// Adds a commit, with a value that identifies its message.
    pub fn push(&mut self, commit: Commit, value: T) {
        self.0.push_back((commit, value));
    }

    /// Returns the number of messages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there is no message.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits until [`pop`](Self::pop) returns a message.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn ready(&mut self) {
        match self.0.front_mut() {
            Some((Commit(commit), _)) => drop(commit.wait_for(Option::is_some).await),
            None => pending().await,
        }
    }

    /// Removes the first message if its commit has ended, and returns whether it is stored.
    pub fn pop(&mut self) -> Option<(T, bool)> {
        let (Commit(commit), _) = self.0.front()?;
        let is_abandoned = commit.has_changed().is_err();
        let is_stored = commit.borrow().or_else(|| is_abandoned.then_some(false))?;
        Some((self.0.pop_front()?.1, is_stored))
    }
}
