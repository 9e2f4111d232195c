//! Converts the redb file of earlier versions into a log.
//!
//! The file is deleted only when the log is complete, and the log is used only when the file is
//! gone. A migration that is interrupted therefore starts again.
//!
//! A damaged page may still hold many intact values, or may point anywhere. Rows are therefore read
//! toward each damaged region from both sides until reading fails. Each row's own checksum is
//! verified later, when the row is used.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::{Database, ReadOnlyDatabase, ReadableDatabase as _, TableDefinition};
use tracing::{info, warn};
use weida_store::{Directory, FolderState, Import, Options, folder_state};

use super::{FolderError, create_store_dir, sync_parent};

pub(super) const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
pub(super) const COUNTS: TableDefinition<'_, &str, u64> = TableDefinition::new("counts");

/// Size of redb's page cache.
const CACHE_BYTES: usize = 16 << 20;
/// Bytes per write while copying.
const PAGE_BYTES: usize = 1 << 20;

type Row = (Vec<u8>, Vec<u8>);

#[derive(Debug, thiserror::Error)]
#[error("{} is too damaged to be converted", .0.display())]
struct DamagedFile(PathBuf);

/// Returns the file of an earlier version that belongs to the store at `folder`.
pub(super) fn old_file(folder: &Path) -> Option<PathBuf> {
    let files = [folder.to_owned(), folder.with_added_extension("redb")];
    files.into_iter().find(|file| file.is_file())
}

/// Frees the name of the folder if the file of an earlier version has it. Returns that file.
pub(super) fn make_way(folder: &Path) -> Result<Option<PathBuf>, FolderError> {
    if folder.is_file() {
        let file = folder.with_added_extension("redb");
        if file.exists() {
            return Err(FolderError::TwoStores(file));
        }
        std::fs::rename(folder, &file)?;
        sync_parent(&file)?;
    }
    Ok(old_file(folder))
}

/// Converts the file of an earlier version, if there is one. Returns the number of lost rows.
pub(super) fn migrate(folder: &Path) -> Result<u64, FolderError> {
    let Some(file) = make_way(folder)? else {
        return Ok(0);
    };
    let fs = Arc::new(Directory::new(folder));
    if folder.exists() && folder_state(&*fs)? == FolderState::InUse {
        return Err(FolderError::TwoStores(file));
    }
    // Tells a lack of permission from damage.
    std::fs::File::open(&file)?;
    let unreadable = || FolderError::Unreadable(DamagedFile(file.clone()).into());
    let database = open(&file).ok_or_else(unreadable)?;
    info!(code = "STO005", file = %file.display(), "converting the store of an earlier version");
    create_store_dir(folder)?;
    let mut import = Import::begin(fs, Options::default(), || Ok(()))?;
    let mut rows = 0;
    let gaps = copy(&database, |page| {
        rows += page.len() as u64;
        import.put(page.iter().map(|(key, value)| (&**key, &**value)))
    })?;
    let expected = try_read(|| {
        let counts = database.begin_read().ok()?.open_table(COUNTS).ok()?;
        Some(counts.get("entries").ok()??.value())
    });
    let lost = expected.unwrap_or(0).saturating_sub(rows).max(gaps);
    if rows == 0 && lost > 0 {
        return Err(unreadable());
    }
    import.finish(lost)?;
    drop(database);
    match lost {
        0 => std::fs::remove_file(&file)?,
        _ => std::fs::rename(&file, file.with_added_extension("damaged"))?,
    }
    sync_parent(&file)?;
    Ok(lost)
}

fn open(file: &Path) -> Option<ReadOnlyDatabase> {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    let read_only = || try_read(|| builder.open_read_only(file).ok());
    read_only().or_else(|| {
        // After a kill, redb must recover the file before it can be read.
        warn!(
            code = "STO005", file = %file.display(),
            "the old store was not closed; if its last commit is damaged, that commit is lost"
        );
        try_read(|| builder.open(file).ok().map(drop))?;
        read_only()
    })
}

/// Runs a read, and treats a panic on a damaged page as a failure.
fn try_read<T>(read: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(read)).ok().flatten()
}

/// Passes every readable row to `write`, and returns the number of damaged regions.
fn copy(
    database: &ReadOnlyDatabase,
    mut write: impl FnMut(&[Row]) -> Result<(), weida_store::Error>,
) -> Result<u64, weida_store::Error> {
    let mut gaps = 0;
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        let (rows, end) = scan(database, (Included(&from), Unbounded), false);
        write(&rows)?;
        let last = rows.last().map_or(from, |(key, _)| key.clone());
        next = match end {
            ScanEnd::Done => None,
            ScanEnd::More => Some([&last[..], &[0]].concat()),
            ScanEnd::Damaged => {
                gaps += 1;
                let after_gap = successors(&last).find(|key| {
                    let (rows, _) = scan(database, (Included(key), Unbounded), false);
                    !rows.is_empty()
                });
                let mut until = after_gap.clone();
                loop {
                    let upper = until.as_deref().map_or(Unbounded, Excluded);
                    let (rows, end) = scan(database, (Excluded(&last), upper), true);
                    write(&rows)?;
                    match (end, rows.last()) {
                        (ScanEnd::More, Some((first, _))) => until = Some(first.clone()),
                        _ => break,
                    }
                }
                after_gap
            }
        };
    }
    Ok(gaps)
}

enum ScanEnd {
    Done,
    More,
    Damaged,
}

/// Reads one page of rows from either end of a range.
fn scan(
    database: &ReadOnlyDatabase,
    range: (Bound<&[u8]>, Bound<&[u8]>),
    is_backward: bool,
) -> (Vec<Row>, ScanEnd) {
    let mut rows: Vec<Row> = Vec::new();
    let end = try_read(|| {
        let table = database.begin_read().ok()?.open_table(ROWS).ok()?;
        let mut entries = table.range::<&[u8]>(range).ok()?;
        let mut bytes = 0;
        while bytes < PAGE_BYTES {
            let entry = match is_backward {
                true => entries.next_back(),
                false => entries.next(),
            };
            let Some(entry) = entry else {
                return Some(ScanEnd::Done);
            };
            let (key, value) = entry.ok()?;
            let (key, value) = (key.value(), value.value());
            // Keys that are out of order could cause an endless loop.
            let is_ordered = rows.last().is_none_or(|(last, _)| match is_backward {
                true => key < &**last,
                false => key > &**last,
            });
            let is_in_range = std::ops::RangeBounds::<[u8]>::contains(&range, key);
            if !is_ordered || !is_in_range || key.len() > weida_store::MAX_KEY_BYTES {
                return None;
            }
            bytes += key.len() + value.len();
            rows.push((key.to_vec(), value.to_vec()));
        }
        Some(ScanEnd::More)
    });
    (rows, end.unwrap_or(ScanEnd::Damaged))
}

/// Returns keys greater than `key` at increasing distances, by incrementing ever shorter prefixes.
fn successors(key: &[u8]) -> impl Iterator<Item = Vec<u8>> + '_ {
    (0..key.len()).rev().filter_map(|last| {
        let mut next = key[..=last].to_vec();
        next[last] = next[last].checked_add(1)?;
        Some(next)
    })
}
