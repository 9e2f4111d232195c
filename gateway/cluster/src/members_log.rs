//! The log in which gateways announce themselves. Its records are JSON.
//!
//! Only the recent records matter. Each of them repeats the number of shards, so that the log
//! remembers it while all gateways are stopped.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::debug;
use weida_bridge::cluster::{LogError, ReplicatedLog};

use crate::checkpoint::last_profile;
use crate::{Checkpoint, ClusterError, PAUSE, Profile, SHARDS_SETTING};

/// The number of records that a purge keeps, and the number of records between two purges.
const KEPT_RECORDS: u64 = 128;

/// How often a record that exists is requested in vain before it is skipped.
const MAX_MISSES: u32 = 10;

/// How often [`set_shard_count`] tries, which is enough to outlast an election.
const MAX_ATTEMPTS: u32 = 50;

/// The state of one gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Announcement {
    /// A random number that identifies the gateway's process.
    pub(crate) id: u64,
    pub(crate) profile: Profile,
    pub(crate) phase: Phase,
    pub(crate) shards: Vec<ShardReport>,
    /// The IDs of the gateways that it is connected to. `None` with one shard, which needs none.
    pub(crate) reaches: Option<Vec<u64>>,
    /// The last change of each shard that it knows of.
    pub(crate) checkpoints: Vec<Checkpoint>,
    /// See [`Coordinator::notes`](crate::Coordinator::notes).
    pub(crate) notes: serde_json::Value,
}

/// The life of a gateway in the cluster.
///
/// ```text
/// Joining --the others have answered--> Active --drain--> Leaving --all released--> Left
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Joining,
    Active,
    Leaving,
    Left,
}

/// A shard that a gateway owns or follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardReport {
    pub(crate) index: usize,
    pub(crate) role: Role,
    pub(crate) position: u64,
    pub(crate) lag: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// Whether the log has lost acknowledged changes.
    #[serde(default)]
    pub(crate) is_lost: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Follower { is_caught_up: bool },
    Owner { epoch: u64, is_releasing: bool },
}

#[derive(Serialize, Deserialize)]
struct MembersRecord {
    /// The position for which the record was written. At any other position, it is ignored.
    sequence: u64,
    shard_count: usize,
    member: Option<Announcement>,
}

/// A position in the members log.
#[derive(Debug)]
pub(crate) struct Cursor {
    log: Arc<dyn ReplicatedLog>,
    next: u64,
    misses: u32,
    /// The number of shards in the last record that was read.
    pub(crate) shard_count: Option<usize>,
}

impl Cursor {
    /// Reads the log to its end, and returns the announcements in it.
    pub(crate) async fn open(
        log: Arc<dyn ReplicatedLog>,
    ) -> Result<(Self, Vec<Announcement>), LogError> {
        let bounds = log.bounds().await?;
        let mut cursor = Self {
            log,
            next: (bounds.start).max(bounds.end.saturating_sub(2 * KEPT_RECORDS)),
            misses: 0,
            shard_count: None,
        };
        let mut history = Vec::new();
        while cursor.next < bounds.end {
            let before = cursor.next;
            history.extend(cursor.read().await?);
            if cursor.next == before {
                if cursor.recover().await? {
                    break;
                }
                sleep(PAUSE).await;
            }
        }
        Ok((cursor, history))
    }

    /// Returns the next announcements. It skips records that it cannot decode, so that a later
    /// release cannot stop this one.
    pub(crate) async fn read(&mut self) -> Result<Vec<Announcement>, LogError> {
        let mut announcements = Vec::new();
        for (sequence, bytes) in self.log.read(self.next).await? {
            (self.next, self.misses) = (sequence + 1, 0);
            let record = serde_json::from_slice::<MembersRecord>(&bytes).ok();
            if let Some(record) = record.filter(|record| record.sequence == sequence) {
                self.shard_count = Some(record.shard_count);
                announcements.extend(record.member);
            }
        }
        Ok(announcements)
    }

    /// Appends a record if all earlier ones have been read, and returns whether it did.
    pub(crate) async fn append(
        &mut self,
        shard_count: usize,
        member: Option<Announcement>,
    ) -> Result<bool, LogError> {
        let sequence = self.next;
        let record = MembersRecord {
            sequence,
            shard_count,
            member,
        };
        let bytes = serde_json::to_vec(&record).expect("the keys are strings");
        if !self.log.append(sequence, bytes.into()).await? {
            return Ok(false);
        }
        (self.next, self.misses) = (sequence + 1, 0);
        if sequence.is_multiple_of(KEPT_RECORDS)
            && let Err(error) = self.log.purge(sequence - KEPT_RECORDS + 1).await
        {
            debug!(%error, "failed to purge the members log");
        }
        Ok(true)
    }

    /// Handles a record that should exist but was not returned. If the log has lost it, this moves
    /// to the log's end and returns true.
    pub(crate) async fn recover(&mut self) -> Result<bool, LogError> {
        let bounds = self.log.bounds().await?;
        self.misses += 1;
        let is_lost = bounds.end < self.next || bounds.is_empty() || self.misses >= MAX_MISSES;
        if is_lost {
            (self.next, self.misses) = (bounds.end, 0);
        }
        Ok(is_lost)
    }
}

/// Records the number of shards. Call this while owning all shards, once it is certain that their
/// contents will be replaced.
///
/// # Errors
/// Fails if the log stays unavailable.
pub async fn set_shard_count(
    members_log: Arc<dyn ReplicatedLog>,
    shards: usize,
) -> Result<(), ClusterError> {
    let mut problem = LogError::Unavailable("other gateways are running; stop them first".into());
    for _ in 0..MAX_ATTEMPTS {
        let appended = match Cursor::open(Arc::clone(&members_log)).await {
            Ok((mut cursor, _)) => cursor.append(shards, None).await,
            Err(error) => Err(error),
        };
        match appended {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error @ LogError::Unavailable(_)) => problem = error,
            Err(error @ LogError::Incompatible(_)) => return Err(ClusterError::Log(error)),
        }
        sleep(PAUSE).await;
    }
    Err(ClusterError::Log(problem))
}

pub(crate) fn check_shard_count(ours: usize, stored: Option<usize>) -> Result<(), ClusterError> {
    match stored {
        Some(theirs) if theirs != ours => Err(ClusterError::ShardCount { ours, theirs }),
        _ => Ok(()),
    }
}

/// Returns the number of shards that the last owner of a shard's log had, for a cluster without a
/// members log. Releases that had only one shard did not record it.
pub(crate) async fn last_shard_count(log: &dyn ReplicatedLog) -> Result<Option<usize>, LogError> {
    let last = last_profile(log, &log.bounds().await?).await?;
    Ok(last.map(|(_, profile)| {
        let count = profile.settings.get(SHARDS_SETTING);
        count.and_then(|count| count.parse().ok()).unwrap_or(1)
    }))
}
