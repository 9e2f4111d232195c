//! The index in memory, which maps runs of consecutive keys to spans of segments.
//!
//! Two keys are consecutive if they differ only in their last eight bytes, and those are
//! consecutive big-endian numbers. Runs never overlap in key order.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::groups::GroupSizes;
use crate::record::{Change, HEADER_BYTES, Record, SegmentName};

/// Maximum size of a span with several rows. Reading one row reads its whole span.
const MAX_SPAN_BYTES: u64 = 64 << 10;
/// Maximum distance between two rows of a run.
const MAX_GAP_BYTES: u64 = 4 << 10;

/// The segment of rows whose record is damaged. Sequence numbers start at 1.
pub(crate) const LOST: u64 = 0;

/// Rows with consecutive keys. The span has exactly one value for each of them, so damage to that
/// record cannot expose an older one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) segment: u64,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) rows: u64,
    /// The size of keys and values. A split divides it by the number of rows.
    pub(crate) bytes: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    /// The offset after the last record.
    pub(crate) len: u64,
    /// The number of runs that were started although the previous key is in this segment too.
    pub(crate) breaks: u64,
    pub(crate) rows: u64,
    /// The size of the records that are still needed, with whole keys.
    pub(crate) live_bytes: u64,
    /// The number of ticks since a row was removed.
    pub(crate) idle_ticks: u8,
    pub(crate) is_damaged: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The runs by first key.
    pub(crate) runs: BTreeMap<Box<[u8]>, Run>,
    /// The segments by first sequence number.
    pub(crate) segments: BTreeMap<u64, Segment>,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) groups: GroupSizes,
    /// The segment of the latest record, and the offset of the first record applied from it.
    tail: (u64, u64),
    /// The fingerprints of the keys that have an outdated value in that segment.
    outdated: HashSet<(u32, u64)>,
}

/// Returns a hash of a key's prefix, and its number.
fn fingerprint(key: &[u8]) -> (u32, u64) {
    key.split_last_chunk().map_or((0, 0), |(prefix, number)| {
        (crc32c::crc32c(prefix), u64::from_be_bytes(*number))
    })
}

/// Returns how many keys `key` comes after `first`, if it belongs to the same sequence.
pub(crate) fn distance(first: &[u8], key: &[u8]) -> Option<u64> {
    match (first.split_last_chunk(), key.split_last_chunk()) {
        (Some((prefix, from)), Some((other, to))) if prefix == other => {
            u64::from_be_bytes(*to).checked_sub(u64::from_be_bytes(*from))
        }
        _ => (first == key).then_some(0),
    }
}

/// Returns the key that comes `steps` keys after `first`.
pub(crate) fn nth_key(first: &[u8], steps: u64) -> Box<[u8]> {
    let mut key = Box::<[u8]>::from(first);
    if let Some(number) = key.last_chunk_mut() {
        *number = u64::from_be_bytes(*number)
            .saturating_add(steps)
            .to_be_bytes();
    }
    key
}

/// Returns how many of the `rows` keys from `first` on are less than `key`.
fn rank(first: &[u8], rows: u64, key: &[u8]) -> u64 {
    let parts = first.split_last_chunk().and_then(|(prefix, number)| {
        Some((u64::from_be_bytes(*number), key.strip_prefix(prefix)?))
    });
    let Some((number, rest)) = parts else {
        return if first < key { rows } else { 0 };
    };
    let mut low = 0;
    let mut high = rows;
    while low < high {
        let middle = low.midpoint(high);
        if (number + middle).to_be_bytes()[..] < *rest {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

impl Run {
    /// Returns the size of the first `rows` rows.
    fn bytes_of(&self, rows: u64) -> u64 {
        (u128::from(self.bytes) * u128::from(rows) / u128::from(self.rows)) as u64
    }

    /// Returns the run of the rows `from..to`.
    pub(crate) fn slice(&self, from: u64, to: u64) -> Self {
        Self {
            rows: to - from,
            bytes: self.bytes_of(to) - self.bytes_of(from),
            ..*self
        }
    }
}

impl Index {
    pub(crate) fn name(&self, first: u64) -> SegmentName {
        let segment = self.segments.get(&first);
        segment.map_or_else(SegmentName::default, |segment| segment.name)
    }

    /// Makes compaction rewrite a segment. Returns whether its damage is new.
    pub(crate) fn mark_damaged(&mut self, first: u64) -> bool {
        let segment = self.segments.get_mut(&first);
        segment.is_some_and(|segment| !std::mem::replace(&mut segment.is_damaged, true))
    }

    /// Returns the last run that starts at or before `key`.
    fn floor(&self, key: &[u8]) -> Option<(&[u8], &Run)> {
        let mut runs = self.runs.range::<[u8], _>((Unbounded, Included(key)));
        runs.next_back().map(|(first, run)| (&**first, run))
    }

    /// Returns the run that contains `key`.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&Run> {
        let (first, run) = self.floor(key)?;
        (distance(first, key)? < run.rows).then_some(run)
    }

    /// Returns the parts of runs within `start..end`. Each consists of the first key of a run, the
    /// number of rows to skip, and the rest of the run.
    pub(crate) fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a [u8], u64, Run)> {
        let from = self.floor(start).map_or(start, |(first, _)| first);
        let runs = self.runs.range::<[u8], _>((Included(from), Unbounded));
        runs.take_while(move |(first, _)| end.is_none_or(|end| ***first < *end))
            .filter_map(move |(first, run)| {
                let from = rank(first, run.rows, start);
                let to = end.map_or(run.rows, |end| rank(first, run.rows, end));
                (from < to).then(|| (&**first, from, run.slice(from, to)))
            })
    }

    /// Returns the runs in a segment, in key order.
    pub(crate) fn runs_in(&self, segment: u64) -> Vec<(Box<[u8]>, Run)> {
        let runs = self.runs.iter().filter(|(_, run)| run.segment == segment);
        runs.map(|(first, run)| (first.clone(), *run)).collect()
    }

    pub(crate) fn apply(&mut self, segment: u64, record: &Record<'_>) {
        if segment != self.tail.0 {
            self.tail = (segment, record.offset);
            self.outdated = HashSet::new();
        }
        match record.change {
            Change::Put(value) => self.put(
                &record.key,
                Run {
                    segment,
                    start: record.offset,
                    end: record.end(),
                    rows: 1,
                    bytes: (record.key.len() + value.len()) as u64,
                },
            ),
            Change::Delete(count) => self.remove(&record.key, count.into()),
        }
    }

    /// Replaces a row by a marker, so that its owner learns about the loss when it reads the row.
    pub(crate) fn mark_lost(&mut self, key: &[u8]) {
        let marker = Run {
            segment: LOST,
            start: 0,
            end: 0,
            rows: 1,
            bytes: key.len() as u64,
        };
        self.put(key, marker);
    }

    fn put(&mut self, key: &[u8], row: Run) {
        self.count(&row);
        self.groups.add(key, row.bytes);
        let mut runs = self.runs.range_mut::<[u8], _>((Unbounded, Included(key)));
        let mut previous = runs.next_back();
        // Unless the key directly follows a run, it may exist or lie within one.
        if (previous.as_ref()).is_some_and(|(first, run)| distance(first, key) != Some(run.rows)) {
            self.remove(key, 1);
            let mut runs = self.runs.range_mut::<[u8], _>((Unbounded, Excluded(key)));
            previous = runs.next_back();
        }
        if let Some((first, run)) = previous
            && distance(first, key) == Some(run.rows)
            && run.segment == row.segment
        {
            let is_near =
                row.start - run.end <= MAX_GAP_BYTES && row.end - run.start <= MAX_SPAN_BYTES;
            let is_unique = run.start >= self.tail.1
                && (self.outdated.is_empty() || !self.outdated.contains(&fingerprint(key)));
            if row.segment == LOST || (is_near && is_unique) {
                run.end = row.end;
                run.rows += 1;
                run.bytes += row.bytes;
                return;
            }
            if let Some(segment) = self.segments.get_mut(&row.segment) {
                segment.breaks += 1;
            }
        }
        self.runs.insert(key.into(), row);
    }

    /// Adds a run to the totals.
    pub(crate) fn count(&mut self, run: &Run) {
        self.rows += run.rows;
        self.bytes += run.bytes;
        if let Some(segment) = self.segments.get_mut(&run.segment) {
            segment.rows += run.rows;
            segment.live_bytes += run.bytes + run.rows * HEADER_BYTES;
        }
    }

    /// Removes `count` consecutive keys, and leaves no run across `key`.
    pub(crate) fn remove(&mut self, key: &[u8], count: u64) {
        self.split(key);
        let last = nth_key(key, count.saturating_sub(1));
        let bounds = (Included(key), Included(&*last));
        let runs = self.runs.range::<[u8], _>(bounds);
        let affected = runs.filter_map(|(first, _)| Some((first.clone(), distance(key, first)?)));
        for (first, skipped) in affected.collect::<Vec<_>>() {
            let Some(run) = self.runs.remove(&first) else {
                continue;
            };
            let removed = run.slice(0, run.rows.min(count - skipped));
            if removed.rows < run.rows {
                let rest = run.slice(removed.rows, run.rows);
                self.runs.insert(nth_key(&first, removed.rows), rest);
            }
            if run.segment == self.tail.0 {
                let (prefix, number) = fingerprint(&first);
                (self.outdated).extend((0..removed.rows).map(|step| (prefix, number + step)));
            }
            self.rows -= removed.rows;
            self.bytes -= removed.bytes;
            self.groups.subtract(&first, removed.bytes);
            if let Some(segment) = self.segments.get_mut(&run.segment) {
                segment.rows -= removed.rows;
                segment.live_bytes -= removed.bytes + removed.rows * HEADER_BYTES;
                segment.idle_ticks = 0;
            }
        }
    }

    /// Splits the run that has keys both below `key` and from `key` on.
    fn split(&mut self, key: &[u8]) {
        let mut runs = self.runs.range_mut::<[u8], _>((Unbounded, Excluded(key)));
        let Some((first, run)) = runs.next_back() else {
            return;
        };
        let below = rank(first, run.rows, key);
        if below < run.rows {
            let rest_key = nth_key(first, below);
            let rest = run.slice(below, run.rows);
            *run = run.slice(0, below);
            self.runs.insert(rest_key, rest);
        }
    }
}
