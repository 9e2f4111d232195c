//! A replicated log for tests.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{LogError, ReplicatedLog};
use crate::BoxFuture;

/// A log in memory that never fails.
#[derive(Debug, Default)]
pub struct MemoryLog(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    by_number: BTreeMap<u64, Bytes>,
    last: u64,
}

impl ReplicatedLog for MemoryLog {
    fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>> {
        Box::pin(async move {
            let records = &mut *self.0.lock();
            let fits = sequence == records.last + 1;
            if fits {
                records.last += 1;
                records.by_number.insert(records.last, record);
            }
            Ok(fits)
        })
    }

    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        Box::pin(async move {
            let records = self.0.lock();
            let batch = records.by_number.range(from..).take(64);
            Ok(batch.map(|(at, record)| (*at, record.clone())).collect())
        })
    }

    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
        Box::pin(async move {
            let records = self.0.lock();
            let first = records.by_number.keys().next();
            let end = records.last + 1;
            Ok(first.copied().unwrap_or(end)..end)
        })
    }

    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            self.0.lock().by_number.retain(|at, _| *at >= before);
            Ok(())
        })
    }
}
