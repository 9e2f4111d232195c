//! Detects a log that has lost acknowledged changes.
//!
//! Every gateway remembers the last change that it knows of in the store's log, and announces it.
//! It follows a log only if that change is still there. Otherwise it leaves its local copy
//! untouched, until an operator has given the log a higher generation.

use std::ops::Range;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use weida_engine::cluster::ReplicatedLog;

use crate::record::{Kind, Record};
use crate::{ClusterError, Profile, unavailable};

/// A change in the store's log. Later ones compare as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Checkpoint {
    /// See [`Profile::generation`].
    pub generation: u64,
    /// The position of the change's last record, or 0 for none.
    pub(crate) sequence: u64,
    /// The writer of that record, which tells it from one that has replaced it.
    pub(crate) owner: u64,
    /// See [`Profile::origin`]. It is 0 if it is not known.
    pub(crate) origin: u64,
}

/// The changes that a gateway must remember across a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoints {
    /// The last change that any gateway has announced.
    pub known: Checkpoint,
    /// The last change in the local copy, if that is complete.
    pub copy: Option<Checkpoint>,
}

impl Checkpoints {
    /// Returns the log's generation, or `None` if the log has lost acknowledged changes.
    ///
    /// # Errors
    /// Fails if the log is unavailable or has a later format version.
    pub async fn verify(self, log: &dyn ReplicatedLog) -> Result<Option<u64>, ClusterError> {
        let bounds = log.bounds().await?;
        let Some((last, profile)) = last_profile(log, &bounds).await? else {
            return Ok((bounds.end == 1 && self.known == Checkpoint::default()).then_some(0));
        };
        let generation = profile.generation;
        let mut is_intact = bounds.start <= last.base;
        let checkpoints = self.copy.into_iter().chain([self.known]);
        for checkpoint in checkpoints.filter(|checkpoint| checkpoint.generation >= generation) {
            let at = checkpoint.sequence;
            is_intact &= checkpoint.generation == generation && at < bounds.end;
            is_intact &= [0, profile.origin].contains(&checkpoint.origin);
            if is_intact && at >= bounds.start {
                let found = log.read(at).await?.into_iter().next();
                let (_, bytes) = found
                    .filter(|found| found.0 == at)
                    .ok_or_else(|| missing(at))?;
                is_intact =
                    Record::decode(bytes).is_some_and(|record| record.owner == checkpoint.owner);
            }
        }
        Ok(is_intact.then_some(generation))
    }

    /// Returns a generation that supersedes these checkpoints, and those of all other gateways.
    pub(crate) fn next_generation(self) -> u64 {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        now.max(self.known.generation + 1)
    }
}

pub(crate) fn missing(sequence: u64) -> ClusterError {
    unavailable(format!("record {sequence} is missing"))
}

/// Returns the last claim, heartbeat or release in the store's log, with the profile of its writer.
pub(crate) async fn last_profile(
    log: &dyn ReplicatedLog,
    bounds: &Range<u64>,
) -> Result<Option<(Record, Profile)>, ClusterError> {
    // The search goes backwards, in windows that double.
    let mut end = bounds.end;
    let mut window = 1;
    while end > bounds.start {
        let start = end.saturating_sub(window).max(bounds.start);
        let mut next = start;
        let mut last = None;
        while next < end {
            let records = log.read(next).await?;
            next = records.last().ok_or_else(|| missing(next))?.0 + 1;
            for (sequence, bytes) in records {
                if !Record::is_for(&bytes, sequence) {
                    continue;
                }
                // A log of a later format version must not count as lost, or it would be replaced.
                let record = Record::decode(bytes).ok_or(ClusterError::Unreadable(sequence))?;
                if !matches!(record.kind, Kind::Part | Kind::Commit) {
                    last = Some(record);
                }
            }
        }
        if let Some(record) = last {
            let profile = serde_json::from_slice(&record.payload).unwrap_or_default();
            return Ok(Some((record, profile)));
        }
        end = start;
        window *= 2;
    }
    Ok(None)
}
