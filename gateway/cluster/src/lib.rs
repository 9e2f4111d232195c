//! Runs several weida gateways as a cluster, on logs that a broker replicates.
//!
//! # The store's log
//!
//! The active gateway owns a [`ReplicatedLog`], and appends the store's changes to it. Each standby
//! applies the log to a local copy, and tries to take over when the owner releases the log, falls
//! silent, or is known to have ended: it [has been restarted](Profile::lock_id), or its
//! [port is closed](PortProbe::is_closed).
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
//! `docs/internals/design.md#clusters` explains the design.
//!
//! # The members log
//!
//! Each gateway runs a [`Coordinator`], which announces its address, its role and its
//! [`Checkpoints`] in a second log. If that log is unavailable or lost, the active gateway keeps
//! serving, and a standby that has joined still takes over after the lease.
//!
//! If the checkpoints show that the store's log has lost changes, no gateway is active until a
//! [`Restore`].

mod announcement;
mod checkpoint;
mod compaction;
mod coordinator;
mod offline;
mod owner;
mod record;
mod roster;
#[cfg(test)]
mod simulation;
mod standby;
mod store;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weida_engine::cluster::{LogError, ReplicatedLog};
use weida_engine::{Store, StoreError};

pub use self::checkpoint::{Checkpoint, Checkpoints};
pub use self::coordinator::{Coordinator, LocalCopy, Ownership};
pub use self::offline::{Restore, erase, read_log, retry, wait_for_silence};
pub use self::record::FORMAT_VERSION;
pub use self::roster::PortProbe;
pub use self::view::{ClusterStatus, LostLog};

/// The pause before a failed operation is repeated, and between two reads of an idle log.
const PAUSE: Duration = Duration::from_millis(100);

/// Returns the time between two heartbeats of the log's owner, and between two announcements of a
/// gateway. The takeover after a kill waits for one of each to be missed.
fn heartbeat_interval(lease: Duration) -> Duration {
    Duration::from_secs(1).clamp(lease / 20, lease / 10)
}

/// One gateway's part in the store's log.
#[derive(Debug)]
struct Member {
    log: Arc<dyn ReplicatedLog>,
    /// The local copy of the store.
    copy: Arc<dyn Store>,
    profile: Profile,
    /// How long the log must be silent before a standby takes over.
    lease: Duration,
    /// See [`Coordinator::log_slack`].
    log_slack: u64,
    status: Arc<Mutex<Status>>,
}

/// The state of a [`Member`].
#[derive(Debug, Clone, Default)]
struct Status {
    /// The number of the last record that the local copy contains.
    position: u64,
    /// The number of records that the local copy lacked when it was last compared with the log.
    lag: u64,
    /// Why the log cannot be read or written at the moment.
    problem: Option<String>,
    /// The position of this gateway's claim, unless another record is known to be there.
    claim: Option<u64>,
    /// The last change in the local copy.
    checkpoint: Checkpoint,
    /// Whether the local copy has all earlier changes. `None` until the previous copy is deleted.
    is_complete: Option<bool>,
    /// Whether the log has lost acknowledged changes.
    is_lost: bool,
}

/// The description of a gateway in its claims, heartbeats and announcements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// A name for operators. It need not be unique.
    pub name: String,
    /// The address at which the other gateways reach this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Identifies an exclusive lock that the gateway holds while it runs. If a later gateway
    /// announces the same lock, this one has stopped, and a standby need not wait for the lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock_id: Option<u64>,
    /// The gateway's ID in the members log. A [`Coordinator`] sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_id: Option<u64>,
    /// When an operator last replaced the store's log or accepted its loss, in seconds since the
    /// Unix epoch. Each owner inherits it from the previous one.
    pub generation: u64,
    /// A random number that tells the store's log from one that has replaced it. The first owner
    /// chooses it, and the others inherit it.
    pub origin: u64,
    /// The settings that must be the same on all gateways.
    pub settings: BTreeMap<String, String>,
}

impl Profile {
    fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("the keys are strings")
            .into()
    }

    /// Compares the settings that both gateways have, so that a later release can add some.
    fn check(&self, other: &Self) -> Result<(), ClusterError> {
        for (key, ours) in &self.settings {
            if let Some(theirs) = other.settings.get(key).filter(|theirs| *theirs != ours) {
                return Err(ClusterError::Mismatch {
                    key: key.clone(),
                    ours: ours.clone(),
                    theirs: theirs.clone(),
                    owner: other.name.clone(),
                });
            }
        }
        Ok(())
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
    /// A setting differs from that of a running gateway.
    #[error("{key} is {ours} here, but {theirs} on the running gateway {owner:?}; make them equal")]
    Mismatch {
        /// The name of the setting.
        key: String,
        /// Its value on this gateway.
        ours: String,
        /// Its value on the other gateway.
        theirs: String,
        /// The name of the other gateway.
        owner: String,
    },
    /// A gateway runs, although the operation needs all of them to be stopped.
    #[error("the gateway {0} is active; stop all gateways of the cluster first")]
    Active(String),
    /// A record cannot be decoded.
    #[error(
        "record {0} of the cluster log has a format that this release cannot read; upgrade this \
         gateway to the release that wrote it, or start an empty cluster with another \
         `cluster.name` and `data_dir`"
    )]
    Unreadable(u64),
    /// The log is unavailable, or does not fit the configuration.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The local copy has failed.
    #[error("the local copy of the cluster's store failed")]
    Copy(#[from] StoreError),
}

impl ClusterError {
    /// Returns whether the gateway should join again as a standby. Otherwise it needs an operator.
    #[must_use]
    pub fn should_rejoin(&self) -> bool {
        matches!(
            self,
            Self::Overtaken | Self::LeaseExpired(_) | Self::Replaced
        )
    }
}

/// Returns an error after which the operation is repeated.
fn unavailable(problem: impl Into<String>) -> ClusterError {
    ClusterError::Log(LogError::Unavailable(problem.into()))
}
