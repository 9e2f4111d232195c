//! Writes the store's changes to the log, for as long as this gateway owns it.
//!
//! One record is in flight at a time. It carries all batches that arrived in the meantime.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_engine::store::{Batch, Write};
use weida_engine::{BoxFuture, Store, StoreError};

use crate::compaction::{Compaction, Pass};
use crate::record::{Kind, MAX_PAYLOAD_BYTES, Record, encode_writes};
use crate::store::{ReplicatedStore, Request};
use crate::{ClusterError, Member, PAUSE, heartbeat_interval};

/// The most batches that wait for the log. Further writers wait for a place.
const MAX_QUEUED: usize = 1024;

/// The size at which no more batches are added to a change.
const MAX_CHANGE_BYTES: usize = 1 << 20;

/// The approximate space that a server needs for a record in addition to its bytes.
const RECORD_OVERHEAD_BYTES: u64 = 100;

/// The end of the log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Tail {
    /// The number of the next record.
    pub(crate) next: u64,
    /// See [`Record::base`].
    pub(crate) base: u64,
    /// The approximate size of the log.
    pub(crate) bytes: u64,
}

/// The gateway that owns the log, and appends records under a lease.
#[derive(Debug)]
pub(crate) struct Owner {
    member: Member,
    id: u64,
    tail: Tail,
    compaction: Compaction,
    /// The time at which this gateway must stop serving, unless it commits another record.
    deadline: Arc<Mutex<Instant>>,
}

impl Tail {
    pub(crate) fn advance(&mut self, sequence: u64, record: &[u8]) {
        self.next = sequence + 1;
        self.bytes += record.len() as u64 + RECORD_OVERHEAD_BYTES;
    }

    pub(crate) const fn record(&self, kind: Kind, owner: u64, payload: Bytes) -> Record {
        Record {
            kind,
            sequence: self.next,
            owner,
            base: self.base,
            payload,
        }
    }
}

/// Runs `work` until it completes or the lease expires.
pub(crate) async fn until(
    expiry: impl Future<Output = ClusterError>,
    work: impl Future<Output = Result<(), ClusterError>>,
) -> Result<(), ClusterError> {
    tokio::select! {
        biased;
        error = expiry => Err(error),
        result = work => result,
    }
}

impl Owner {
    pub(crate) fn new(member: Member, id: u64, tail: Tail) -> Self {
        Self {
            deadline: Arc::new(Mutex::new(Instant::now() + member.lease * 3 / 4)),
            member,
            id,
            tail,
            compaction: Compaction::Idle,
        }
    }

    /// Extends the lease, unless it has ended, because the store may have reported that.
    fn renew_lease(&self, from: Instant) {
        let mut deadline = self.deadline.lock();
        if *deadline > Instant::now() {
            *deadline = from + self.member.lease * 3 / 4;
        }
    }

    /// Returns a future that completes when the deadline has passed.
    pub(crate) fn lease_expiry(&self) -> impl Future<Output = ClusterError> + use<> {
        let deadline = Arc::clone(&self.deadline);
        let status = Arc::clone(&self.member.status);
        async move {
            loop {
                let at = *deadline.lock();
                if at <= Instant::now() {
                    let problem = status.lock().problem.clone();
                    let problem = problem.unwrap_or_else(|| "the gateway was stalled".into());
                    return ClusterError::LeaseExpired(problem);
                }
                sleep_until(at).await;
            }
        }
    }

    /// Returns the replicated store, and the future that commits its writes and heartbeats until
    /// `release` is cancelled. It then commits the queued writes, and lets a standby take over.
    ///
    /// The future fails if this gateway is no longer the owner. The gateway must then stop serving
    /// at once, and must not use its copy again, which may contain writes that the log lacks. If
    /// the future is dropped, the standbys wait for the lease.
    pub(crate) fn serve(
        mut self,
        release: CancellationToken,
    ) -> (Arc<dyn Store>, BoxFuture<'static, Result<(), ClusterError>>) {
        let (sender, requests) = mpsc::channel(MAX_QUEUED);
        let copy = Arc::new(Arc::clone(&self.member.copy));
        let store = Arc::new(ReplicatedStore {
            copy: Arc::downgrade(&copy),
            requests: sender,
            deadline: Arc::clone(&self.deadline),
        });
        let run = async move {
            let _copy = copy;
            let mut requests = requests;
            until(self.lease_expiry(), self.run(&mut requests, &release)).await
        };
        (store, Box::pin(run))
    }

    async fn run(
        &mut self,
        requests: &mut mpsc::Receiver<Request>,
        release: &CancellationToken,
    ) -> Result<(), ClusterError> {
        let interval = heartbeat_interval(self.member.lease);
        let mut heartbeat_at = Instant::now() + interval;
        loop {
            let is_copying = self.compaction.is_copying();
            let bytes_before = self.tail.bytes;
            tokio::select! {
                biased;
                () = release.cancelled() => break,
                () = sleep_until(heartbeat_at) => {
                    self.announce(Kind::Heartbeat).await?;
                    self.schedule_compaction().await?;
                    heartbeat_at = Instant::now() + interval;
                }
                Some(first) = requests.recv() => self.commit(first, requests).await?,
                () = std::future::ready(()), if is_copying => {}
            }
            // A pass must copy faster than a queue grows, or it would never reach the queue's end.
            let goal = self.tail.bytes + 2 * (self.tail.bytes - bytes_before);
            while self.compaction.is_copying() && self.tail.bytes <= goal {
                self.copy_rows().await?;
            }
        }
        requests.close();
        while let Some(first) = requests.recv().await {
            self.commit(first, requests).await?;
        }
        self.announce(Kind::Release).await
    }

    /// Applies the queued batches to the local copy, which enforces the size limits, and then
    /// appends those that it has accepted.
    async fn commit(
        &mut self,
        first: Request,
        requests: &mut mpsc::Receiver<Request>,
    ) -> Result<(), ClusterError> {
        let mut group = Vec::new();
        let mut merged = Batch::new().with_deferred_sync();
        let mut next = Some(first);
        while let Some(request) = next {
            (request.batch.writes().iter()).for_each(|write| merged.push(write.clone()));
            group.push(request);
            let has_room = merged.bytes() < MAX_CHANGE_BYTES && group.len() < MAX_QUEUED;
            next = has_room.then(|| requests.try_recv().ok()).flatten();
        }
        let mut change = BytesMut::with_capacity(merged.bytes() + 8 * merged.len());
        // Near a limit, only some of the batches may fit.
        let is_applied = group.len() > 1 && self.apply(merged).await?.is_ok();
        let mut results = Vec::with_capacity(group.len());
        for Request { batch, .. } in &group {
            let result = if is_applied {
                Ok(())
            } else {
                self.apply(batch.clone().with_deferred_sync()).await?
            };
            if result.is_ok() {
                encode_writes(batch.writes(), &mut change);
            }
            results.push(result);
        }
        self.append_change(change.freeze()).await?;
        for (request, result) in group.into_iter().zip(results) {
            drop(request.reply.send(result)); // The caller may no longer be waiting.
        }
        Ok(())
    }

    /// Writes to the local copy. The inner error means that nothing was written.
    async fn apply(&self, batch: Batch) -> Result<Result<(), StoreError>, ClusterError> {
        match self.member.copy.batch(batch).await {
            Ok(token) => Ok(Ok(token.await?)),
            Err(error @ (StoreError::Closed | StoreError::Io(_) | StoreError::ReadOnly)) => {
                Err(error.into())
            }
            Err(error) => Ok(Err(error)),
        }
    }

    /// Appends rows as one change, without applying them to the local copy.
    pub(crate) async fn append_rows(&mut self, rows: &[Write]) -> Result<(), ClusterError> {
        let mut change = BytesMut::new();
        encode_writes(rows, &mut change);
        self.append_change(change.freeze()).await
    }

    async fn append_change(&mut self, mut change: Bytes) -> Result<(), ClusterError> {
        while !change.is_empty() {
            let part = change.split_to(change.len().min(MAX_PAYLOAD_BYTES));
            let kind = if change.is_empty() {
                Kind::Commit
            } else {
                Kind::Part
            };
            self.append(kind, part).await?;
        }
        Ok(())
    }

    pub(crate) async fn announce(&mut self, kind: Kind) -> Result<(), ClusterError> {
        self.append(kind, self.member.profile.encode()).await
    }

    /// Appends one record, however often that must be tried. The lease bounds the time.
    async fn append(&mut self, kind: Kind, payload: Bytes) -> Result<(), ClusterError> {
        // Any attempt may be the one that the standbys have seen.
        let sent_at = Instant::now();
        loop {
            match self.try_append(kind, payload.clone()).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(ClusterError::Log(error)) => {
                    self.member.status.lock().problem = Some(error.to_string());
                }
                Err(error) => return Err(error),
            }
            sleep(PAUSE).await;
        }
        self.renew_lease(sent_at);
        let mut status = self.member.status.lock();
        status.position = self.tail.next - 1;
        status.problem = None;
        if kind == Kind::Commit {
            status.checkpoint.sequence = status.position;
            status.checkpoint.owner = self.id;
        }
        Ok(())
    }

    /// Makes one attempt. Returns false if the outcome is not known yet.
    async fn try_append(&mut self, kind: Kind, payload: Bytes) -> Result<bool, ClusterError> {
        let log = &self.member.log;
        let ours = self.tail.record(kind, self.id, payload);
        let encoded = ours.encode();
        if log.append(ours.sequence, encoded.clone()).await? {
            self.tail.advance(ours.sequence, &encoded);
            return Ok(true);
        }
        // The position is taken. That may be an earlier attempt whose reply was lost.
        let records = log.read(ours.sequence).await?;
        let found = records.into_iter().next();
        let Some((_, bytes)) = found.filter(|(sequence, _)| *sequence == ours.sequence) else {
            return match log.bounds().await? {
                bounds if bounds.start > ours.sequence => Err(ClusterError::Overtaken),
                bounds if bounds.end < ours.sequence => Err(ClusterError::Replaced),
                _ => Ok(false),
            };
        };
        self.tail.advance(ours.sequence, &bytes);
        if !Record::is_for(&bytes, ours.sequence) {
            return Ok(false);
        }
        match Record::decode(bytes) {
            Some(record) if record == ours => Ok(true),
            Some(_) => Err(ClusterError::Overtaken),
            None => Err(ClusterError::Unreadable(ours.sequence)),
        }
    }

    /// Starts or ends a compaction if that is due. This follows a heartbeat, so the log has a
    /// record with the current base.
    async fn schedule_compaction(&mut self) -> Result<(), ClusterError> {
        match self.compaction {
            Compaction::Idle => {
                let stats = self.member.copy.stats().await?;
                let stored = stats.bytes + 8 * stats.entries;
                if self.tail.bytes > 2 * stored + self.member.log_slack {
                    let pass = Pass::new(self.tail.next, self.tail.bytes);
                    self.compaction = Compaction::Copying(pass);
                }
            }
            Compaction::Waiting(until) if until <= Instant::now() => {
                match self.member.log.purge(self.tail.base).await {
                    Ok(()) => self.compaction = Compaction::Idle,
                    Err(error) => {
                        warn!(code = "CLU025", %error, "failed to purge the cluster log");
                        self.compaction = Compaction::Waiting(Instant::now() + self.member.lease);
                    }
                }
            }
            Compaction::Copying(_) | Compaction::Waiting(_) => {}
        }
        Ok(())
    }

    /// Appends the next rows of a running compaction.
    async fn copy_rows(&mut self) -> Result<(), ClusterError> {
        let Compaction::Copying(pass) = &mut self.compaction else {
            return Ok(());
        };
        let rows = pass.next(&*self.member.copy).await?;
        if rows.is_empty() {
            self.tail.base = pass.base;
            self.tail.bytes -= pass.bytes_before;
            self.compaction = Compaction::Waiting(Instant::now() + self.member.lease / 10);
        }
        self.append_rows(rows.writes()).await
    }
}
