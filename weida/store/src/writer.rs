//! Appends batches to the log and syncs them.

use std::io;
use std::sync::Arc;

use crate::checkpoint::{COPIES, HEAD, encode_head};
use crate::fs::PAGE_BYTES;
use crate::groups::{GroupOf, GroupSizes};
use crate::index::{Segment, distance};
use crate::prefix::{Key, PrefixVote};
use crate::record::{Change, Record, SegmentName};
use crate::recovery::{self, Recovered};
use crate::{Error, File, FileSystem, Options, Reader};

/// The capacity of the encoding buffer that is kept between appends.
const BUFFER_BYTES: usize = 1 << 20;

/// One change of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write<'a> {
    /// Sets the value of a key.
    Put(&'a [u8], &'a [u8]),
    /// Removes a key.
    Delete(&'a [u8]),
}

/// The only writer of a store. Dropping it without [`close`](Self::close) is like a crash.
#[derive(Debug)]
pub struct Writer {
    pub(crate) reader: Reader,
    /// The segment that is appended to. It is created by the first append.
    pub(crate) active: Option<ActiveSegment>,
    head: Option<Box<dyn File>>,
    head_is_synced: bool,
    pub(crate) ticks_since_head: u8,
    log_is_synced: bool,
    /// Whether removals are only in the index, because the disk did not take their records.
    pub(crate) has_unlogged_removals: bool,
    /// Whether files were deleted under this writer, so that the next one reports its losses too.
    pub(crate) had_deleted_files: bool,
    sync_failure: Option<io::ErrorKind>,
    /// The copy of the checkpoint to overwrite first.
    pub(crate) stale_copy: usize,
    pub(crate) checkpoint_bytes: u64,
    /// The size of the records after the checkpoint.
    pub(crate) replay_bytes: u64,
    /// The segments that wait for deletion.
    pub(crate) obsolete: Vec<SegmentName>,
    pub(crate) has_reserve: bool,
    /// What must be done before the first write. It waits while the disk is read-only.
    repair: Option<Repair>,
    /// Chooses the prefix of the next segment.
    vote: PrefixVote,
    buffer: Vec<u8>,
}

/// The changes that make a recovered store ready for writes.
#[derive(Debug, Clone, Copy)]
struct Repair {
    /// See [`Recovered::last`].
    last: Option<(SegmentName, Option<u64>)>,
    has_checkpoint: bool,
}

#[derive(Debug)]
pub(crate) struct ActiveSegment {
    pub(crate) name: SegmentName,
    file: Box<dyn File>,
    len: u64,
    /// The length of the file, including the zeros after the last record.
    padded_len: u64,
    /// Whether a part of a failed write may follow the last record.
    has_failed_write: bool,
}

impl Writer {
    /// Opens the store in a folder, or creates it if the folder has none. This reads the checkpoint
    /// and the log after it. Use [`Reader::verify`] to check the rest.
    ///
    /// A store of an earlier release is marked with this release's
    /// [`FORMAT_VERSION`](crate::FORMAT_VERSION). An existing store also opens on a read-only disk,
    /// and takes writes once the disk does.
    ///
    /// # Errors
    /// Fails on an I/O error, and if the store is unreadable, incomplete or of a later version.
    pub fn open(fs: Arc<dyn FileSystem>, options: Options) -> Result<Self, Error> {
        let mut recovered = recovery::recover(&*fs, &options, false)?;
        let repair = Repair {
            last: recovered.last,
            has_checkpoint: recovered.state.generation > 0,
        };
        let is_new = recovered.is_new;
        let short_segments = std::mem::take(&mut recovered.short_segments);
        let mut writer = Self::new(fs, options, recovered);
        writer.repair = Some(repair);
        match writer.finish_repair() {
            Err(error) if error.is_read_only() && !is_new => {}
            result => result?,
        }
        for segment in short_segments {
            writer.reader.verify_segment(segment)?;
        }
        if writer.reader.0.state.read().needs_checkpoint {
            match writer.checkpoint() {
                // The store must open on a full disk, so that it can drain.
                Err(error) if (error.is_disk_full() || error.is_read_only()) && !is_new => {}
                result => result?,
            }
        }
        if writer.repair.is_none() {
            // This also allocates the file while the disk still has room.
            writer.write_head();
        }
        Ok(writer)
    }

    pub(crate) fn finish_repair(&mut self) -> Result<(), Error> {
        let Some(repair) = self.repair else {
            return Ok(());
        };
        let shared = &self.reader.0;
        if let Some((name, cut)) = repair.last {
            // After a kill, the replayed records may not have reached the disk yet.
            let file = shared.fs.open(&name.file())?;
            if let Some(len) = cut {
                file.truncate(len)?;
            }
            file.sync()?;
            // The next segment will have this sequence number.
            if name.first == shared.state.read().next_sequence {
                shared.fs.remove(&name.file())?;
                shared.state.write().index.segments.remove(&name.first);
            }
        }
        if repair.has_checkpoint {
            // A kill can leave this copy unsynced, and the other one is overwritten next.
            shared.fs.open(COPIES[1 - self.stale_copy])?.sync()?;
        }
        shared.fs.sync()?;
        self.repair = None;
        Ok(())
    }

    pub(crate) fn new(fs: Arc<dyn FileSystem>, options: Options, recovered: Recovered) -> Self {
        Self {
            reader: Reader::new(fs, options, recovered.state),
            active: None,
            head: None,
            head_is_synced: true,
            ticks_since_head: 0,
            log_is_synced: true,
            has_unlogged_removals: false,
            had_deleted_files: false,
            sync_failure: None,
            stale_copy: recovered.stale_copy,
            checkpoint_bytes: 0,
            replay_bytes: recovered.replayed_bytes,
            obsolete: recovered.obsolete,
            has_reserve: false,
            repair: None,
            vote: PrefixVote::default(),
            buffer: Vec::new(),
        }
    }

    /// Returns the store's reader.
    #[must_use]
    pub const fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Counts the size of each group of rows, and keeps it current from now on. Sizes are estimated
    /// like [`Usage::bytes`](crate::Usage::bytes).
    pub fn count_groups(&mut self, group_of: GroupOf) {
        let index = &mut self.reader.0.state.write().index;
        index.groups = GroupSizes::new(group_of);
        for (first, run) in &index.runs {
            index.groups.add(first, run.bytes);
        }
    }

    /// Passes the [sizes of the groups](Self::count_groups) to `read`, which must not call the store.
    pub fn with_groups<T>(&self, read: impl FnOnce(&GroupSizes) -> T) -> T {
        read(&self.reader.0.state.read().index.groups)
    }

    /// Appends batches with one write. They are visible at once, and durable after the next
    /// [`sync`](Self::sync). A crash keeps a prefix of the unsynced batches, each completely.
    ///
    /// Batches that only remove keys succeed on a full or read-only disk too.
    ///
    /// # Errors
    /// After an error, no batch is visible, but some may appear after a crash.
    pub fn append<'a>(
        &mut self,
        batches: impl IntoIterator<Item = impl IntoIterator<Item = Write<'a>>>,
    ) -> Result<(), Error> {
        self.check()?;
        let mut records = Vec::new();
        for batch in batches {
            push_batch(&mut records, batch);
        }
        if records.is_empty() {
            return Ok(());
        }
        let only_removes =
            (records.iter()).all(|record| matches!(record.change, Change::Delete(_)));
        if !(only_removes && self.has_unlogged_removals) {
            match self.write(&mut records) {
                Err(error) if only_removes && (error.is_disk_full() || error.is_read_only()) => {}
                result => return result,
            }
        }
        self.has_unlogged_removals = true;
        let mut state = self.reader.0.state.write();
        for record in &records {
            if let Change::Delete(count) = record.change {
                state.index.remove(&record.key, count.into());
            }
        }
        Ok(())
    }

    fn write(&mut self, records: &mut [Record<'_>]) -> Result<(), Error> {
        self.finish_repair()?;
        // The disk was full or read-only when the store was opened.
        if self.reader.0.state.read().needs_mark {
            self.checkpoint()?;
        }
        self.undo_failed_write()?;
        let segment_bytes = self.reader.0.options.segment_bytes;
        if (self.active.as_ref()).is_some_and(|active| active.len >= segment_bytes) {
            self.seal()?;
        }
        for record in &*records {
            self.vote.add(&record.key);
        }
        let mut active = match self.active.take() {
            Some(active) => active,
            None => self.create_segment()?,
        };
        let result = self.write_to(&mut active, records);
        self.active = Some(active);
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES);
        if result.is_err() {
            let _: Result<(), Error> = self.undo_failed_write(); // The next write tries again.
        }
        result
    }

    /// Cuts off a failed write, so that no part of it comes back mixed with later records.
    fn undo_failed_write(&mut self) -> Result<(), Error> {
        let Some(active) = self
            .active
            .as_mut()
            .filter(|active| active.has_failed_write)
        else {
            return Ok(());
        };
        active.file.truncate(active.len)?;
        active.padded_len = active.len;
        active.has_failed_write = false;
        let synced = active.file.sync();
        self.synced(synced)
    }

    fn write_to(
        &mut self,
        active: &mut ActiveSegment,
        records: &mut [Record<'_>],
    ) -> Result<(), Error> {
        let mut end = active.len;
        let mut sequence = self.reader.0.state.read().next_sequence;
        records[0].follows_sync = self.log_is_synced;
        for record in &mut *records {
            record.offset = end;
            record.sequence = sequence;
            record.key = record.key.shortened(active.name.prefix);
            record.encode(active.name, &mut self.buffer)?;
            end = record.end();
            sequence += 1;
        }
        if let Err(error) = active.file.write(active.len, &self.buffer) {
            active.has_failed_write = true;
            return Err(error.into());
        }
        // A sync is cheaper if the file's length has not changed, so small writes go into zeros
        // that were written ahead.
        let written = end - active.len;
        let padding = self.reader.0.options.segment_bytes / 32;
        if end > active.padded_len && written < padding / 8 {
            let _: io::Result<()> = write_zeros(&*active.file, end, end + padding);
            active.padded_len = end + padding;
        }
        active.len = end;
        self.replay_bytes += written;
        self.log_is_synced = false;
        let mut state = self.reader.0.state.write();
        state.next_sequence = sequence;
        if let Some(segment) = state.index.segments.get_mut(&active.name.first) {
            segment.len = end;
        }
        for record in records {
            state.index.apply(active.name.first, record);
        }
        Ok(())
    }

    fn create_segment(&mut self) -> Result<ActiveSegment, Error> {
        let fs = Arc::clone(&self.reader.0.fs);
        let name = SegmentName {
            first: self.reader.0.state.read().next_sequence,
            salt: fs.random(),
            prefix: std::mem::take(&mut self.vote).winner,
        };
        let file = fs.open(&name.file())?;
        self.open_head();
        self.synced(fs.sync())?;
        let segment = Segment {
            name,
            ..Segment::default()
        };
        (self.reader.0.state.write().index.segments).insert(name.first, segment);
        Ok(ActiveSegment {
            name,
            file,
            len: 0,
            padded_len: 0,
            has_failed_write: false,
        })
    }

    /// Ends the active segment, unless it is empty.
    pub(crate) fn seal(&mut self) -> Result<(), Error> {
        self.undo_failed_write()?;
        self.sync_log()?;
        if let Some(active) = self.active.take_if(|active| active.len > 0)
            && active.padded_len > active.len
        {
            let _: io::Result<()> = active.file.truncate(active.len); // Padding does no harm.
        }
        Ok(())
    }

    /// Makes all appended batches durable.
    ///
    /// # Errors
    /// After an error, the batches stay visible, but a crash may undo them.
    pub fn sync(&mut self) -> Result<(), Error> {
        if self.has_unlogged_removals {
            self.checkpoint()
        } else {
            self.sync_log()
        }
    }

    pub(crate) fn sync_log(&mut self) -> Result<(), Error> {
        self.check()?;
        if self.log_is_synced {
            return Ok(());
        }
        let Some(active) = &self.active else {
            return Ok(());
        };
        self.synced(active.file.sync())?;
        self.log_is_synced = true;
        self.write_head();
        Ok(())
    }

    fn open_head(&mut self) {
        if self.head.is_none() {
            self.head = self.reader.0.fs.open(HEAD).ok();
        }
    }

    /// Records that the whole log is synced. An old or missing head only hides a later loss of the
    /// tail, so errors are ignored and the file is synced lazily.
    fn write_head(&mut self) {
        self.open_head();
        if let Some(head) = &self.head {
            let synced = self.reader.0.state.read().next_sequence;
            self.head_is_synced = head.write(0, &encode_head(synced)).is_err();
        }
    }

    pub(crate) fn sync_head(&mut self) {
        if let Some(head) = self.head.as_ref()
            && !self.head_is_synced
        {
            self.head_is_synced = head.sync().is_ok();
        }
    }

    /// Syncs the log and writes a checkpoint, so that the next start replays nothing.
    ///
    /// # Errors
    /// Fails on an I/O error. The next start then recovers as after a crash.
    pub fn close(mut self) -> Result<(), Error> {
        self.seal()?;
        if !self.had_deleted_files {
            self.reader.0.state.write().recently_lost = 0;
        }
        self.checkpoint()
    }

    /// Stops the writer for good if a sync has failed.
    fn synced(&mut self, result: io::Result<()>) -> Result<(), Error> {
        result.map_err(|error| {
            self.sync_failure = Some(error.kind());
            Error::SyncFailed(error)
        })
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        (self.sync_failure).map_or(Ok(()), |kind| Err(Error::SyncFailed(kind.into())))
    }
}

/// Fills a range of `file` with zeros, page by page. After one large write, Linux would cache the range
/// as one folio, and count all of it as written at each later sync.
fn write_zeros(file: &dyn File, mut start: u64, end: u64) -> io::Result<()> {
    while start < end {
        let len = (PAGE_BYTES - start as usize % PAGE_BYTES).min((end - start) as usize);
        file.write(start, &[0; PAGE_BYTES][..len])?;
        start += len as u64;
    }
    Ok(())
}

/// Adds the records of a batch. Removals of consecutive keys share a record.
fn push_batch<'a>(records: &mut Vec<Record<'a>>, batch: impl IntoIterator<Item = Write<'a>>) {
    for write in batch {
        let (key, change) = match write {
            Write::Put(key, value) => (key, Change::Put(value)),
            Write::Delete(key) => (key, Change::Delete(1)),
        };
        if let Some(last) = records.last_mut().filter(|last| !last.ends_batch)
            && let (Change::Delete(count), Change::Delete(_)) = (&mut last.change, change)
            && distance(&last.key, key) == Some(u64::from(*count))
        {
            *count += 1;
            continue;
        }
        records.push(Record {
            key: Key::Whole(key),
            change,
            offset: 0,
            sequence: 0,
            ends_batch: false,
            follows_sync: false,
        });
    }
    if let Some(last) = records.last_mut() {
        last.ends_batch = true;
    }
}
