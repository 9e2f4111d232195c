//! Rebuilds the state from the checkpoint and the log after it. This changes no file, so a crash
//! during recovery only repeats it.
//!
//! A record is known to be synced if the `head` file, a later segment or a later record says so.
//! Among those records, each intact one is applied and each missing one is a loss. After them,
//! only complete batches up to the first gap are applied.

use std::collections::BTreeMap;

use crate::checkpoint::{COPIES, State, load_head};
use crate::correction::correct;
use crate::index::Segment;
use crate::record::{Record, SegmentName, is_cut_short, records, without_padding};
use crate::{Damage, DamageKind, Error, FileSystem, Options};

/// A marker that exists during an import.
pub(crate) const INCOMPLETE: &str = "incomplete";

/// The result of a recovery.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) state: State,
    pub(crate) is_new: bool,
    /// The copy of the checkpoint to overwrite first.
    pub(crate) stale_copy: usize,
    /// The last segment, and the length to cut it to if it ends in an incomplete commit.
    pub(crate) last: Option<(SegmentName, Option<u64>)>,
    /// The segments that the checkpoint no longer needs.
    pub(crate) obsolete: Vec<SegmentName>,
    /// The segments whose file is missing or too short.
    pub(crate) short_segments: Vec<u64>,
    pub(crate) replayed_bytes: u64,
}

impl Recovered {
    /// Returns the state in which an import begins.
    pub(crate) fn empty() -> Self {
        Self {
            state: State {
                // No release opens an import before its checkpoint has been written.
                needs_mark: false,
                ..State::new()
            },
            is_new: true,
            stale_copy: 0,
            last: None,
            obsolete: Vec::new(),
            short_segments: Vec::new(),
            replayed_bytes: 0,
        }
    }
}

/// Recovers a store. `is_live` says that another process may be writing to it.
pub(crate) fn recover(
    fs: &dyn FileSystem,
    options: &Options,
    is_live: bool,
) -> Result<Recovered, Error> {
    // In this order, a concurrent writer can only have added to what was read before.
    let head = load_head(fs)?;
    let mut checkpoint = State::load(fs)?;
    if checkpoint.is_none() && is_live {
        checkpoint = State::load(fs)?;
    }
    let listing = fs.list()?;
    let exists = |file: &str| listing.iter().any(|(name, _)| name == file);
    if exists(INCOMPLETE) {
        return Err(Error::Incomplete);
    }
    let files: BTreeMap<SegmentName, u64> = (listing.iter())
        .filter_map(|(name, len)| Some((SegmentName::parse(name)?, *len)))
        .collect();
    let has_checkpoint = checkpoint.is_some();
    // A new store writes the second copy only after the first is synced.
    let is_new = !has_checkpoint && files.is_empty() && head == 0 && !exists(COPIES[1]);
    let (state, stale_copy) = checkpoint.unwrap_or_else(|| (State::new(), 0));
    let mut replay = Replay {
        options,
        state,
        findings: Vec::new(),
        bytes: 0,
    };
    let expects_records = head > replay.state.next_sequence
        || (replay.state.index.segments.values()).any(|segment| segment.rows > 0);
    if replay.state.recently_lost > 0 {
        replay.report(DamageKind::Earlier, COPIES[0], replay.state.recently_lost);
    }
    if !has_checkpoint && !is_new {
        replay.report(DamageKind::IndexRebuilt, COPIES[0], 0);
    }

    let index = &replay.state.index;
    let next = replay.state.next_sequence;
    let is_known = |name: &SegmentName| index.name(name.first) == *name;
    let is_short = |(first, segment): &(&u64, &Segment)| {
        files.get(&index.name(**first)).copied().unwrap_or(0) < segment.len
    };
    let short_segments = index.segments.iter().filter(is_short);
    let short_segments = short_segments.map(|(first, _)| *first).collect();
    let obsolete = (files.keys()).filter(|name| name.first < next && !is_known(name));
    let obsolete: Vec<_> = obsolete.copied().collect();
    let resumed = index.segments.get_key_value(&replay.state.open_segment);
    let resumed = resumed.map(|(first, _)| index.name(*first));
    let added = files.keys().filter(|name| name.first >= next).copied();
    let segments: Vec<_> = resumed.into_iter().chain(added).collect();
    replay.state.needs_checkpoint |= !obsolete.is_empty();

    let mut last = None;
    for (position, name) in segments.iter().enumerate() {
        // Without a checkpoint, a gap between segments looks like a deleted segment.
        if !has_checkpoint {
            replay.state.next_sequence = replay.state.next_sequence.max(name.first);
        }
        let synced = segments.get(position + 1).map(|next| next.first);
        let cut = replay.segment(fs, *name, synced.unwrap_or(head), is_live)?;
        last = files.contains_key(name).then_some((*name, cut));
    }
    let file = segments.last().map(|name| name.file());
    replay.skip_to(head, file.as_deref().unwrap_or("head"));

    let is_unreadable = if has_checkpoint {
        expects_records && replay.bytes == 0 && !has_intact_record(fs, files.keys())?
    } else {
        !is_new && replay.bytes == 0
    };
    if is_unreadable {
        return Err(Error::Unreadable);
    }
    replay.findings.iter().for_each(&*options.on_damage);
    Ok(Recovered {
        state: replay.state,
        is_new,
        stale_copy,
        last,
        obsolete,
        short_segments,
        replayed_bytes: replay.bytes,
    })
}

fn has_intact_record<'a>(
    fs: &dyn FileSystem,
    segments: impl Iterator<Item = &'a SegmentName>,
) -> Result<bool, Error> {
    for name in segments {
        let data = fs.read(&name.file(), 0, u64::MAX)?;
        if records(*name, 0, &data).next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

struct Replay<'a> {
    options: &'a Options,
    state: State,
    findings: Vec<Damage>,
    /// The size of the applied records.
    bytes: u64,
}

impl Replay<'_> {
    /// Applies the records of a segment that the state does not contain yet. Returns the offset of
    /// an incomplete commit at its end.
    fn segment(
        &mut self,
        fs: &dyn FileSystem,
        name: SegmentName,
        synced: u64,
        is_live: bool,
    ) -> Result<Option<u64>, Error> {
        let file = name.file();
        self.skip_to(name.first, &file);
        let new = Segment {
            name,
            ..Segment::default()
        };
        let start = self.state.index.segments.entry(name.first).or_insert(new);
        let start = start.len;
        let mut data = fs.read(&file, start, u64::MAX)?;
        if is_live {
            // A read that overlaps with writes can see a later write and miss an earlier one.
            let written = without_padding(&data).len();
            let again = fs.read(&file, start, written as u64)?;
            data[..again.len()].copy_from_slice(&again);
        }
        let next = self.state.next_sequence;
        let is_new = |record: &Record<'_>| record.sequence >= next;
        let mut found: Vec<_> = records(name, start, &data).filter(is_new).collect();
        let is_sync_known = synced > 0;
        let proof = found.iter().rfind(|record| record.follows_sync);
        let synced = synced.max(proof.map_or(0, |record| record.sequence));
        if next + (found.partition_point(|r| r.sequence < synced) as u64) < synced {
            let corrected = correct(self.options, name, start, &mut data, synced);
            found = records(name, start, &data).filter(is_new).collect();
            if corrected > 0 && self.state.index.mark_damaged(name.first) {
                self.report(DamageKind::Corrected, &file, corrected);
            }
        }
        let (certain, tail) = found.split_at(found.partition_point(|r| r.sequence < synced));
        let mut end = start;
        for record in certain {
            self.skip_to(record.sequence, &file);
            end = self.apply(name, record);
        }
        if !tail.is_empty() {
            self.skip_to(synced, &file);
        }
        let expected = self.state.next_sequence..;
        let gapless = tail.iter().zip(expected);
        let gapless = gapless.take_while(|(record, number)| record.sequence == *number);
        let gapless = &tail[..gapless.count()];
        let complete = gapless.iter().rposition(|record| record.ends_batch);
        let (complete, dropped) = tail.split_at(complete.map_or(0, |last| last + 1));
        for record in complete {
            end = self.apply(name, record);
        }
        if let Some(segment) = self.state.index.segments.get_mut(&name.first) {
            segment.len = end;
        }

        let rest = |offset: u64| &data[(offset - start) as usize..];
        let has_garbage =
            self.state.next_sequence >= synced && !without_padding(rest(end)).is_empty();
        if dropped.is_empty() && !has_garbage {
            return Ok(None);
        }
        let intact_end = gapless.last().map_or(end, Record::end);
        // Without the `head` file, the commit may have been acknowledged.
        let is_torn = is_sync_known
            && gapless.len() == tail.len()
            && is_cut_short(name, intact_end, rest(intact_end));
        let last = dropped.last().map_or(0, |record| record.sequence + 1);
        let records = last.saturating_sub(self.state.next_sequence).max(1);
        if is_torn {
            self.report(DamageKind::TornWrite, &file, records);
        } else {
            self.report(DamageKind::RolledBack, &file, records);
        }
        Ok(Some(end))
    }

    fn apply(&mut self, name: SegmentName, record: &Record<'_>) -> u64 {
        self.state.index.apply(name.first, record);
        self.state.next_sequence = record.sequence + 1;
        self.bytes += record.end() - record.offset;
        record.end()
    }

    /// Reports the records before `sequence` that have not been applied as lost.
    fn skip_to(&mut self, sequence: u64, file: &str) {
        if sequence > self.state.next_sequence {
            self.report(DamageKind::Lost, file, sequence - self.state.next_sequence);
            self.state.next_sequence = sequence;
        }
    }

    fn report(&mut self, kind: DamageKind, file: &str, records: u64) {
        match kind {
            DamageKind::Lost | DamageKind::RolledBack | DamageKind::IndexRebuilt => {
                self.state.record_loss(records.max(1));
            }
            DamageKind::Corrected | DamageKind::TornWrite | DamageKind::Earlier => {}
        }
        match self.findings.last_mut() {
            Some(last) if last.kind == kind && last.file == file => last.records += records,
            Some(_) | None => self.findings.push(Damage {
                kind,
                file: file.to_owned(),
                records,
            }),
        }
    }
}
