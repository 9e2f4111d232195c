//! The engine's interface to storage.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use tokio::time::Instant;

use crate::BoxFuture;
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Reason};

/// The spool and dead letters of one route.
///
/// The spool is a set of rows, each identified by the sequence number of its message. The engine
/// runs at most one call of each spool method at a time, and retries calls that fail.
pub trait RouteStore: Send + Sync + fmt::Debug + 'static {
    /// Describes the rows that were in the spool when the process started.
    fn recovered(&self) -> SpoolContents;

    /// Returns when the first of those rows arrived, if that is known.
    fn first_recovered_at(&self) -> Option<Instant> {
        None
    }

    /// Reports the payload bytes of the messages that are only in the spool, so that the store knows
    /// whether the spool is empty.
    fn set_spooled_bytes(&self, bytes: u64) {
        let _: u64 = bytes;
    }

    /// Records that the written rows of messages that are [kept while there is room](crate::Keeps::WhileRoom)
    /// take `held` bytes. Returns how many they may take, within their share of the store.
    fn share_for_adopted(&self, held: u64) -> u64;

    /// Writes rows and syncs them. After an error, all or none of them may exist.
    fn append(&self, rows: Vec<(u64, Arc<Envelope>)>) -> StoreFuture<'_, ()>;

    /// Reads those of the requested rows that exist, in order. It may stop early once it has about
    /// `max_bytes`, but not before the first row.
    fn read(&self, rows: Rows, max_bytes: usize) -> StoreFuture<'_, Vec<SpoolRow>>;

    /// Removes rows. Some may not exist.
    fn remove(&self, rows: Vec<u64>) -> StoreFuture<'_, ()>;

    /// Stores a dead letter durably. Several calls run at once.
    fn dead_letter(&self, letter: DeadLetter) -> StoreFuture<'_, ()>;

    /// Returns how many more messages and bytes from full subscriptions the store takes as dead
    /// letters, or `None` if it makes room for any number.
    fn overflow_room(&self) -> Option<(usize, u64)> {
        None
    }

    /// Returns the record of the values that are newer than the store's dead letters, if it keeps one.
    fn value_tracker(&self) -> Option<Arc<dyn ValueTracker>> {
        None
    }
}

/// Remembers the newest message that was delivered under each [key](crate::adapter::ValueKeys) that
/// has dead letters. The route's lock is held during each call.
pub trait ValueTracker: Send + Sync + fmt::Debug {
    /// Returns the hash of a message's key, if it has one.
    fn key(&self, envelope: &Envelope) -> Option<u64>;

    /// Starts tracking the key of a message that may become a dead letter.
    fn track(&self, envelope: &Envelope);

    /// Records a delivered message, if its key is tracked.
    fn record_delivery(&self, envelope: &Envelope);

    /// Returns whether a message that arrived after `arrival` was delivered under `key`. The unit is
    /// that of [`Envelope::arrival_nanos`].
    fn is_superseded(&self, key: u64, arrival: u64) -> bool;
}

/// The result of a [`RouteStore`] call.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreUnavailable>>;

/// The error for a store that is full or failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the store is full or failing")]
pub struct StoreUnavailable;

/// A summary of a spool's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpoolContents {
    /// A range that contains the sequence numbers of all rows.
    pub range: Range<u64>,
    /// The number of rows.
    pub messages: u64,
    /// The payload bytes of all rows.
    pub bytes: u64,
    /// The estimated size of the rows whose messages are [kept while there is room](crate::Keeps::WhileRoom).
    pub adopted_bytes: u64,
}

/// The rows to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rows {
    /// The first rows in a range, at most this many.
    Range(Range<u64>, usize),
    /// These rows.
    List(Vec<u64>),
}

/// A row that was read.
#[derive(Debug, Clone)]
pub struct SpoolRow {
    /// The message's sequence number.
    pub seq: u64,
    /// The message, or `None` if the row is corrupt.
    pub envelope: Option<Envelope>,
}

/// A message to dead-letter.
#[derive(Debug, Clone)]
pub struct DeadLetter {
    /// The message as the route left it. The store keeps its [original](Envelope::into_original).
    pub envelope: Arc<Envelope>,
    /// The cause of the failure.
    pub cause: DropCause,
    /// The error, for operators.
    pub reason: Reason,
    /// The number of delivery attempts.
    pub attempts: u32,
    /// The message's row in the spool. The store may remove it in the same write to free space.
    pub row: Option<u64>,
}

/// An operation that the state machine needs the store to perform.
#[derive(Debug)]
pub(crate) enum StoreRequest {
    Append(Vec<(u64, Arc<Envelope>)>),
    Read(Rows, usize),
    Remove(Vec<u64>),
    DeadLetter(u64, DeadLetter),
}

/// The result of a [`StoreRequest`].
#[derive(Debug)]
pub(crate) enum StoreEvent {
    Appended(Result<(), StoreUnavailable>),
    Read(Result<Vec<SpoolRow>, StoreUnavailable>),
    Removed(Result<(), StoreUnavailable>),
    DeadLettered(u64, Result<(), StoreUnavailable>),
}

impl StoreRequest {
    pub(super) async fn run(self, store: &dyn RouteStore) -> StoreEvent {
        match self {
            Self::Append(rows) => StoreEvent::Appended(store.append(rows).await),
            Self::Read(rows, max_bytes) => StoreEvent::Read(store.read(rows, max_bytes).await),
            Self::Remove(rows) => StoreEvent::Removed(store.remove(rows).await),
            Self::DeadLetter(seq, letter) => {
                StoreEvent::DeadLettered(seq, store.dead_letter(letter).await)
            }
        }
    }
}
