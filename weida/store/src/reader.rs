//! Lookups, scans and verification.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::checkpoint::State;
use crate::correction::correct;
use crate::index::{LOST, Run, distance, nth_key};
use crate::record::{Change, SegmentName, records};
use crate::{Damage, DamageKind, Error, FileSystem, Options, recovery};

/// A handle for reading a store. Reads see every batch that has been appended.
#[derive(Debug, Clone)]
pub struct Reader(pub(crate) Arc<Shared>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) options: Options,
    pub(crate) state: RwLock<State>,
    /// Held shared from a lookup in the index to the end of the read, and exclusively to delete
    /// segments.
    pub(crate) files: RwLock<()>,
}

/// A key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value, or `None` if its record is damaged. Such a row stays until it is removed.
    pub value: Option<Bytes>,
}

/// The rows in a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The number of rows.
    pub rows: u64,
    /// The size of their values, estimated like [`Usage::bytes`].
    pub value_bytes: u64,
    /// The highest key.
    pub last: Bytes,
}

/// The size of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The number of rows.
    pub rows: u64,
    /// The size of all keys and values. Rows that share an index entry count with their mean size.
    pub bytes: u64,
    /// The number of segments.
    pub segments: usize,
    /// The number of entries in the index.
    pub index_entries: usize,
    /// The number of records that were lost to damage since the store was created.
    pub lost_records: u64,
}

impl Reader {
    pub(crate) fn new(fs: Arc<dyn FileSystem>, options: Options, state: State) -> Self {
        Self(Arc::new(Shared {
            fs,
            options,
            state: RwLock::new(state),
            files: RwLock::new(()),
        }))
    }

    /// Opens a snapshot of a store without changing any file. If another process is writing to the
    /// store, `fs` must be [pinned](crate::Directory::pinned).
    ///
    /// # Errors
    /// Fails like [`Writer::open`](crate::Writer::open), and if the folder has no store.
    pub fn open(fs: Arc<dyn FileSystem>, options: Options) -> Result<Self, Error> {
        let recovered = recovery::recover(&*fs, &options, true)?;
        if recovered.is_new {
            return Err(Error::Missing);
        }
        let reader = Self::new(fs, options, recovered.state);
        for segment in recovered.short_segments {
            reader.verify_segment(segment)?;
        }
        Ok(reader)
    }

    /// Returns the size of the store.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let state = self.0.state.read();
        Usage {
            rows: state.index.rows,
            bytes: state.index.bytes,
            segments: state.index.segments.len(),
            index_entries: state.index.runs.len(),
            lost_records: state.lost,
        }
    }

    /// Summarizes the rows in `start..end` without reading them.
    #[must_use]
    pub fn summarize(&self, start: &[u8], end: Option<&[u8]>) -> Option<Summary> {
        let state = self.0.state.read();
        let mut rows = 0;
        let mut value_bytes = 0;
        let mut last = None;
        for (first, skipped, run) in state.index.range(start, end) {
            rows += run.rows;
            value_bytes += run.bytes.saturating_sub(run.rows * first.len() as u64);
            last = Some((first, skipped + run.rows - 1));
        }
        last.map(|(first, steps)| Summary {
            rows,
            value_bytes,
            last: nth_key(first, steps).into(),
        })
    }

    /// Reads one row.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Row>, Error> {
        let end = [key, &[0]].concat();
        Ok(self.scan(key, Some(&end), 1)?.pop())
    }

    /// Reads up to `limit` rows of `start..end` in key order, from one snapshot.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn scan(&self, start: &[u8], end: Option<&[u8]>, limit: usize) -> Result<Vec<Row>, Error> {
        self.read(start, end, limit as u64, u64::MAX)
    }

    /// Reads the rows from `start` on until they amount to about `bytes`.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn scan_bytes(&self, start: &[u8], bytes: u64) -> Result<Vec<Row>, Error> {
        self.read(start, None, u64::MAX, bytes)
    }

    /// Like [`scan`](Self::scan), but stops when the rows amount to about `max_bytes`.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn scan_page(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
        max_bytes: u64,
    ) -> Result<Vec<Row>, Error> {
        self.read(start, end, limit as u64, max_bytes)
    }

    fn read(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        mut max_rows: u64,
        mut max_bytes: u64,
    ) -> Result<Vec<Row>, Error> {
        let _files = self.0.files.read();
        let mut parts = Vec::new();
        let state = self.0.state.read();
        for (first, skipped, run) in state.index.range(start, end) {
            if max_rows == 0 || max_bytes == 0 {
                break;
            }
            let run = run.slice(0, run.rows.min(max_rows));
            max_rows -= run.rows;
            max_bytes = max_bytes.saturating_sub(run.bytes);
            parts.push((state.index.name(run.segment), nth_key(first, skipped), run));
        }
        drop(state);
        let mut rows = Vec::new();
        for (name, first, run) in parts {
            let mut span = match run.segment {
                LOST => Vec::new(),
                _ => self
                    .0
                    .fs
                    .read(&name.file(), run.start, run.end - run.start)?,
            };
            let mut found = values(name, &first, &run, &span);
            if found.contains(&None) {
                self.correct(name, run.start, &mut span);
                found = values(name, &first, &run, &span);
            }
            self.report(DamageKind::Lost, name, self.mark_lost(&first, &run, &found));
            rows.extend((0..).zip(found).map(|(step, value)| Row {
                key: nth_key(&first, step).into(),
                value: value.map(Bytes::copy_from_slice),
            }));
        }
        Ok(rows)
    }

    /// Checks every record, and reports the damaged rows. `progress` receives the number of checked
    /// segments and their total.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn verify(
        &self,
        mut progress: impl FnMut(u64, u64) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let segments: Vec<u64> = self.0.state.read().index.segments.keys().copied().collect();
        for (done, segment) in (1..).zip(&segments) {
            self.verify_segment(*segment)?;
            if progress(done, segments.len() as u64).is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn verify_segment(&self, first: u64) -> Result<(), Error> {
        let _files = self.0.files.read();
        let Some(segment) = self.0.state.read().index.segments.get(&first).copied() else {
            return Ok(());
        };
        let name = segment.name;
        let data = self.0.fs.read(&name.file(), 0, segment.len)?;
        let intact = records(name, 0, &data).map(|record| record.end() - record.offset);
        if intact.sum::<u64>() < segment.len {
            self.read_segment(name, |_, _| ())?;
            self.0.state.write().index.mark_damaged(first);
        }
        Ok(())
    }

    /// Visits the intact rows of a segment in key order, and reports the others.
    pub(crate) fn read_segment(
        &self,
        name: SegmentName,
        mut visit: impl FnMut(Box<[u8]>, Bytes),
    ) -> Result<(), Error> {
        let runs = self.0.state.read().index.runs_in(name.first);
        let mut data = self.0.fs.read(&name.file(), 0, u64::MAX)?;
        self.correct(name, 0, &mut data);
        let data = Bytes::from(data);
        let clamp = |offset: u64| offset.min(data.len() as u64) as usize;
        let mut lost = 0;
        for (first, run) in runs {
            let values = values(name, &first, &run, &data[clamp(run.start)..clamp(run.end)]);
            lost += self.mark_lost(&first, &run, &values);
            for (step, value) in (0..).zip(values) {
                if let Some(value) = value {
                    visit(nth_key(&first, step), data.slice_ref(value));
                }
            }
        }
        self.report(DamageKind::Lost, name, lost);
        Ok(())
    }

    /// Corrects flipped bits in `data`, which was read at `offset` of a segment.
    fn correct(&self, name: SegmentName, offset: u64, data: &mut [u8]) {
        let corrected = correct(&self.0.options, name, offset, data, u64::MAX);
        if corrected > 0 && self.0.state.write().index.mark_damaged(name.first) {
            self.report(DamageKind::Corrected, name, corrected);
        }
    }

    /// Marks the rows of `run` that have no value, and returns how many were not marked before.
    fn mark_lost(&self, first: &[u8], run: &Run, values: &[Option<&[u8]>]) -> u64 {
        if run.segment == LOST || values.iter().all(Option::is_some) {
            return 0;
        }
        let mut state = self.0.state.write();
        let mut lost = 0;
        for (step, _) in (0..).zip(values).filter(|(_, value)| value.is_none()) {
            let key = nth_key(first, step);
            // The row may have been replaced during the read.
            let span = |run: &Run| (run.segment, run.start, run.end);
            if state.index.find(&key).map(span) == Some(span(run)) {
                state.index.mark_lost(&key);
                state.record_loss(1);
                lost += 1;
            }
        }
        state.index.mark_damaged(run.segment);
        lost
    }

    fn report(&self, kind: DamageKind, name: SegmentName, records: u64) {
        if records > 0 {
            (self.0.options.on_damage)(&Damage {
                kind,
                file: name.file(),
                records,
            });
        }
    }
}

/// Finds the value of each row of a run in its span.
fn values<'a>(name: SegmentName, first: &[u8], run: &Run, span: &'a [u8]) -> Vec<Option<&'a [u8]>> {
    let mut values = vec![None; run.rows as usize];
    for record in records(name, run.start, span) {
        if let Change::Put(value) = record.change
            && let Some(step) = distance(first, &record.key).filter(|step| *step < run.rows)
        {
            values[step as usize] = Some(value);
        }
    }
    values
}
