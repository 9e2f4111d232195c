//! Reads and replaces the store's log without owning it, for backups, imports and recoveries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weida_engine::cluster::{LogError, ReplicatedLog};
use weida_engine::store::Batch;
use weida_engine::{MemoryStore, Store};

use crate::checkpoint::last_profile;
use crate::compaction::Pass;
use crate::owner::{Owner, Tail, until};
use crate::record::Kind;
use crate::standby::Standby;
use crate::{Checkpoints, ClusterError, Member, PAUSE, Profile, unavailable};

/// Repeats `operation` while a log is unavailable, for at most `limit`.
///
/// # Errors
/// Returns the last error of `operation`.
pub async fn retry<T>(
    limit: Duration,
    mut operation: impl AsyncFnMut() -> Result<T, ClusterError>,
) -> Result<T, ClusterError> {
    let deadline = Instant::now() + limit;
    loop {
        match operation().await {
            Err(ClusterError::Log(LogError::Unavailable(_))) if Instant::now() < deadline => {
                sleep(PAUSE).await;
            }
            result => return result,
        }
    }
}

fn member(log: Arc<dyn ReplicatedLog>, copy: Arc<dyn Store>, lease: Duration) -> Member {
    Member {
        log,
        copy,
        profile: Profile::default(),
        lease,
        log_slack: 0,
        status: Arc::default(),
    }
}

/// Replaces the rows of `copy` with those of the log, at least up to its current end.
///
/// # Errors
/// Fails if `copy` is unusable, or if no record can be read for the `lease`.
pub async fn read_log(
    log: Arc<dyn ReplicatedLog>,
    copy: Arc<dyn Store>,
    lease: Duration,
) -> Result<(), ClusterError> {
    let member = member(log, copy, lease);
    let mut standby = Standby::new();
    member.clear_copy().await?;
    while !standby.has_caught_up() {
        let step = async || match standby.first_end {
            None => standby.compare(&member).await,
            Some(_) => {
                if standby.read(&member, None).await? {
                    Ok(())
                } else {
                    Err(unavailable("records are missing from the log"))
                }
            }
        };
        retry(lease, step).await?;
    }
    Ok(())
}

/// Waits until no gateway can own the log, and returns whether the log has ever been used.
///
/// # Errors
/// Fails if a gateway writes to the log, or if the log stays unavailable.
pub async fn wait_for_silence(
    log: &dyn ReplicatedLog,
    lease: Duration,
) -> Result<bool, ClusterError> {
    let last = async || {
        let bounds = log.bounds().await?;
        Ok((bounds.end, last_profile(log, &bounds).await?))
    };
    let (end, before) = retry(lease, &last).await?;
    // A standby claims a released log at once.
    let is_free = before.is_none_or(|(record, _)| record.kind == Kind::Release);
    sleep(if is_free { lease / 20 } else { lease }).await;
    match retry(lease, &last).await? {
        (now, Some((_, owner))) if now != end => Err(ClusterError::Active(owner.name)),
        _ => Ok(end > 1),
    }
}

/// Deletes all records of a log. The store's log then counts as lost until a [`Restore`].
///
/// # Errors
/// Fails if the log stays unavailable for the `lease`.
pub async fn erase(log: &dyn ReplicatedLog, lease: Duration) -> Result<(), ClusterError> {
    let erase = async || {
        // A log that has never had a record would count as that of a new cluster.
        log.append(1, Bytes::new()).await?;
        Ok(log.purge(log.bounds().await?.end).await?)
    };
    retry(lease, erase).await
}

/// Makes a lost log usable again.
#[derive(Debug)]
pub struct Restore {
    /// The store's log.
    pub log: Arc<dyn ReplicatedLog>,
    /// The rows that replace those of the log. It is dropped before any gateway follows the log.
    pub source: Arc<dyn Store>,
    /// The last known change of the store, and the last one in `source`.
    pub checkpoints: Checkpoints,
    /// The time after which an unavailable log is an error.
    pub lease: Duration,
}

impl Restore {
    /// Replaces the log's contents with the rows of `source`, followed by `extra`. If `source` lacks
    /// changes and the log has more of them, this keeps the log's contents instead. Returns whether
    /// they were replaced. `progress` receives the number of rows so far.
    ///
    /// # Errors
    /// Fails if the log is not lost or stays unavailable, or if something else writes to it.
    ///
    /// # Cancel safety
    /// If the future is dropped, the log remains lost, and this can be repeated.
    pub async fn run(
        self,
        extra: Batch,
        mut progress: impl FnMut(u64),
    ) -> Result<bool, ClusterError> {
        let log = self.log;
        let lease = self.lease;
        let checkpoints = self.checkpoints;
        let inspect = async || {
            let bounds = log.bounds().await?;
            match checkpoints.verify(&*log).await? {
                Some(_) => Err(ClusterError::Overtaken),
                None => Ok((last_profile(&*log, &bounds).await?, bounds)),
            }
        };
        let (last, bounds) = retry(lease, inspect).await?;
        let Checkpoints { known, copy } = checkpoints;
        // A log that was started empty after the loss has none of the copy's rows.
        let origin = last.as_ref().map_or(0, |(_, profile)| profile.origin);
        let is_longer = copy.is_none_or(|copy| {
            copy < known && copy.sequence < bounds.end && [0, origin].contains(&copy.origin)
        });
        let base = last.map(|(record, _)| record.base);
        let base = base.filter(|base| is_longer && bounds.start <= *base);
        let mut member = member(Arc::clone(&log), Arc::new(MemoryStore::new(0, 0)), lease);
        member.profile.generation = checkpoints.next_generation();
        let tail = Tail {
            next: bounds.end,
            base: base.unwrap_or(bounds.end),
            bytes: 0,
        };
        let mut writer = Owner::new(member, rand::random(), tail);
        let expiry = writer.lease_expiry();
        let source = self.source;
        let write = async {
            // Until it has a record with a profile again, a purged log counts as lost.
            if base.is_none() {
                log.purge(tail.base).await?;
                let mut pass = Pass::new(tail.base, 0);
                let mut written = 0;
                while let rows = pass.next(&*source).await?.into_writes()
                    && !rows.is_empty()
                {
                    writer.append_rows(&rows).await?;
                    written += rows.len() as u64;
                    progress(written);
                }
                writer.append_rows(extra.writes()).await?;
            }
            drop(source);
            writer.announce(Kind::Claim).await?;
            writer.announce(Kind::Release).await
        };
        until(expiry, write).await.map(|()| base.is_none())
    }
}
