//! The writer thread: gathers what waits into groups, and gives each group one commit.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tracing::{error, info, warn};
use weida_bridge::StoreError;
use weida_bridge::store::{Batch, StoreStats, Write};

use super::engine::{Engine, Rows};
use super::{Meter, Settings, SyncMode};
use weida_bridge::metrics::MetricsScope;

/// The most operations in one commit.
const GROUP_OPERATIONS: usize = 1024;

/// Bounds and habits of the writer.
#[derive(Debug, Clone)]
pub(super) struct Rules {
    pub(super) group_operations: usize,
    pub(super) group_max_delay: Duration,
    pub(super) max_bytes: u64,
    pub(super) min_free_disk: u64,
    pub(super) meter: Arc<Meter>,
}

impl Rules {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            group_operations: match settings.sync {
                SyncMode::Each => 1,
                SyncMode::Group | SyncMode::Off => GROUP_OPERATIONS,
            },
            group_max_delay: settings.group_max_delay,
            max_bytes: settings.max_bytes,
            min_free_disk: settings.min_free_disk,
            meter: Meter::new(&MetricsScope::default()),
        }
    }
}

/// Something that waits for the writer.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) work: Work,
    pub(super) answer: oneshot::Sender<Result<Answer, StoreError>>,
    pub(super) arrived: Instant,
    /// Its part of the inbox, free again when it is answered.
    pub(super) room: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub(super) enum Work {
    Batch(Batch),
    Swap {
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    },
    /// Nothing of its own: waits for what came before.
    Sync,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Written,
    Differs(Option<Bytes>),
}

impl Work {
    fn operations(&self) -> usize {
        match self {
            Self::Batch(batch) => batch.len().max(1),
            Self::Swap { .. } | Self::Sync => 1,
        }
    }
}

/// Serves the inbox until everybody who could write is gone.
pub(super) fn run<E: Engine>(engine: &Arc<E>, rules: &Rules, inbox: &Receiver<Request>) {
    let mut health = Health::default();
    while let Ok(first) = inbox.recv() {
        let group = gather(first, rules, inbox);
        let ended = catch_unwind(AssertUnwindSafe(|| commit(&**engine, rules, &group)));
        let results = ended.unwrap_or_else(|_| {
            engine.distrust();
            Err(StoreError::Io(std::io::Error::other(
                "the storage engine panicked",
            )))
        });
        health.note(&results);
        match &results {
            Ok(results) => {
                let refused = results.iter().filter_map(|result| result.as_ref().err());
                refused.for_each(|error| rules.meter.record_error(error));
            }
            Err(error) => rules.meter.record_error(error),
        }
        match results {
            Ok(results) => {
                for (request, result) in group.into_iter().zip(results) {
                    request.end(result);
                }
            }
            Err(error) => {
                for request in group {
                    request.end(Err(error.again()));
                }
            }
        }
    }
}

impl Request {
    fn end(self, result: Result<Answer, StoreError>) {
        drop(self.room);
        let _: Result<(), _> = self.answer.send(result); // nobody waits: the write is what it is
    }
}

/// What one commit will serve: everything that waits, up to a bound; one alone does not wait for company.
fn gather(first: Request, rules: &Rules, inbox: &Receiver<Request>) -> Vec<Request> {
    let mut operations = first.work.operations();
    // A write that waited behind the last commit is as old as that commit took: on a slow disk no time is added.
    let close_at = first.arrived + rules.group_max_delay;
    let mut group = vec![first];
    while operations < rules.group_operations {
        let next = match inbox.try_recv() {
            Ok(next) => Ok(next),
            Err(_) if group.len() == 1 => break,
            Err(_) => inbox.recv_timeout(close_at.saturating_duration_since(Instant::now())),
        };
        match next {
            Ok(next) => {
                operations += next.work.operations();
                group.push(next);
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    group
}

/// One result for each request of the group, or one error for all of them.
fn commit<E: Engine>(
    engine: &E,
    rules: &Rules,
    group: &[Request],
) -> Result<Vec<Result<Answer, StoreError>>, StoreError> {
    let free = engine.free_bytes().map_err(StoreError::Io)?;
    let mut room = Room {
        rules,
        free,
        held: engine.stats()?,
    };
    let mut results = Vec::with_capacity(group.len());
    let begun = Instant::now();
    let mut written = None;
    engine.write(&mut |rows| {
        results.clear();
        let mut changed = false;
        for request in group {
            let result = match &request.work {
                Work::Batch(batch) => room.write(rows, batch)?,
                Work::Swap { key, expected, new } => {
                    let found = rows.get(key)?;
                    if found == *expected {
                        let batch = match new {
                            Some(value) => Batch::new().put(key.clone(), value.clone()),
                            None => Batch::new().delete(key.clone()),
                        };
                        room.write(rows, &batch)?
                    } else {
                        Ok(Answer::Differs(found))
                    }
                }
                Work::Sync => Ok(Answer::Written),
            };
            changed |= matches!(result, Ok(Answer::Written))
                && !matches!(&request.work, Work::Sync)
                && !matches!(&request.work, Work::Batch(batch) if batch.is_empty());
            results.push(result);
        }
        if changed {
            rows.count(room.held)?;
            written = Some(Instant::now());
        }
        Ok(changed)
    })?;
    if let Some(written) = written {
        let meter = &rules.meter;
        meter.record_commit(written - begun, written.elapsed(), group.len());
        meter.record_usage(room.held, free);
    }
    Ok(results)
}

/// What fits, and what is held.
struct Room<'a> {
    rules: &'a Rules,
    free: u64,
    held: StoreStats,
}

impl Room<'_> {
    /// Writes a batch, or refuses it whole. The outer error is the engine's.
    fn write(
        &mut self,
        rows: &mut dyn Rows,
        batch: &Batch,
    ) -> Result<Result<Answer, StoreError>, StoreError> {
        if let Err(refused) = self.admit(rows, batch)? {
            return Ok(Err(refused));
        }
        for write in batch.writes() {
            let (key, before, after) = match write {
                Write::Put(key, value) => (key, rows.put(key, value)?, Some(value.len() as u64)),
                Write::Delete(key) => (key, rows.delete(key)?, None),
            };
            let key = key.len() as u64;
            if let Some(before) = before {
                self.held.entries -= 1;
                self.held.bytes -= key + before;
            }
            if let Some(after) = after {
                self.held.entries += 1;
                self.held.bytes += key + after;
            }
        }
        Ok(Ok(Answer::Written))
    }

    /// Near a bound it looks at what the batch replaces: a full store takes whatever does not make it larger.
    fn admit(&self, rows: &dyn Rows, batch: &Batch) -> Result<Result<(), StoreError>, StoreError> {
        let most = self.held.bytes.saturating_add(batch.bytes() as u64);
        let least = match batch.may_use_reserve() {
            true => self.rules.min_free_disk / 2,
            false => self.rules.min_free_disk,
        };
        let disk_is_low = self.free < least;
        let max_bytes = batch.bound(self.rules.max_bytes);
        if most <= max_bytes && !disk_is_low {
            return Ok(Ok(()));
        }
        let mut last = BTreeMap::new();
        for write in batch.writes() {
            match write {
                Write::Put(key, value) => last.insert(key, Some(value.len())),
                Write::Delete(key) => last.insert(key, None),
            };
        }
        let mut bytes = self.held.bytes;
        for (key, after) in last {
            let size = |value: usize| (key.len() + value) as u64;
            bytes += after.map_or(0, size);
            bytes -= rows.get(key)?.map_or(0, |before| size(before.len()));
        }
        Ok(if bytes <= self.held.bytes.saturating_add(batch.grace()) {
            Ok(())
        } else if bytes > max_bytes {
            Err(StoreError::Full {
                needed: bytes,
                bound: max_bytes,
                unit: "bytes",
            })
        } else if disk_is_low {
            Err(StoreError::DiskFull {
                free_bytes: self.free,
                min_free_bytes: least,
            })
        } else {
            Ok(())
        })
    }
}

/// What the log was told last: a state is told when it begins and when it ends, not for each write.
#[derive(Debug, Default)]
struct Health {
    failing: bool,
    refusal_told: Option<Instant>,
}

/// A full store refuses and takes in turns, as rows come and go: one line now and then says so.
const REFUSALS_TOLD_EVERY: Duration = Duration::from_secs(60);

impl Health {
    fn note(&mut self, results: &Result<Vec<Result<Answer, StoreError>>, StoreError>) {
        let results = match results {
            Ok(results) => results,
            Err(failure) => {
                if !self.failing {
                    let source = std::error::Error::source(failure).map(ToString::to_string);
                    error!(code = "STO001", err = %failure, source, "failed to write to the store");
                }
                self.failing = true;
                return;
            }
        };
        if self.failing {
            self.failing = false;
            info!(code = "STO002", "store writes recovered");
        }
        let now = Instant::now();
        let quiet = |told: Instant| now.duration_since(told) < REFUSALS_TOLD_EVERY;
        if let Some(refused) = results.iter().find_map(|result| result.as_ref().err())
            && !self.refusal_told.is_some_and(quiet)
        {
            self.refusal_told = Some(now);
            warn!(code = "STO003", reason = %refused, "store is full, rejecting new data");
        }
    }
}
