//! Per-key queues for ordering keys that cannot use the route's main queue.
//!
//! A key is in this table only while its [state](KeyState) is not `Sending`, while it has spooled
//! messages (*rows*) that the spool reader skipped, while it has messages and is not answering, or while
//! the sink limits it to one message in flight. Other messages never touch the table.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;

use super::entry::Rank;
use super::evidence::{Evidence, KeyEvidence};
use super::key_health::KeyHealthTable;
use super::key_state::{KeyState, Wait, WaitCause};
use super::memory::Entries;
use super::order::Overtaking;
use super::retry_budget::RetryBudget;
use super::window::SendWindow;
use super::{ENTRY_OVERHEAD, Entry, RouteCore, Row, State};
use crate::engine::call_limit::KeyHealth;

/// The [share](Key::share) of a key, unless the route passes busy keys and its buffer has less room.
pub(super) const MAX_SHARE: usize = 64;

/// Entry indices, sorted by sequence number.
#[derive(Debug, Default)]
pub(super) struct Queue(VecDeque<(u64, usize)>);

impl Queue {
    pub(super) fn insert(&mut self, seq: u64, index: usize) {
        if self.0.back().is_none_or(|(last, _)| *last < seq) {
            self.0.push_back((seq, index));
        } else {
            let at = self.0.partition_point(|(other, _)| *other < seq);
            self.0.insert(at, (seq, index));
        }
    }

    pub(super) fn remove(&mut self, seq: u64) -> bool {
        if self.0.pop_front_if(|(first, _)| *first == seq).is_some() {
            return true;
        }
        let found = self.0.binary_search_by_key(&seq, |(seq, _)| *seq);
        found.is_ok_and(|at| self.0.remove(at).is_some())
    }

    pub(super) fn get(&self, seq: u64) -> Option<usize> {
        let at = self.0.binary_search_by_key(&seq, |(seq, _)| *seq).ok()?;
        Some(self.0[at].1)
    }

    /// Returns the indices of the entries with these sequence numbers.
    pub(super) fn range(&self, seqs: RangeInclusive<u64>) -> impl Iterator<Item = usize> {
        let start = self.0.partition_point(|(seq, _)| seq < seqs.start());
        let entries = self.0.range(start..);
        let entries = entries.take_while(move |(seq, _)| seq <= seqs.end());
        entries.map(|(_, index)| *index)
    }

    pub(super) fn front(&self) -> Option<(u64, usize)> {
        self.0.front().copied()
    }

    pub(super) fn indices(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|(_, index)| *index)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The end of a key's backoff, or `None` for a probe, and the row that the key needs.
type RetryRow = (Option<Instant>, u64);

#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) table: BTreeMap<u64, Key>,
    pub(super) health: KeyHealthTable,
    /// The keys whose suspect waits for a success, and some whose suspect is gone.
    pub(super) suspects: BTreeSet<u64>,
    /// The last turn that a key has got after its probe had failed too.
    pub(super) last_trial: Option<Instant>,
    /// Answering keys that can send now and are not [failing](Key::is_failing), by the rank of their
    /// first message.
    pub(super) runnable: BTreeSet<(Rank, u64)>,
    /// The same for untried keys.
    pub(super) untried: BTreeSet<(Rank, u64)>,
    /// The number of deliveries for silent, failing and untried keys, whose queues take turns.
    pub(super) doubtful_sent: usize,
    /// The other keys that can send now, by the end of their backoff and their first message.
    pub(super) due_retries: BTreeSet<((Instant, Rank), u64)>,
    /// Whether the route's last delivery was for such a key.
    pub(super) last_sent_was_retry: bool,
    /// Keys by the time at which their backoff or recovery ends.
    pub(super) timers: BTreeSet<(Instant, u64)>,
    /// Keys that do not wait and need their skipped rows, by the first such row.
    pub(super) needs_refill: BTreeSet<(u64, u64)>,
    /// Waiting keys that need one skipped row.
    pub(super) needs_retry_row: BTreeSet<(RetryRow, u64)>,
    /// Whether a message of a key without a backoff has been delivered since `table` was last
    /// empty.
    other_keys_delivering: bool,
    pub(super) retry_budget: RetryBudget,
}

impl Keys {
    /// Returns whether further rows of this key stay on disk.
    pub(super) fn is_skipped(&self, key: u64) -> bool {
        self.table.get(&key).is_some_and(|key| {
            key.first_skipped().is_some()
                || key.is_busy()
                || (key.wait().is_some() && !key.queue.is_empty())
        })
    }

    /// Returns a key, and adds it to the table if necessary. Call `refresh_key` after changing it.
    pub(super) fn get_or_add(
        &mut self,
        id: u64,
        entries: &Entries,
        window: &SendWindow,
    ) -> &mut Key {
        if self.table.is_empty() {
            self.other_keys_delivering = false;
        }
        self.table.entry(id).or_insert_with(|| {
            // Nothing counts the messages of a key that is not in the table.
            let in_flight = entries.iter().map(|(_, entry)| entry);
            let in_flight = in_flight.filter(|entry| matches!(entry.state, State::InFlight { .. }));
            Key {
                in_flight: in_flight
                    .take(window.in_flight())
                    .filter(|entry| entry.key == id && !entry.is_exempt_from_limits())
                    .count(),
                ..Key::default()
            }
        })
    }

    /// Records a success of a key, and returns whether the key had no recent failures.
    pub(super) fn record_delivery(&mut self, id: u64) -> bool {
        let mut is_healthy = true;
        if let Some(key) = self.table.get_mut(&id) {
            is_healthy = !key.is_delayed();
            key.evidence = None;
        }
        self.other_keys_delivering |= is_healthy;
        is_healthy
    }

    /// Returns whether some keys have a state, and others have succeeded meanwhile.
    pub(super) fn are_others_delivering(&self) -> bool {
        self.other_keys_delivering && !self.table.is_empty()
    }

    /// Returns whether an entry holds up other keys, because its key or its consumer is stalled.
    pub(super) fn blocks_others(&self, entry: &Entry) -> bool {
        entry.is_exempt_from_limits() || self.table.get(&entry.key).is_some_and(Key::blocks_others)
    }

    /// Ends a key's retry backoff, unless the outcome belongs to a message sent before the failure.
    pub(super) fn end_backoff(&mut self, id: u64) {
        if let Some(key) = self.table.get_mut(&id) {
            if key.wait().is_some() {
                self.retry_budget.on_recovery();
            }
            key.state.end_wait();
        }
    }

    /// Returns whether the message `seq` is the probe for a suspect of its key.
    pub(super) fn is_probe_for_suspect(&self, id: u64, seq: u64) -> bool {
        self.table.get(&id).is_some_and(|key| {
            key.has_suspect() && key.first_seq().is_some_and(|first| first < seq)
        })
    }

    pub(super) fn add_suspect(&mut self, id: u64) {
        self.suspects.insert(id);
        if self.suspects.len() > 2 * self.table.len() {
            self.suspects.retain(|id| self.table.contains_key(id));
        }
    }

    /// Ends the wait of one suspect, and returns its key, which the caller refreshes.
    pub(super) fn release_suspect(&mut self, now: Instant) -> Option<u64> {
        while let Some(id) = self.suspects.pop_first() {
            self.last_trial = None;
            let key = self.table.get_mut(&id).filter(|key| key.has_suspect());
            if let Some(wait) = key.and_then(|key| key.state.wait_mut()) {
                wait.cause = WaitCause::ConnectionLost;
                wait.until = now;
                wait.probe = None;
                wait.trial = None;
                return Some(id);
            }
        }
        None
    }

    /// Returns the interval between two ticks as a multiple of [`TICK`](super::timers::TICK).
    pub(super) fn tick_factor(&self, keys_per_tick: usize) -> u32 {
        1 + (self.table.len() / keys_per_tick).min(4) as u32
    }

    /// Returns the messages that the route keeps while it is suspended because the destination
    /// stalled. Retrying them is the only way to detect that the stall has ended, which justifies a
    /// possible duplicate.
    pub(super) fn kept_during_stall(&self, entries: &Entries) -> Vec<usize> {
        let mut seen = BTreeSet::new();
        let mut kept = entries.select(|_| true);
        kept.retain(|index| {
            let entry = &entries[*index];
            entry.state == State::DeadLettering
                || (seen.insert(entry.key) && self.table.contains_key(&entry.key))
        });
        kept
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            retry_budget: std::mem::take(&mut self.retry_budget),
            ..Self::default()
        };
    }
}

/// The state and the messages of an ordering key.
#[derive(Debug, Default)]
pub(super) struct Key {
    pub(super) state: KeyState,
    pub(super) queue: Queue,
    /// The first of its [skipped](super::spool::Spool::skipped) rows, as of the last refresh.
    first_skipped: Option<u64>,
    pub(super) in_flight: usize,
    /// The uncertain failures since the last success, which can span several waits.
    pub(super) evidence: Option<KeyEvidence>,
    /// The latest success ahead of a message that is still queued.
    pub(super) overtaken: Option<Overtaking>,
    /// Whether all of the key's messages in memory are in the spool or being written to it.
    pub(super) has_rows: bool,
    /// Its [share](Self::share) as of the last refresh, if the route
    /// [passes busy keys](super::SinkState::passes_busy_keys).
    busy_from: Option<usize>,
    /// This key's entries in the indexes of [`Keys`].
    runnable: Option<Rank>,
    untried: Option<Rank>,
    due_retry: Option<(Instant, Rank)>,
    timer: Option<Instant>,
    needs_refill: Option<u64>,
    needs_retry_row: Option<RetryRow>,
}

impl Key {
    pub(super) const fn wait(&self) -> Option<&Wait> {
        self.state.wait()
    }

    pub(super) const fn first_skipped(&self) -> Option<u64> {
        self.first_skipped
    }

    pub(super) fn probe(&self) -> Option<u64> {
        self.wait()?.probe
    }

    pub(super) const fn set_probe(&mut self, seq: Option<u64>) {
        if let Some(wait) = self.state.wait_mut() {
            wait.probe = seq;
        }
    }

    pub(super) fn has_suspect(&self) -> bool {
        self.wait()
            .is_some_and(|wait| wait.cause == WaitCause::Suspect)
    }

    pub(super) fn blocks_others(&self) -> bool {
        self.wait().is_some_and(|wait| wait.blocks_others)
    }

    /// Returns whether the key does not wait, but has so many messages that other keys pass its rows.
    pub(super) fn is_busy(&self) -> bool {
        let has_backlog = |share| self.queue.len() >= share || self.first_skipped.is_some();
        self.busy_from.is_some_and(has_backlog) && self.wait().is_none()
    }

    /// Returns the number of messages in memory below which the key fetches its skipped rows. It then
    /// reads up to twice as many.
    pub(super) fn share(&self) -> usize {
        self.busy_from.unwrap_or(MAX_SHARE)
    }

    /// Returns whether a delivery of this key has recently failed.
    pub(super) fn is_delayed(&self) -> bool {
        self.state.deadline().is_some() || (self.first_skipped.is_some() && !self.is_busy())
    }

    /// Returns whether this key has failed at least twice in a row. After a single failure, as in a
    /// short outage, the key keeps its place among the others.
    pub(super) fn is_failing(&self) -> bool {
        self.wait().is_some_and(|wait| wait.failures > 1)
    }

    /// Returns the sequence number of the oldest message that waits in memory or in the spool.
    pub(super) fn first_seq(&self) -> Option<u64> {
        let queued = self.queue.front().map(|(seq, _)| seq);
        queued.into_iter().chain(self.first_skipped).min()
    }

    /// Chooses the probe that follows an uncertain failure of the message `failed`, if one is due.
    pub(super) fn choose_probe(
        &mut self,
        failed: u64,
        skipped: &VecDeque<u64>,
        route: &Evidence,
        now: Instant,
    ) {
        // A probe that has failed is followed by the first message, not by another probe.
        if self.first_seq() != Some(failed) {
            return;
        }
        if let Some(mut evidence) = self.evidence.take_if(|key| route.is_probe_due(key, now)) {
            let after = |seq| self.seq_after(seq, skipped);
            let probe = evidence
                .probes
                .next_after(failed, self.last_seq(skipped), after);
            self.set_probe(probe);
            self.evidence = Some(evidence);
        }
    }

    /// Keeps a probe ready while a suspect waits, if the key has a later message.
    fn probe_for_suspect(&mut self, skipped: &VecDeque<u64>, now: Instant) {
        let Some((wait, first)) = self.wait().zip(self.first_seq()) else {
            return;
        };
        let Some(mut trial) = wait.trial else {
            return;
        };
        // The suspect has expired or was dropped, and its backoff does not apply to the next message.
        if first > trial.suspect {
            return self.state.end_wait();
        }
        let probe = match wait.probe {
            _ if wait.until <= now || trial.has_failed => None,
            Some(chosen) => Some(chosen),
            None => {
                let after = |seq| self.seq_after(seq, skipped);
                trial
                    .probes
                    .next_after(first, self.last_seq(skipped), after)
            }
        };
        if let Some(wait) = self.state.wait_mut() {
            wait.probe = probe;
            wait.trial = Some(trial);
        }
    }

    fn last_seq(&self, skipped: &VecDeque<u64>) -> Option<u64> {
        let queued = self.queue.0.back().map(|(seq, _)| *seq);
        queued.max(skipped.back().copied())
    }

    fn seq_after(&self, seq: u64, skipped: &VecDeque<u64>) -> Option<u64> {
        let at = self.queue.0.partition_point(|(other, _)| *other <= seq);
        let queued = self.queue.0.get(at).map(|(seq, _)| *seq);
        let skipped = skipped.get(skipped.partition_point(|other| *other <= seq));
        queued.into_iter().chain(skipped.copied()).min()
    }

    /// Drops what refers to messages that are gone, and advances the state.
    fn advance(&mut self, skipped: &VecDeque<u64>, now: Instant) {
        self.first_skipped = skipped.front().copied();
        // The message that was chosen as the probe may have expired or been dropped since.
        if let Some(seq) = self.probe()
            && self.queue.get(seq).is_none()
            && skipped.binary_search(&seq).is_err()
        {
            self.set_probe(None);
        }
        // A message in flight may still fail and return to the queue.
        if self.in_flight == 0 {
            let oldest = self.first_seq();
            self.overtaken
                .take_if(|later| oldest.is_none_or(|seq| seq > later.seq));
            if oldest.is_none() {
                self.evidence = None;
                self.state.clear_wait();
            }
            self.probe_for_suspect(skipped, now);
        }
        self.state
            .advance(self.in_flight, self.overtaken.is_some(), now);
    }

    /// Returns whether the key has to wait for its messages in flight.
    const fn awaits_outcome(&self, is_one_per_key: bool) -> bool {
        self.in_flight > 0 && (is_one_per_key || !matches!(self.state, KeyState::Sending))
    }

    /// Returns whether the key is in a backoff, and has no probe to send meanwhile.
    fn is_backing_off(&self, now: Instant) -> bool {
        let has_probe = self
            .probe()
            .is_some_and(|seq| self.queue.get(seq).is_some());
        self.wait().is_some_and(|wait| now < wait.until) && !has_probe
    }

    /// Returns the entry of the oldest waiting message, unless that is only in the spool.
    fn first_in_memory(&self) -> Option<usize> {
        let (seq, index) = self.queue.front()?;
        let is_oldest = self.first_skipped.is_none_or(|skipped| seq < skipped);
        is_oldest.then_some(index)
    }

    /// Returns whether nothing happens to this key until one of its skipped rows is read.
    pub(super) fn is_stuck(&self) -> bool {
        self.in_flight == 0 && self.first_in_memory().is_none()
    }

    /// Returns the first skipped row, if the key does not wait and has room for more.
    fn row_to_refill(&self) -> Option<u64> {
        let has_room = self.queue.len() < self.share() || self.first_in_memory().is_none();
        if self.wait().is_none() && has_room {
            self.first_skipped
        } else {
            None
        }
    }

    /// Returns the skipped row that a waiting key needs. It retries only its first message and a
    /// probe.
    fn row_to_retry(&self, now: Instant) -> Option<RetryRow> {
        let wait = self.wait()?;
        let first_skipped = self.first_skipped?;
        if self.is_stuck() {
            // A message that was unloaded to make room is read only when its backoff has ended.
            let is_due = wait.unloaded.is_none() || wait.until <= now;
            return is_due.then_some((Some(wait.until), first_skipped));
        }
        let probe = wait.probe?;
        self.queue.get(probe).is_none().then_some((None, probe))
    }

    /// Returns the entry that the key sends next.
    pub(super) fn next_index(&self) -> Option<usize> {
        let probe = self.probe().and_then(|seq| self.queue.get(seq));
        probe.or_else(|| Some(self.queue.front()?.1))
    }
}

impl RouteCore {
    /// Advances a key's state and updates the indexes. Removes the key if it is no longer needed.
    pub(super) fn refresh_key(&mut self, id: u64, now: Instant) {
        let is_one_per_key = self.sink.allows_one_per_key(&self.settings);
        let keys = &mut self.keys;
        let health = keys.health.of(id);
        let Some(key) = keys.table.get_mut(&id) else {
            return;
        };
        key.advance(self.spool.skipped(id), now);
        key.busy_from = self.sink.passes_busy_keys(&self.settings).then(|| {
            let size = match key.queue.front() {
                Some((_, first)) => self.entries[first].size,
                None => self.backlog.mean_bytes().saturating_add(ENTRY_OVERHEAD),
            };
            self.shares.of_busy_key(size).min(MAX_SHARE)
        });
        let awaits_outcome = key.awaits_outcome(is_one_per_key);
        let sendable = if awaits_outcome || key.is_backing_off(now) {
            None
        } else {
            key.first_in_memory().map(|index| &self.entries[index])
        };
        let deadline = key.state.deadline();
        // Failing keys have a queue of their own, which takes turns with the other messages.
        let mut in_order = None;
        let mut untried = None;
        let mut due_retry = None;
        if let Some(first) = sendable {
            if health == KeyHealth::Silent || key.is_failing() {
                due_retry = Some((deadline.unwrap_or(first.admitted_at), first.rank()));
            } else if health == KeyHealth::Untried {
                untried = Some(first.rank());
            } else {
                in_order = Some(first.rank());
            }
        }
        let needed = key.row_to_refill();
        let retry_row = key.row_to_retry(now);
        let timer = deadline.filter(|at| *at > now);
        reindex(&mut keys.runnable, id, &mut key.runnable, in_order);
        reindex(&mut keys.untried, id, &mut key.untried, untried);
        reindex(&mut keys.due_retries, id, &mut key.due_retry, due_retry);
        reindex(&mut keys.needs_refill, id, &mut key.needs_refill, needed);
        let retry_rows = &mut keys.needs_retry_row;
        reindex(retry_rows, id, &mut key.needs_retry_row, retry_row);
        reindex(&mut keys.timers, id, &mut key.timer, timer);
        if !awaits_outcome && timer.is_none() && key.first_seq().is_none() {
            keys.table.remove(&id);
        }
    }

    /// Puts an entry into the queue that it belongs in.
    pub(super) fn enqueue(&mut self, index: usize, now: Instant) {
        // A message that is queued again keeps its turn, and so its place.
        if self.entries[index].turn == 0 {
            self.entries[index].turn = self.ready.assign(&self.entries[index], &self.entries);
        }
        let entry = &mut self.entries[index];
        entry.state = State::Queued;
        let seq = entry.seq;
        let key_id = entry.key;
        match self.keys.table.get_mut(&key_id) {
            None => self.ready.insert(entry.rank(), index),
            Some(key) => {
                key.queue.insert(seq, index);
                if entry.row == Row::None {
                    key.has_rows = false;
                }
                self.refresh_key(key_id, now);
            }
        }
    }

    /// Takes a queued entry out of its queue.
    pub(super) fn dequeue(&mut self, index: usize, now: Instant) {
        let seq = self.entries[index].seq;
        let key_id = self.entries[index].key;
        if !self.ready.remove(self.entries[index].rank())
            && let Some(key) = self.keys.table.get_mut(&key_id)
        {
            key.queue.remove(seq);
            self.refresh_key(key_id, now);
        }
    }

    /// Ends the backoff of one key.
    pub(crate) fn retry_key_now(&mut self, key_id: u64, now: Instant) {
        if let Some(key) = self.keys.table.get_mut(&key_id)
            && let Some(wait) = key.state.wait_mut()
        {
            wait.until = wait.until.min(now);
            self.refresh_key(key_id, now);
        }
    }

    /// See [`Completer::waiting`](crate::Completer::waiting).
    pub(crate) fn waiting(&self, key_id: u64) -> u64 {
        let key = self.keys.table.get(&key_id);
        (key.map_or(0, |key| key.queue.len()) + self.spool.skipped(key_id).len()) as u64
    }

    /// Ends the backoff of every key at most `delay` after its last failure. A suspect keeps its own,
    /// because the connection that it has ended opens again at once.
    pub(crate) fn shorten_waits(&mut self, delay: Duration, now: Instant) {
        let keys: Vec<u64> = self.keys.table.keys().copied().collect();
        for key in keys {
            if let Some(key) = self.keys.table.get_mut(&key)
                && !key.has_suspect()
                && let Some(wait) = key.state.wait_mut()
            {
                wait.until = wait.until.min(wait.failed_at + delay);
            }
            self.refresh_key(key, now);
        }
    }
}

fn reindex<T: Ord + Copy>(
    index: &mut BTreeSet<(T, u64)>,
    key: u64,
    slot: &mut Option<T>,
    value: Option<T>,
) {
    if *slot == value {
        return;
    }
    if let Some(old) = std::mem::replace(slot, value) {
        index.remove(&(old, key));
    }
    index.extend(value.map(|value| (value, key)));
}
