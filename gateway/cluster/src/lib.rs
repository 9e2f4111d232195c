//! Active/standby operation of the weida gateway on a replicated log.
//!
//! Each gateway has a local copy of the store. One of them, the owner, appends its changes to a
//! [`ReplicatedLog`]. The others apply the log to their copies, and one takes over when the owner
//! releases the log or falls silent.
//!
//! ```text
//!            the log is empty, released, or silent for the lease;
//!            the claim and one heartbeat are committed
//!  Standby ---------------------------------------------------------> Owner
//!     ^                                                                 |
//!     |      released, overtaken, or no commit for 3/4 of the lease     |
//!     +-------------------- with an empty copy -------------------------+
//! ```
//!
//! Safety does not depend on clocks. Each record states the position for which it was written, and
//! counts only at that position. A gateway that has missed a claim therefore cannot commit again.
//! The lease only decides when a standby tries, and makes the old owner stop serving before then.
//!
//! `docs/decisions/0061-active-standby.md` explains the design.

mod compaction;
mod owner;
mod record;
#[cfg(test)]
mod simulation;
mod standby;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};
use weida_bridge::store::{Batch, KeyRange, LogError, ReplicatedLog};
use weida_bridge::{Store, StoreError};

pub use self::owner::Owner;

/// The pause before a failed operation is repeated, and between two reads of an idle log.
const PAUSE: Duration = Duration::from_millis(100);

/// One gateway of a cluster.
#[derive(Debug)]
pub struct Member {
    /// The log that all gateways share.
    pub log: Arc<dyn ReplicatedLog>,
    /// The local copy of the store. Its previous contents are deleted.
    pub copy: Arc<dyn Store>,
    /// The name and the settings that this gateway announces.
    pub profile: Profile,
    /// How long the log must be silent before a standby takes over.
    pub lease: Duration,
    /// The size in bytes that the log may have beyond twice the size of the store.
    pub log_slack: u64,
    /// Where the gateway's role is reported.
    pub status: Arc<StatusCell>,
}

/// The description of a gateway in its claims and heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// A name for operators. It need not be unique.
    pub name: String,
    /// The settings that must be the same on all gateways.
    pub settings: BTreeMap<String, String>,
}

/// A gateway's view of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether this gateway is the owner.
    pub is_owner: bool,
    /// The name of the owner, if it is known and has not released the log.
    pub owner: Option<String>,
    /// The number of the last record that the local copy contains.
    pub position: u64,
    /// The number of records that the local copy lacked when it was last compared with the log.
    pub lag: u64,
    /// Why the log cannot be read or written at the moment.
    pub problem: Option<String>,
}

/// The shared, current [`Status`].
#[derive(Debug, Default)]
pub struct StatusCell(Mutex<Status>);

impl StatusCell {
    /// Returns the current status.
    pub fn get(&self) -> Status {
        self.0.lock().clone()
    }

    fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.0.lock());
    }

    /// Sets the problem, and logs it if it has changed.
    fn report(&self, problem: Option<String>) {
        let previous = std::mem::replace(&mut self.0.lock().problem, problem.clone());
        match problem {
            _ if previous == problem => {}
            Some(error) => warn!(code = "CLU003", error, "cluster log is unavailable"),
            None => info!(code = "CLU004", "cluster log is available again"),
        }
    }
}

/// The reason why a gateway cannot continue in its role.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// Another gateway has claimed the log.
    #[error("another gateway has taken over")]
    Overtaken,
    /// The owner could not commit a record in time, so another gateway may take over.
    #[error("the lease has expired: {0}")]
    LeaseExpired(String),
    /// The log no longer has the records that the local copy was built from.
    #[error("the cluster log has lost records, or was deleted")]
    Replaced,
    /// A setting differs from that of the owner.
    #[error("{key} is {ours} here, but {theirs} on the active gateway {owner:?}; make them equal")]
    Mismatch {
        /// The name of the setting.
        key: String,
        /// Its value on this gateway.
        ours: String,
        /// Its value on the owner.
        theirs: String,
        /// The name of the owner.
        owner: String,
    },
    /// A record cannot be decoded.
    #[error("record {0} of the cluster log is from a later release, or not from a gateway")]
    Unreadable(u64),
    /// The servers or the existing log do not fit the configuration.
    #[error(transparent)]
    Log(LogError),
    /// The local copy has failed.
    #[error("the local copy of the cluster's store failed")]
    Copy(#[from] StoreError),
}

impl ClusterError {
    /// Returns whether the gateway should join again as a standby. Otherwise it needs an operator.
    #[must_use]
    pub const fn should_rejoin(&self) -> bool {
        matches!(
            self,
            Self::Overtaken | Self::LeaseExpired(_) | Self::Replaced
        )
    }
}

/// Deletes all rows in `range`.
///
/// # Errors
/// Returns the store's error.
pub async fn clear(store: &dyn Store, range: KeyRange) -> Result<(), StoreError> {
    loop {
        let rows = store.scan(range.clone(), 256).await?;
        if rows.is_empty() {
            return Ok(());
        }
        let keys = rows.into_iter().map(|(key, _)| key);
        store
            .batch(keys.fold(Batch::new(), Batch::delete))
            .await?
            .await?;
    }
}
