//! Writes this shard's filters to the cluster's filter log, and reads those of the others.
//!
//! An owner starts with a *snapshot* of its filters, and then appends their changes. A reader that
//! has reached the end of the log relies on its filters for [`LEASE`]. A SUBACK waits until every
//! shard has confirmed the filter, or until their leases must have ended. So no shard can delay a
//! SUBACK for long, and one that lags sends its messages to all others.
//!
//! The log holds no state of its own. If it is lost, the owners write their snapshots again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};
use weida_bridge::cluster::{ANY_SEQUENCE, LogError, ReplicatedLog};

use super::MeshState;
use crate::broker::cluster::FilterChange;
use crate::broker::store::rows::LinkRow;

/// How long a reader relies on its filters, from the start of its last complete read.
const LEASE: Duration = Duration::from_secs(1);
/// How long a SUBACK waits for confirmations. The margin is for clocks that run at different rates.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1100);
/// The interval at which an idle log is read.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a read from a server that lags.
const LAG_DELAY: Duration = Duration::from_millis(1);
/// The time without a new record after which an unfinished read fails. A read of a log that was
/// replaced would otherwise wait for records that no longer exist.
/// New filters wait meanwhile, so with [`CONFIRM_TIMEOUT`] this bounds a SUBACK's delay.
const MAX_LAG: Duration = Duration::from_millis(500);
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The size of the filters at which a record is full. One more may have 64 KiB.
const RECORD_BYTES: usize = 96 << 10;
/// The least number of changes in the log between two snapshots of one shard.
const MIN_CHANGES: usize = 4096;
/// The most appends within [`CONFIRM_TIMEOUT`].
const MAX_UNCONFIRMED: usize = 4096;
/// The most records that are kept for the snapshot of a shard without an owner.
const MAX_RECORDS: u64 = 1 << 18;

/// Orders the records of one shard. A reader skips a record unless it has the highest so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Stamp {
    /// Increases if the epoch has not: after a reload, or after the loss of the shard's log.
    generation: u64,
    epoch: u64,
    /// See [`MeshState::id`].
    id: u64,
    number: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    shard: usize,
    stamp: Stamp,
    /// Whether it starts a snapshot.
    is_first: bool,
    /// If it ends a snapshot or a set of changes, the version that the readers confirm.
    version: Option<u64>,
    changes: Vec<FilterChange>,
}

/// What has been read of one shard.
#[derive(Debug, Clone, Default)]
struct Source {
    stamp: Stamp,
    /// The position of its last snapshot, if no record has been missed since.
    snapshot: Option<u64>,
    /// The position and the filters of a snapshot that has not ended yet.
    partial: Option<(u64, Vec<FilterChange>)>,
}

struct FilterLog {
    mesh: Arc<MeshState>,
    log: Arc<dyn ReplicatedLog>,
    /// By shard.
    sources: Vec<Source>,
    /// The position of the next record, and the record before it.
    next: (u64, Option<Bytes>),
    /// The stamp of the last record that this owner has tried to write.
    stamp: Stamp,
    /// The number of changes until this shard's next snapshot. With 0, that is due.
    changes_left: usize,
    /// Takes the versions that are in the log, each with the time at which all leases cover it.
    logged: mpsc::Sender<(u64, Instant)>,
}

/// Never returns.
pub(super) async fn run(mesh: Arc<MeshState>, log: Arc<dyn ReplicatedLog>) {
    let (logged, mut versions) = mpsc::channel(MAX_UNCONFIRMED);
    let filter_log = FilterLog {
        mesh: Arc::clone(&mesh),
        log,
        sources: vec![Source::default(); mesh.network.shards()],
        next: (1, None),
        stamp: Stamp::default(),
        changes_left: 0,
        logged,
    };
    let expire = async {
        while let Some((version, at)) = versions.recv().await {
            sleep_until(at).await;
            let confirm = |shard| mesh.peers.interest.versions.finish(shard, version);
            mesh.peers.others().for_each(confirm);
        }
    };
    tokio::select! {
        biased;
        never = filter_log.run() => match never {},
        () = expire => {}
    }
}

impl FilterLog {
    async fn run(mut self) -> Infallible {
        let (peers, mut has_failed, mut has_reported_change) =
            (Arc::clone(&self.mesh.peers), false, true);
        loop {
            if let Err(error) = self.step(has_reported_change).await {
                if !std::mem::replace(&mut has_failed, true) {
                    warn!(code = "CLU007", %error, "filter log is unavailable, delaying subscriptions");
                }
                sleep(RETRY_DELAY).await;
                continue;
            }
            if std::mem::take(&mut has_failed) {
                info!(code = "CLU008", "filter log is available again");
            }
            let has_changes = timeout(READ_INTERVAL, peers.interest.has_changes.notified());
            has_reported_change = has_changes.await.is_ok();
        }
    }

    /// Appends the changes, reads to the end, and then appends a snapshot if that is due.
    async fn step(&mut self, has_reported_change: bool) -> Result<(), LogError> {
        if self.changes_left > 0 {
            self.write(false).await?;
        }
        let first = self.read(has_reported_change).await?;
        let (own, epoch) = (&self.sources[self.mesh.shard.index], self.mesh.shard.epoch);
        let seen = own.stamp;
        if self.changes_left > 0 && seen == self.stamp && own.snapshot >= Some(first) {
            return Ok(());
        }
        self.changes_left = 0;
        if seen.id != self.mesh.id {
            // Only the rightful owner can commit, so no other can outrank a higher epoch.
            let (journal, must_outrank) = (&self.mesh.journal, seen.epoch >= epoch);
            if must_outrank {
                let commit = journal.save_link(self.mesh.shard.index, LinkRow::default());
                self.mesh.wait_for_store(commit).await;
                if !journal.is_committed(commit) {
                    return Err(LogError::Unavailable("the store is full or failing".into()));
                }
            }
            self.stamp.generation = seen.generation + u64::from(must_outrank);
        } else {
            self.stamp.generation = seen.generation;
        }
        (self.stamp.epoch, self.stamp.id) = (epoch, self.mesh.id);
        self.write(true).await?;
        self.read(true).await?;
        let needed = self.sources.iter().map(|source| source.snapshot).min();
        let before = needed.flatten().unwrap_or_default();
        let before = before.max(self.next.0.saturating_sub(MAX_RECORDS));
        match before > first {
            true => self.log.purge(before).await,
            false => Ok(()),
        }
    }

    /// Appends the changes, or a snapshot. After a failure, a snapshot is due.
    async fn write(&mut self, is_snapshot: bool) -> Result<(), LogError> {
        let mesh = Arc::clone(&self.mesh);
        if mesh.journal.is_fenced() {
            return std::future::pending().await;
        }
        let (interest, mut is_first) = (&mesh.peers.interest, is_snapshot);
        let (changes, version) = interest.take(is_snapshot);
        if changes.is_empty() && !is_snapshot {
            return Ok(());
        }
        let left = match std::mem::take(&mut self.changes_left) {
            0 => MIN_CHANGES + interest.len() * self.sources.len(),
            left => left,
        };
        let mut changes = changes.into_iter();
        while is_first || changes.len() > 0 {
            let (mut bytes, mut encoded) = (0, Vec::new());
            let part = std::iter::from_fn(|| {
                let change = (bytes < RECORD_BYTES).then(|| changes.next())??;
                bytes += change.0.0.len() + change.0.1.len() + 32;
                Some(change)
            });
            self.stamp.number += 1;
            let record = Record {
                shard: mesh.shard.index,
                stamp: self.stamp,
                is_first: std::mem::take(&mut is_first),
                changes: part.collect(),
                version: (changes.len() == 0).then_some(version),
            };
            ciborium::into_writer(&record, &mut encoded).expect("it is written into memory");
            if !self.log.append(ANY_SEQUENCE, encoded.into()).await? {
                return Err(LogError::Unavailable("the record was refused".into()));
            }
        }
        self.changes_left = left;
        interest.versions.requested.raise(version);
        let until = Instant::now() + CONFIRM_TIMEOUT;
        // The receiver lives as long as this.
        let _: Result<(), _> = self.logged.send((version, until)).await;
        Ok(())
    }

    /// Reads to the end of the log and renews the lease. Returns the position of the first record.
    /// `has_reported_change` is whether a shard has reported a change.
    async fn read(&mut self, has_reported_change: bool) -> Result<u64, LogError> {
        let (peers, started) = (Arc::clone(&self.mesh.peers), Instant::now());
        let bounds = self.log.bounds().await?;
        if !(bounds.start..=bounds.end).contains(&self.next.0) {
            self.start_again(bounds.start);
        }
        let mut progress_at = started;
        // A log that was replaced can have the same length.
        let mut must_check =
            (has_reported_change || !peers.knows_all()) && self.next.0 > bounds.start;
        while must_check || self.next.0 < bounds.end {
            let before = self.next.0;
            // The last record is read again, because a new log may have grown past its position.
            let from = before - u64::from(self.next.1.is_some());
            for (position, bytes) in self.log.read(from).await? {
                must_check = false;
                if position == self.next.0 {
                    self.apply(position, &bytes);
                    self.next = (position + 1, Some(bytes));
                } else if self.next != (position + 1, Some(bytes)) {
                    self.start_again(bounds.start);
                    return Err(LogError::Unavailable("records are missing".into()));
                }
            }
            if self.next.0 > before {
                progress_at = Instant::now();
                self.mesh.notify_routes();
            } else if must_check || self.next.0 < bounds.end {
                if progress_at.elapsed() > MAX_LAG {
                    return Err(LogError::Unavailable("the servers lag".into()));
                }
                sleep(LAG_DELAY).await;
            }
        }
        peers.set_complete_until(started + LEASE);
        Ok(bounds.start)
    }

    fn start_again(&mut self, position: u64) {
        let peers = &self.mesh.peers;
        peers.others().for_each(|shard| peers.forget(shard));
        self.sources.fill(Source::default());
        self.next = (position, None);
    }

    fn apply(&mut self, position: u64, bytes: &[u8]) {
        let Ok(mut record) = ciborium::from_reader::<Record, _>(bytes) else {
            return;
        };
        let source = self.sources.get_mut(record.shard);
        let Some(source) = source.filter(|source| record.stamp > source.stamp) else {
            return;
        };
        let peers = &self.mesh.peers;
        source.stamp.number += 1;
        let follows = std::mem::replace(&mut source.stamp, record.stamp) == record.stamp;
        if record.is_first {
            source.partial = Some((position, Vec::new()));
        } else if !follows {
            (source.snapshot, source.partial) = (None, None);
            peers.forget(record.shard);
        }
        let replaces_all = source.partial.is_some();
        if let Some((start, filters)) = &mut source.partial {
            filters.append(&mut record.changes);
            if record.version.is_none() {
                return;
            }
            (source.snapshot, record.changes) = (Some(*start), std::mem::take(filters));
            source.partial = None;
        } else {
            self.changes_left = self.changes_left.saturating_sub(record.changes.len());
        }
        if source.snapshot.is_some() && record.shard != peers.own {
            peers.apply(record.shard, &record.changes, replaces_all);
        }
        if let Some(version) = record.version {
            peers.link(record.shard).confirm(record.stamp.id, version);
        }
    }
}
