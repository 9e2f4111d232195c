//! Feeds fetched records into the route, so that no partition takes the room of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::engine::{Overflow, RouteSettings};
use weida_engine::{AckTag, DropCause, SourceHandle};
use weida_net::Disconnect;

use crate::client::fetcher::{Fetched, Wanted};
use crate::client::records::{FetchedRecord, FetchedRecords};
use crate::client::topics::Topics;
use crate::client::{ClientError, explain};
use crate::routes::headers::{restore_topic, to_envelope};
use crate::state::offsets::{Advance, Offsets, Position};

/// The most that is passed to the route at once.
const FEED: Load = Load {
    messages: 1024,
    bytes: 1 << 20,
};
/// A partition gets at most this fraction of the route's buffer, unless there are fewer partitions.
const MIN_SHARES: usize = 8;
/// The delay after a partition's failure, which grows with each further one.
const ERROR_DELAY: Duration = Duration::from_millis(250);
const MAX_ERROR_DELAY: Duration = Duration::from_secs(3);
/// Fewer failures in a row are normal while a partition gets a new leader.
const REPORT_AFTER: u32 = 4;

/// A number of messages and their size.
#[derive(Debug, Clone, Copy, Default)]
struct Load {
    messages: usize,
    bytes: usize,
}

impl Load {
    const fn is_below(self, limit: Self) -> bool {
        self.messages < limit.messages && self.bytes < limit.bytes
    }
}

#[derive(Debug, Default)]
struct Partition {
    fetched: Option<Box<FetchedRecords>>,
    /// The leader epoch of the last record that was read.
    epoch: Option<i32>,
    /// The end of the partition at the last fetch.
    end: i64,
    in_route: Load,
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Failure {
    problem: Disconnect,
    count: u32,
    retry_at: Instant,
}

impl Partition {
    fn fail(&mut self, error: &ClientError, now: Instant) {
        let count = self
            .failure
            .as_ref()
            .map_or(1, |failure| failure.count.saturating_add(1));
        self.failure = Some(Failure {
            problem: explain(error),
            count,
            retry_at: now + MAX_ERROR_DELAY.min(ERROR_DELAY * count),
        });
    }
}

/// The partitions of one assignment, by their number among its [`Topics`].
#[derive(Debug)]
pub(super) struct Partitions {
    pub(super) offsets: Offsets,
    states: BTreeMap<i32, Partition>,
    /// The partition and size of each record in the route, indexed by its tag.
    in_route: Vec<(i32, usize)>,
    /// The partition that was fed last.
    last_fed: i32,
    /// See [`SourceConfig::restore_topic`](crate::config::SourceConfig::restore_topic).
    restores_topics: bool,
}

impl Partitions {
    pub(super) fn new(offsets: Offsets, restores_topics: bool) -> Self {
        Self {
            states: offsets
                .partitions()
                .map(|index| (index, Partition::default()))
                .collect(),
            offsets,
            in_route: Vec::new(),
            last_fed: -1,
            restores_topics,
        }
    }

    /// Discards what was fetched, and moves each partition back to its first unreleased record.
    pub(super) fn rewind(&mut self) {
        self.offsets.rewind();
        for state in self.states.values_mut() {
            *state = Partition::default();
        }
    }

    /// Returns those of `partitions` to fetch now. While some of them still have records, the others
    /// are fetched only if one is known to have more, or if they are `due` for a check.
    pub(super) fn wanted(
        &self,
        partitions: &[i32],
        is_due: bool,
        settings: &RouteSettings,
        now: Instant,
    ) -> Vec<Wanted> {
        let mut wanted = Vec::new();
        let encoded: usize = self.fetched().map(FetchedRecords::encoded_bytes).sum();
        if encoded >= settings.window_bytes / 2 {
            return wanted;
        }
        let mut has_more = false;
        for &partition in partitions {
            if let Some(state) = self.states.get(&partition)
                && let Some(position) = self.offsets.position(partition)
                && state.fetched.is_none()
                && state
                    .failure
                    .as_ref()
                    .is_none_or(|failure| failure.retry_at <= now)
            {
                has_more |= matches!(position, Position::At(offset) if offset < state.end);
                wanted.push(Wanted {
                    partition,
                    position,
                    epoch: state.epoch,
                });
            }
        }
        if !is_due && !has_more && wanted.len() < partitions.len() {
            wanted.clear();
        }
        wanted
    }

    /// Applies the result of a fetch.
    pub(super) fn receive(&mut self, index: i32, fetched: Fetched, now: Instant) -> Advance {
        let Some(state) = self.states.get_mut(&index) else {
            return Advance::Invalid;
        };
        match fetched {
            Fetched::Records(records, end) => {
                // Records end a failure only once they have been decoded.
                if records.is_none() {
                    state.failure = None;
                }
                state.fetched = records;
                state.end = end;
                Advance::Continued
            }
            Fetched::StartsAt(offset) => {
                state.epoch = None;
                self.offsets.invalidate(index);
                self.offsets.advance(index, offset)
            }
            Fetched::TruncatedAt(offset) => {
                state.epoch = None;
                self.offsets.advance(index, offset)
            }
            Fetched::Failed(error) => {
                state.fail(&error, now);
                Advance::Continued
            }
        }
    }

    /// Records a fetch that has failed as a whole.
    pub(super) fn fail(&mut self, partitions: &[i32], error: &ClientError, now: Instant) {
        for index in partitions {
            if let Some(state) = self.states.get_mut(index) {
                state.fail(error, now);
            }
        }
    }

    /// Returns the reason why a partition keeps failing.
    pub(super) fn problem(&self) -> Option<&Disconnect> {
        let mut failures = self
            .states
            .values()
            .filter_map(|state| state.failure.as_ref());
        failures
            .find(|failure| failure.count >= REPORT_AFTER)
            .map(|failure| &failure.problem)
    }

    /// Records that the route has released a record.
    pub(super) fn release(&mut self, tag: AckTag) {
        self.offsets.release(tag);
        if let Some((index, bytes)) = self.in_route.get(tag as usize)
            && let Some(state) = self.states.get_mut(index)
        {
            state.in_route.messages -= 1;
            state.in_route.bytes -= bytes;
        }
    }

    /// Returns whether fetched records wait for room in the route.
    pub(super) fn has_waiting_records(&self) -> bool {
        self.states.values().any(|state| state.fetched.is_some())
    }

    /// Passes the next records to the route, unless it has a backlog.
    pub(super) fn feed(&mut self, topics: &Topics, handle: &mut SourceHandle, now: Instant) {
        if handle.backlog() > 0 {
            return;
        }
        let busy = self
            .states
            .iter()
            .filter(|(_, state)| state.fetched.is_some());
        let mut busy = Vec::from_iter(busy.map(|(index, _)| *index));
        let next = busy.partition_point(|index| *index <= self.last_fed);
        busy.rotate_left(next);
        let share = self.share(busy.len(), handle.settings());
        let max_decoded = handle.settings().window_bytes / 2;
        for index in busy {
            let decoded: usize = self
                .states
                .iter()
                .filter(|(other, _)| **other != index)
                .filter_map(|(_, state)| state.fetched.as_deref())
                .map(FetchedRecords::decoded_bytes)
                .sum();
            let may_decode = decoded < max_decoded;
            while let Some(record) =
                self.next_record(index, share, may_decode, handle.settings(), now)
            {
                self.push(topics, index, &record, handle, now);
                self.last_fed = index;
                let backlog = Load {
                    messages: handle.backlog(),
                    bytes: handle.backlog_bytes(),
                };
                if !backlog.is_below(FEED) || handle.is_window_full() {
                    return;
                }
            }
        }
    }

    /// Returns how much of the route one partition may occupy while `busy` of them have records.
    fn share(&self, busy: usize, settings: &RouteSettings) -> Load {
        // One share stays free for a partition that is idle now.
        let shares = MIN_SHARES.max(busy + 1).min(self.states.len());
        // The other policies act only on a route that is full.
        if shares <= 1 || settings.overflow != Overflow::Block {
            return Load {
                messages: usize::MAX,
                bytes: usize::MAX,
            };
        }
        Load {
            messages: settings.buffer_messages.div_ceil(shares)
                + settings.max_in_flight / busy.max(1),
            bytes: settings.buffer_bytes.div_ceil(shares),
        }
    }

    fn next_record(
        &mut self,
        index: i32,
        share: Load,
        may_decode: bool,
        settings: &RouteSettings,
        now: Instant,
    ) -> Option<FetchedRecord> {
        let state = self.states.get_mut(&index)?;
        if !state.in_route.is_below(share) {
            return None;
        }
        let fetched = state.fetched.as_mut()?;
        let result = loop {
            match fetched.next_record(settings.max_read_bytes) {
                Ok(Some(record)) => {
                    state.failure = None;
                    return Some(record);
                }
                Ok(None) if may_decode => {}
                Ok(None) => return None,
                Err(error) => break Err(error),
            }
            match fetched.decode_batch() {
                Ok(true) => {}
                result => break result,
            }
        };
        self.offsets.advance(index, fetched.position());
        state.epoch = fetched.epoch().or(state.epoch);
        state.fetched = None;
        if let Err(error) = result {
            state.epoch = None;
            state.fail(&error, now);
        }
        None
    }

    fn push(
        &mut self,
        topics: &Topics,
        index: i32,
        fetched: &FetchedRecord,
        handle: &mut SourceHandle,
        now: Instant,
    ) {
        let record = &fetched.record;
        let tag = self.offsets.hold(index, record.offset);
        let (topic, _) = topics.locate(index);
        let (mut envelope, converted) = to_envelope(record, topic.partition_count(), now);
        if self.restores_topics {
            restore_topic(&mut envelope);
        }
        let bytes = envelope.payload.len() + envelope.headers.bytes();
        if self.in_route.len() <= tag as usize {
            self.in_route.resize(tag as usize + 1, (0, 0));
        }
        self.in_route[tag as usize] = (index, bytes);
        if let Some(state) = self.states.get_mut(&index) {
            state.in_route.messages += 1;
            state.in_route.bytes += bytes;
        }
        if let Some(bytes) = fetched.skipped_bytes {
            let reason = format!(
                "the record at offset {} of partition {} has {bytes} bytes, which do not fit into \
                 memory; only Kafka has its payload; raise the memory limit to read such records",
                record.offset, record.partition
            );
            handle.report_gap(Some(1), reason.clone());
            return handle.reject(Some(tag), envelope, DropCause::TooLarge, reason);
        }
        match converted {
            Ok(()) => handle.push(Some(tag), envelope),
            Err(error) => handle.reject(
                Some(tag),
                envelope,
                DropCause::HeadersTooLarge,
                error.to_string(),
            ),
        }
    }

    fn fetched(&self) -> impl Iterator<Item = &FetchedRecords> {
        self.states
            .values()
            .filter_map(|state| state.fetched.as_deref())
    }
}
