//! Recovers the readable rows of a damaged redb file.
//!
//! A page with a bad checksum may still hold many intact values, or may point anywhere. Rows are
//! therefore read toward each damaged region from both sides until reading fails. Each row's own
//! checksum is verified later, when the row is used.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ::redb::{Database, ReadOnlyDatabase, ReadableDatabase, StorageBackend};
use weida_bridge::StoreError;

use super::{COUNTS, Media, ROWS, SyncGuard, store_error};

/// The result of a recovery.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct SalvageReport {
    /// Number of rows copied.
    pub(super) rows: u64,
    /// Number of damaged regions. If both counts are zero, the file could not be opened.
    pub(super) gaps: u64,
}

/// Rows per commit while copying.
const BATCH_ROWS: usize = 1000;

/// Copies every row that can be read from the damaged file.
pub(super) fn copy<M: Media>(damaged: M, into: &Database) -> Result<SalvageReport, StoreError> {
    let file = damaged.open().map_err(StoreError::Io)?;
    let Some(damaged) = try_read(|| open(file)) else {
        return Ok(SalvageReport::default());
    };
    let mut report = SalvageReport::default();
    let mut bytes = 0;
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        let (rows, end) = scan_forward(&damaged, &from);
        let last = rows.last().map_or(from, |(key, _)| key.clone());
        write(into, &rows, &mut report, &mut bytes)?;
        next = match end {
            ScanEnd::Done => None,
            ScanEnd::More => Some(next_key(&last)),
            ScanEnd::Damaged => {
                report.gaps += 1;
                let first_key_after_gap =
                    successors(&last).find(|key| is_readable_from(&damaged, key));
                let mut until = first_key_after_gap.clone();
                loop {
                    let (rows, end) = scan_backward(&damaged, &last, until.as_deref());
                    write(into, &rows, &mut report, &mut bytes)?;
                    match (end, rows.last()) {
                        (ScanEnd::More, Some((first, _))) => until = Some(first.clone()),
                        _ => break,
                    }
                }
                first_key_after_gap
            }
        };
    }
    Ok(report)
}

type Row = (Vec<u8>, Vec<u8>);

enum ScanEnd {
    Done,
    More,
    Damaged,
}

/// Opens the damaged file read-only, to preserve it for inspection.
fn open(file: Box<dyn StorageBackend>) -> Option<ReadOnlyDatabase> {
    let file = SyncGuard {
        file,
        syncs: false,
        sync_failed: Arc::new(AtomicBool::new(false)),
    };
    Database::builder().open_read_only_with_backend(file).ok()
}

/// Runs a read, and treats a panic on a damaged page as a failure.
fn try_read<T>(read: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(read)).ok().flatten()
}

fn scan_forward(damaged: &ReadOnlyDatabase, from: &[u8]) -> (Vec<Row>, ScanEnd) {
    let mut rows = Vec::new();
    let end = try_read(|| {
        let transaction = damaged.begin_read().ok()?;
        let table = transaction.open_table(ROWS).ok()?;
        for row in table.range::<&[u8]>(from..).ok()? {
            let (key, value) = row.ok()?;
            // Keys that are out of order could cause an endless loop.
            if key.value() < from
                || rows
                    .last()
                    .is_some_and(|(last, _): &Row| &**last >= key.value())
            {
                return None;
            }
            rows.push((key.value().to_vec(), value.value().to_vec()));
            if rows.len() == BATCH_ROWS {
                return Some(ScanEnd::More);
            }
        }
        Some(ScanEnd::Done)
    });
    (rows, end.unwrap_or(ScanEnd::Damaged))
}

/// Reads backward from `until` toward the damaged region after `last`.
fn scan_backward(
    damaged: &ReadOnlyDatabase,
    last: &[u8],
    until: Option<&[u8]>,
) -> (Vec<Row>, ScanEnd) {
    let mut rows: Vec<Row> = Vec::new();
    let end = try_read(|| {
        let transaction = damaged.begin_read().ok()?;
        let table = transaction.open_table(ROWS).ok()?;
        let range = match until {
            Some(until) => table.range::<&[u8]>(last..until),
            None => table.range::<&[u8]>(last..),
        };
        for row in range.ok()?.rev() {
            let (key, value) = row.ok()?;
            let is_ordered = rows.last().is_none_or(|(next, _)| key.value() < &**next);
            if key.value() <= last || !is_ordered {
                return None;
            }
            rows.push((key.value().to_vec(), value.value().to_vec()));
            if rows.len() == BATCH_ROWS {
                return Some(ScanEnd::More);
            }
        }
        Some(ScanEnd::Done)
    });
    (rows, end.unwrap_or(ScanEnd::Damaged))
}

fn is_readable_from(damaged: &ReadOnlyDatabase, from: &[u8]) -> bool {
    let found = try_read(|| {
        let transaction = damaged.begin_read().ok()?;
        let table = transaction.open_table(ROWS).ok()?;
        let row = table.range::<&[u8]>(from..).ok()?.next()?;
        row.ok().map(|_| ())
    });
    found.is_some()
}

/// Returns the smallest key greater than `key`.
fn next_key(key: &[u8]) -> Vec<u8> {
    let mut next = key.to_vec();
    next.push(0);
    next
}

/// Returns keys greater than `key` at increasing distances, by incrementing ever shorter prefixes.
fn successors(key: &[u8]) -> impl Iterator<Item = Vec<u8>> + '_ {
    (0..key.len()).rev().filter_map(|last| {
        let mut next = key[..=last].to_vec();
        next[last] = next[last].checked_add(1)?;
        Some(next)
    })
}

fn write(
    into: &Database,
    rows: &[Row],
    report: &mut SalvageReport,
    bytes: &mut u64,
) -> Result<(), StoreError> {
    let transaction = into.begin_write().map_err(store_error)?;
    let mut table = transaction.open_table(ROWS).map_err(store_error)?;
    for (key, value) in rows {
        let before = table.insert(&**key, &**value).map_err(store_error)?;
        if before.is_none() {
            report.rows += 1;
            *bytes += (key.len() + value.len()) as u64;
        }
    }
    drop(table);
    let mut counts = transaction.open_table(COUNTS).map_err(store_error)?;
    for (name, count) in [("entries", report.rows), ("bytes", *bytes)] {
        counts.insert(name, count).map_err(store_error)?;
    }
    drop(counts);
    transaction.commit().map_err(store_error)
}
