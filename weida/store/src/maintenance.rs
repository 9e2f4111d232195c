//! Returns space: checkpoints, compaction and the deletion of segments.
//!
//! A segment is deleted only after both copies of a checkpoint say that no row needs it.

use std::sync::Arc;

use crate::checkpoint::COPIES;
use crate::index::{LOST, Segment, nth_key};
use crate::record::SegmentName;
use crate::{Displaced, Error, Write, Writer};

pub(crate) const RESERVE: &str = "reserve";

/// The ticks between two syncs of the `head` file. Each costs a page of flash, like a sync of the log.
const HEAD_TICKS: u8 = 30;
/// The ticks without a removal after which a segment no longer counts as being drained.
const COLD_TICKS: u8 = 5;
/// The mean distance between breaks in runs below which sorting a segment pays off.
const SORTED_BREAK_BYTES: u64 = 16 << 10;

impl Writer {
    /// Syncs everything that is not synced yet. Call this about once a second.
    ///
    /// # Errors
    /// Fails like [`sync`](Self::sync).
    pub fn tick(&mut self) -> Result<(), Error> {
        self.tick_without_sync();
        self.sync()?;
        self.ticks_since_head += 1;
        if self.ticks_since_head >= HEAD_TICKS {
            self.ticks_since_head = 0;
            self.sync_head();
        }
        Ok(())
    }

    /// Lets a second pass for the choice of segments to compact. Call this in place of
    /// [`tick`](Self::tick) to sync less often.
    pub fn tick_without_sync(&mut self) {
        for segment in self.reader.0.state.write().index.segments.values_mut() {
            segment.idle_ticks = segment.idle_ticks.saturating_add(1);
        }
    }

    /// Compacts at most one segment, and deletes those that are no longer needed. Returns whether
    /// there may be more to do. `is_short_of_space` trades more copying for less wasted space.
    ///
    /// # Errors
    /// Fails on an I/O error, which affects no row.
    pub fn maintain(&mut self, is_short_of_space: bool) -> Result<bool, Error> {
        self.check()?;
        let is_urgent = is_short_of_space || self.has_unlogged_removals;
        let segment_bytes = self.reader.0.options.segment_bytes;
        if self.active_is_wasteful(is_urgent) {
            self.seal()?;
        }
        let state = self.reader.0.state.read();
        let dead = self.dead_segments(&state.index.segments);
        let dead_bytes: u64 = dead.iter().map(|id| state.index.segments[id].len).sum();
        // The cost of checkpoints stays proportional to what they save.
        let is_due = state.needs_checkpoint
            || self.replay_bytes >= 4 * segment_bytes.max(self.checkpoint_bytes)
            || (dead_bytes > 0 && (is_urgent || dead_bytes >= 2 * self.checkpoint_bytes));
        let is_large = state.index.segments.len() > 1 && state.index.bytes > segment_bytes;
        drop(state);
        if is_due {
            self.checkpoint()?;
        }
        self.delete_obsolete()?;
        let victim = self.pick_victim(is_urgent);
        if let Some(victim) = victim {
            match self.compact(victim) {
                Err(error) if error.is_disk_full() => {
                    self.release_reserve()?;
                    self.compact(victim)?;
                    self.checkpoint()?;
                }
                result => result?,
            }
        }
        if is_large && !self.has_reserve {
            self.has_reserve = self.fill_reserve().is_ok();
        }
        Ok(victim.is_some())
    }

    /// Removes the rows whose records were found damaged, and rewrites the damaged segments.
    ///
    /// # Errors
    /// Fails on an I/O error. The call can be repeated.
    pub fn discard_damage(&mut self) -> Result<(), Error> {
        while self.maintain(false)? {}
        let lost = self.reader.0.state.read().index.runs_in(LOST);
        let keys = lost.iter();
        let keys = keys.flat_map(|(first, run)| (0..run.rows).map(|step| nth_key(first, step)));
        let keys: Vec<_> = keys.collect();
        self.append([keys.iter().map(|key| Write::Delete(key))])?;
        self.checkpoint()
    }

    /// Returns the names of the files that another process has deleted. Without `includes_closed`,
    /// this checks only the files that the writer has open, which is quick.
    ///
    /// # Errors
    /// Fails while the files are moved or replaced. The caller must not use the writer meanwhile.
    pub fn deleted_files(&self, includes_closed: bool) -> Result<Vec<String>, Displaced> {
        let mut closed = Vec::new();
        if includes_closed {
            let state = self.reader.0.state.read();
            let segments = state.index.segments.iter();
            let segments = segments.filter(|(first, segment)| {
                segment.len > 0 && !segment.is_damaged && !self.is_active(**first)
            });
            closed.extend(segments.map(|(first, _)| state.index.name(*first).file()));
            closed.extend(COPIES.map(str::to_owned));
        }
        self.reader.0.fs.deleted(closed)
    }

    /// Makes the folder a complete store again after files were deleted. The rows of closed
    /// segments that are gone are reported as lost, and all others are kept.
    ///
    /// # Errors
    /// Fails on an I/O error. The call can be repeated.
    pub fn restore_files(&mut self) -> Result<(), Error> {
        self.check()?;
        let shared = Arc::clone(&self.reader.0);
        shared.fs.restore()?;
        self.had_deleted_files = true;
        self.has_reserve = false;
        let deleted = self.deleted_files(true).map_err(std::io::Error::other)?;
        for name in deleted.iter().filter_map(|file| SegmentName::parse(file)) {
            self.reader.verify_segment(name.first)?;
        }
        self.checkpoint()?;
        Ok(shared.fs.sync()?)
    }

    fn is_active(&self, first: u64) -> bool {
        (self.active.as_ref()).is_some_and(|active| active.name.first == first)
    }

    fn active_is_wasteful(&self, is_urgent: bool) -> bool {
        let state = self.reader.0.state.read();
        let active = self.active.as_ref();
        let active = active.and_then(|active| state.index.segments.get(&active.name.first));
        active.is_some_and(|segment| {
            let waste = segment.len.saturating_sub(segment.live_bytes);
            let segment_bytes = self.reader.0.options.segment_bytes;
            segment.is_damaged
                || (segment.rows == 0 && waste >= segment_bytes / 2)
                || (is_urgent && waste >= segment.live_bytes.max(segment_bytes / 16))
        })
    }

    fn dead_segments<'a>(
        &self,
        segments: impl IntoIterator<Item = (&'a u64, &'a Segment)>,
    ) -> Vec<u64> {
        let segments = segments.into_iter();
        let dead =
            segments.filter(|(first, segment)| segment.rows == 0 && !self.is_active(**first));
        dead.map(|(first, _)| *first).collect()
    }

    /// Returns the emptiest segment that is worth copying.
    fn pick_victim(&self, is_urgent: bool) -> Option<u64> {
        let options = &self.reader.0.options;
        let state = self.reader.0.state.read();
        let segments = state.index.segments.iter();
        let candidates = segments.filter(|(id, segment)| segment.rows > 0 && !self.is_active(**id));
        let (len, live) = candidates
            .clone()
            .fold((0, 0), |(len, live), (_, segment)| {
                (len + segment.len, live + segment.live_bytes)
            });
        let is_bloated = len > 2 * live + 2 * options.segment_bytes;
        let needs_sorting = state.index.runs.len() > options.max_index_entries;
        // Every start leaves a short segment. They are merged, unless there is only one.
        let min_len = match candidates.clone().nth(1) {
            Some(_) => options.segment_bytes / 16,
            None => 0,
        };
        let is_worthwhile = |segment: &Segment| {
            // A segment that is being drained will soon be dead without any copying.
            let is_cold = segment.idle_ticks >= COLD_TICKS;
            let is_sparse = segment.live_bytes * 2 < segment.len;
            segment.is_damaged
                || (is_sparse && (is_cold || is_bloated))
                || (is_cold && is_urgent && segment.live_bytes * 4 < segment.len * 3)
                || (is_cold && segment.len < min_len)
                || (needs_sorting && segment.breaks > 1 + segment.len / SORTED_BREAK_BYTES)
        };
        let worthwhile = candidates.filter(|(_, segment)| is_worthwhile(segment));
        let emptiest = worthwhile.min_by_key(|(_, segment)| segment.live_bytes);
        emptiest.map(|(first, _)| *first)
    }

    /// Appends the rows of a segment again, in key order, which leaves the segment dead.
    fn compact(&mut self, segment: u64) -> Result<(), Error> {
        let name = self.reader.0.state.read().index.name(segment);
        let mut rows = Vec::new();
        self.reader
            .read_segment(name, |key, value| rows.push((key, value)))?;
        self.append([rows.iter().map(|(key, value)| Write::Put(key, value))])
    }

    pub(crate) fn checkpoint(&mut self) -> Result<(), Error> {
        match self.write_checkpoint() {
            Err(error) if error.is_disk_full() => {
                self.release_reserve()?;
                self.write_checkpoint()
            }
            result => result,
        }
    }

    fn write_checkpoint(&mut self) -> Result<(), Error> {
        self.finish_repair()?;
        self.sync_log()?;
        let shared = Arc::clone(&self.reader.0);
        let mut state = shared.state.write();
        state.generation += 1;
        state.open_segment = self.active.as_ref().map_or(0, |active| active.name.first);
        drop(state);
        let state = shared.state.read();
        let lost = state.lost;
        let dead = self.dead_segments(&state.index.segments);
        let mut data = state.encode(&dead);
        drop(state);
        // The padding lets the index grow a little on a full disk.
        let step = (shared.options.segment_bytes / 256).max(1) as usize;
        data.resize((data.len() + step / 2).next_multiple_of(step), 0);
        for _ in COPIES {
            let file = shared.fs.open(COPIES[self.stale_copy])?;
            file.write(0, &data)?;
            file.truncate(data.len() as u64)?;
            file.sync()?;
            if self.checkpoint_bytes == 0 {
                shared.fs.sync()?; // The file may be new.
            }
            self.stale_copy = 1 - self.stale_copy;
        }
        self.checkpoint_bytes = data.len() as u64;
        self.replay_bytes = 0;
        self.has_unlogged_removals = false;
        let mut state = shared.state.write();
        state.needs_checkpoint = state.lost != lost;
        state.needs_mark = false;
        for first in dead {
            self.obsolete.push(state.index.name(first));
            state.index.segments.remove(&first);
        }
        drop(state);
        self.delete_obsolete()
    }

    fn delete_obsolete(&mut self) -> Result<(), Error> {
        let shared = &self.reader.0;
        // After a restart, only one copy of the checkpoint may be recent enough.
        if self.obsolete.is_empty() || self.checkpoint_bytes == 0 || shared.fs.is_pinned() {
            return Ok(());
        }
        // Waits for the reads that may still use the segments. Later ones cannot find them.
        drop(shared.files.write());
        while let Some(name) = self.obsolete.last() {
            shared.fs.remove(&name.file())?;
            self.obsolete.pop();
        }
        Ok(())
    }

    /// Occupies enough space to compact any sparse segment.
    fn fill_reserve(&self) -> Result<(), Error> {
        let shared = &self.reader.0;
        let len = shared.options.segment_bytes / 8 * 5;
        if shared.fs.read(RESERVE, len - 1, 1)?.is_empty() {
            shared.fs.open(RESERVE)?.write(0, &vec![0; len as usize])?;
        }
        Ok(())
    }

    fn release_reserve(&mut self) -> Result<(), Error> {
        self.has_reserve = false;
        self.reader.0.fs.remove(RESERVE)?;
        Ok(self.reader.0.fs.sync()?)
    }
}
