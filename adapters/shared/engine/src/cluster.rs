//! The interface to a log that a broker replicates, on which a cluster of gateways keeps its store.
//! This module needs the `cluster` feature.

#[cfg(feature = "test-util")]
pub mod testing;

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::BoxFuture;

/// The largest record of a [`ReplicatedLog`].
pub const MAX_RECORD_BYTES: usize = 256 * 1024;

/// The settings of a [`ReplicatedLog`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSpec {
    /// The name of the cluster. It has only ASCII letters, digits, `-` and `_`.
    pub name: String,
    /// Which of the cluster's logs this is.
    pub part: LogPart,
    /// The number of servers that keep a copy.
    pub replicas: usize,
}

/// The content of one of a cluster's logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogPart {
    /// The announcements of the gateways.
    Members,
    /// The changes of the store.
    Store,
}

/// A sequence of records, numbered from 1 without gaps. It is created on first use.
///
/// Every method completes in bounded time, and is cancel safe. An append that fails or is cancelled
/// may still take effect, even much later.
pub trait ReplicatedLog: Send + Sync + fmt::Debug {
    /// Appends a record if it would get the number `sequence`, and returns whether it did.
    fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>>;

    /// Returns the first few records whose number is at least `from`. The server that responds may
    /// not have the latest records yet.
    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>>;

    /// Returns the numbers of the records that exist now.
    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>>;

    /// Deletes the records whose number is below `before`.
    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>>;

    /// Checks that the operator has stated that the servers sync a record before they confirm it.
    ///
    /// # Errors
    /// Returns how to configure and state that.
    fn check_syncs(&self) -> Result<(), &'static str> {
        Ok(())
    }
}

/// A failed operation on a [`ReplicatedLog`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The servers are unreachable, have no quorum or are full. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The servers or the existing log do not fit the configuration.
    #[error("{0}")]
    Incompatible(String),
}
