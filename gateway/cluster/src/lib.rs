//! Runs several weida gateways as a cluster, on logs that a broker replicates.
//!
//! # One shard
//!
//! A shard is a store with its own [`ReplicatedLog`]. Its [`Owner`] appends the store's changes to
//! the log. A standby ([`Member::take_over`]) applies the log to a local copy, and takes over when
//! the owner releases the log, falls silent, or is known to have ended: it
//! [has been restarted](Profile::lock_id), or its [port is closed](Link::Closed).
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
//!
//! # Many shards
//!
//! Each gateway runs a [`Coordinator`], which announces the shards that it owns and follows in the
//! members log. From these announcements, all gateways compute the same placement: an equal share
//! of the shards for each, and one follower per shard. To move a shard, its next owner follows it
//! until it has caught up, and the current owner then releases it.
//!
//! The members log only decides who follows a shard and when it is handed over. If that log is
//! unavailable or lost, owners keep serving, and followers still take over. If a shard's log has
//! lost changes, which [`Checkpoints`] show, the shard has no owner until [`Member::restore`].

mod announcer;
mod checkpoint;
mod compaction;
mod coordinator;
mod members_log;
mod owner;
mod placement;
mod record;
mod roster;
mod shard;
#[cfg(test)]
mod simulation;
mod standby;
mod status;
mod store;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weida_bridge::cluster::{LogError, ReplicatedLog};
use weida_bridge::store::{Batch, KeyRange};
use weida_bridge::{Store, StoreError};

pub use self::checkpoint::{Checkpoint, Checkpoints};
pub use self::coordinator::{Coordinator, CoordinatorError};
pub use self::members_log::set_shard_count;
pub use self::owner::Owner;
pub use self::roster::{Link, Links};
pub use self::shard::{OwnedShard, ShardStorage};
pub use self::status::{
    ClusterStatus, GatewayPhase, GatewayStatus, ShardStatus, Status, StatusCell,
};

/// The key in [`Profile::settings`] of the number of shards. A [`Coordinator`] adds it by itself.
pub const SHARDS_SETTING: &str = "`cluster.shards`";

/// The pause before a failed operation is repeated, and between two reads of an idle log.
const PAUSE: Duration = Duration::from_millis(100);

/// One gateway's part in one shard.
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

/// The description of a gateway in its claims, heartbeats and announcements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// A name for operators. It need not be unique.
    pub name: String,
    /// The address at which the other gateways reach this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Identifies an exclusive lock that the gateway holds while it runs. If a later gateway
    /// announces the same lock, this one has stopped, and its shards need not wait for the lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock_id: Option<u64>,
    /// The gateway's ID in the members log. A [`Coordinator`] sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_id: Option<u64>,
    /// When an operator last replaced the shard's log or accepted its loss, in seconds since the
    /// Unix epoch. Each owner inherits it from the previous one, unless its own is higher.
    #[serde(default)]
    pub generation: u64,
    /// A random number that tells the shard's log from one that has replaced it. The first owner
    /// chooses it, and the others inherit it.
    #[serde(default)]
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
    /// The cluster's data is divided into another number of shards.
    #[error(
        "`cluster.shards` is {ours} here, but {theirs} in the cluster, whose sessions would be on \
         the wrong shards; set it to {theirs}, or choose another `cluster.name` to start empty; \
         only a cluster with one shard can be divided, as docs/cluster.md explains"
    )]
    ShardCount {
        /// The number on this gateway.
        ours: usize,
        /// The number that the cluster has recorded.
        theirs: usize,
    },
    /// A record cannot be decoded.
    #[error("record {0} of the cluster log is from a later release; upgrade this gateway")]
    Unreadable(u64),
    /// The servers or the existing log do not fit the configuration.
    #[error(transparent)]
    Log(#[from] LogError),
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

/// The reason why one step of reading or writing a log failed.
enum Failure {
    Retry(String),
    Fatal(ClusterError),
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        Self::Fatal(error)
    }
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Unavailable(problem) => Self::Retry(problem),
            LogError::Incompatible(_) => Self::Fatal(ClusterError::Log(error)),
        }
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
