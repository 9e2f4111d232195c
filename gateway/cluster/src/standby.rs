//! Applies the log to the local copy, and claims the log when it has no owner.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, sleep, timeout};
use weida_engine::StoreError;
use weida_engine::cluster::LogError;
use weida_engine::store::{Batch, KeyRange};

use crate::checkpoint::missing;
use crate::owner::{Owner, Tail, until};
use crate::record::{Kind, Record, decode_writes};
use crate::{Checkpoint, Checkpoints, ClusterError, Member, PAUSE, Profile, unavailable};

/// The time after which a write to the local copy counts as hanging.
const SLOW_WRITE: Duration = Duration::from_secs(10);

/// The pause before a standby tries a full disk again.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(1);

/// The state of the log, as far as it has been read.
#[derive(Default)]
pub(crate) struct Standby {
    /// The number of the first record that was read.
    start: Option<u64>,
    /// The end of the log when it was first compared with the copy.
    pub(crate) first_end: Option<u64>,
    tail: Tail,
    /// The writer of the last valid record.
    owner: Option<u64>,
    /// The [`Profile::member_id`] of `owner`.
    member_id: Option<u64>,
    /// The parts of a change whose end has not been read yet.
    parts: BytesMut,
    /// When the last valid record was read, which is after it was sent. `None` if the log is
    /// empty, or that record is a release.
    last_seen: Option<Instant>,
    /// The last change that was read.
    checkpoint: Checkpoint,
}

impl Member {
    /// Follows the log from an empty copy, until this gateway has become the owner. It awaits
    /// `idle` at the end of the log. `silence` returns how long the owner with a member ID may be
    /// silent. This claims only a log that has the `checkpoints`.
    ///
    /// # Errors
    /// Fails if the log or the local copy is unusable. While the log is unavailable, this waits and
    /// reports the problem in the status.
    ///
    /// # Cancel safety
    /// If the future is dropped just after its claim, the other gateways wait for the lease.
    pub(crate) async fn follow<F: Future>(
        mut self,
        idle: impl Fn() -> F,
        silence: impl Fn(u64) -> Duration,
        checkpoints: impl Fn() -> Checkpoints,
    ) -> Result<Owner, ClusterError> {
        let id = rand::random();
        let mut standby = Standby::new();
        let mut compared_at = None;
        while standby.owner != Some(id) {
            self.profile.generation = standby.checkpoint.generation;
            self.profile.origin = match standby.checkpoint.origin {
                0 => id,
                inherited => inherited,
            };
            let step = async {
                let now = Instant::now();
                if compared_at.is_none_or(|at| now >= at + self.lease / 10) {
                    standby.compare(&self).await?;
                    compared_at = Some(now);
                }
                if standby.read(&self, Some(id)).await? {
                    return Ok(true);
                }
                let silence = standby.member_id.map_or(self.lease, &silence);
                if standby.last_seen.is_some_and(|at| at.elapsed() < silence) {
                    return Ok(false);
                }
                let checkpoints = checkpoints();
                if standby.checkpoint < checkpoints.known {
                    let verified = checkpoints.verify(&*self.log).await?;
                    verified.ok_or(ClusterError::Replaced)?;
                }
                standby.claim(&self, id).await
            };
            match step.await {
                Ok(true) => self.status.lock().problem = None,
                Ok(false) => drop(idle().await),
                Err(ClusterError::Log(LogError::Unavailable(problem))) => {
                    self.status.lock().problem = Some(problem);
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        self.status.lock().lag = 0;
        let mut owner = Owner::new(self, id, standby.tail);
        // The claim may have been sent long ago.
        until(owner.lease_expiry(), owner.announce(Kind::Heartbeat)).await?;
        Ok(owner)
    }

    /// Writes to the local copy. A write that hangs is reported as a problem.
    async fn write_copy(&self, batch: Batch) -> Result<(), StoreError> {
        let mut write = pin!(async { self.copy.batch(batch).await?.await });
        if let Ok(result) = timeout(SLOW_WRITE, &mut write).await {
            return result;
        }
        let problem = "a write to the local copy hangs; check this gateway's disk";
        self.status.lock().problem = Some(problem.into());
        write.await
    }

    /// Deletes all rows of the local copy.
    pub(crate) async fn clear_copy(&self) -> Result<(), StoreError> {
        loop {
            let rows = self.copy.scan(KeyRange::all(), 256).await?;
            if rows.is_empty() {
                return Ok(());
            }
            let keys = rows.into_iter().map(|(key, _)| key);
            self.write_copy(keys.fold(Batch::new(), Batch::delete))
                .await?;
        }
    }
}

impl Standby {
    pub(crate) fn new() -> Self {
        let mut standby = Self::default();
        standby.tail.next = 1;
        standby.tail.base = 1;
        standby
    }

    /// Returns whether the copy has all changes before its position.
    fn is_complete(&self) -> bool {
        self.start.is_some_and(|start| start <= self.tail.base)
    }

    /// Returns whether the copy has all changes that the log had at the first comparison.
    pub(crate) fn has_caught_up(&self) -> bool {
        match self.first_end {
            None => false,
            // The log has never had a record.
            Some(1) => true,
            Some(end) => self.is_complete() && end <= self.tail.next,
        }
    }

    /// Measures the lag, and detects a log that has become shorter.
    pub(crate) async fn compare(&mut self, member: &Member) -> Result<(), ClusterError> {
        let mut bounds = member.log.bounds().await?;
        if bounds.end < self.tail.next {
            // A replica may serve a record before the leader has applied it.
            sleep(member.lease / 10).await;
            bounds = member.log.bounds().await?;
        }
        let Range { start, end } = bounds;
        if start >= end && end > 1 {
            return Err(unavailable("all records were deleted"));
        }
        let lag = end.checked_sub(self.tail.next);
        member.status.lock().lag = lag.ok_or(ClusterError::Replaced)?;
        self.first_end.get_or_insert(end);
        Ok(())
    }

    /// Applies the next records, and returns whether there were any. `id` marks our own claims,
    /// and is `None` unless this is a standby.
    pub(crate) async fn read(
        &mut self,
        member: &Member,
        id: Option<u64>,
    ) -> Result<bool, ClusterError> {
        let records = member.log.read(self.tail.next).await?;
        if records.is_empty() {
            return Ok(false);
        }
        // The owner has accepted these writes, so they must not fail for lack of space here.
        let mut batch = Batch::new().without_size_limit().with_deferred_sync();
        let mut has_gap = false;
        for (sequence, bytes) in records {
            has_gap = self.start.is_some() && sequence != self.tail.next;
            if has_gap {
                break;
            }
            self.apply(&member.profile, sequence, bytes, &mut batch)?;
        }
        while !batch.is_empty() {
            match member.write_copy(batch.clone()).await {
                Ok(()) => break,
                // A restart would not free any space, so the standby waits for the operator.
                Err(error @ (StoreError::DiskFull { .. } | StoreError::NoSpace(_)))
                    if id.is_some() =>
                {
                    let problem = format!("cannot write the local copy: {error}");
                    member.status.lock().problem = Some(problem);
                    sleep(DISK_FULL_PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.report(member, id);
        if has_gap {
            if member.log.bounds().await?.start <= self.tail.next {
                return Err(missing(self.tail.next));
            }
            // The owner has compacted the log past this gateway's position.
            *self = Self::new();
            self.report(member, id);
            member.clear_copy().await?;
        }
        Ok(true)
    }

    fn report(&self, member: &Member, id: Option<u64>) {
        let mut status = member.status.lock();
        let position = self.tail.next - 1;
        let applied = position.saturating_sub(status.position);
        status.position = position;
        status.lag = status.lag.saturating_sub(applied);
        status.checkpoint = self.checkpoint;
        status.is_complete = Some(self.is_complete());
        status.claim = (status.claim).filter(|at| *at > position || self.owner == id);
    }

    fn apply(
        &mut self,
        own: &Profile,
        sequence: u64,
        bytes: Bytes,
        batch: &mut Batch,
    ) -> Result<(), ClusterError> {
        let unreadable = || ClusterError::Unreadable(sequence);
        self.start.get_or_insert(sequence);
        self.tail.advance(sequence, &bytes);
        if !Record::is_for(&bytes, sequence) {
            return Ok(());
        }
        let record = Record::decode(bytes).ok_or_else(unreadable)?;
        if record.kind != Kind::Claim && self.owner.is_some_and(|owner| owner != record.owner) {
            return Err(ClusterError::Replaced);
        }
        self.owner = Some(record.owner);
        self.tail.base = record.base;
        self.last_seen = (record.kind != Kind::Release).then(Instant::now);
        match record.kind {
            Kind::Claim | Kind::Heartbeat | Kind::Release => {
                // A change that the previous owner did not finish was never acknowledged.
                self.parts.clear();
                let announced = serde_json::from_slice::<Profile>(&record.payload);
                let announced = announced.map_err(|_| unreadable())?;
                // The owner may be absent from the members log. Older records do not count, so that
                // settings can change while all gateways are stopped.
                if record.kind != Kind::Release && self.first_end.is_some_and(|end| sequence >= end)
                {
                    own.check(&announced)?;
                }
                self.member_id = announced.member_id;
                self.checkpoint.generation = announced.generation;
                self.checkpoint.origin = announced.origin;
            }
            Kind::Part => self.parts.extend_from_slice(&record.payload),
            Kind::Commit => {
                self.parts.extend_from_slice(&record.payload);
                decode_writes(self.parts.split().freeze(), batch).ok_or_else(unreadable)?;
                self.checkpoint.sequence = sequence;
                self.checkpoint.owner = record.owner;
            }
        }
        Ok(())
    }

    /// Tries to append a claim. The next read shows whether it counts.
    async fn claim(&self, member: &Member, id: u64) -> Result<bool, ClusterError> {
        if let Some(start) = self.start.filter(|start| *start > self.tail.base) {
            let first = self.tail.base;
            let last = start - 1;
            let problem = format!("records {first} to {last} were deleted, but are still needed");
            return Err(unavailable(problem));
        }
        let claim = self.tail.record(Kind::Claim, id, member.profile.encode());
        member.status.lock().claim = Some(claim.sequence);
        Ok(member.log.append(claim.sequence, claim.encode()).await?)
    }
}
