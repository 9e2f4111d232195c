//! The queue of messages for another shard.
//!
//! A message stays queued until that shard has reported its result, and is sent again, in order, on
//! each new channel. Normally its publisher waits for that result. While the shard is
//! *unreachable*, which means without a channel or silent, the message is *set aside* instead: it
//! is written to this shard's store, and its publisher continues. It keeps its place in the queue,
//! also at the next owner of this shard, so no message can overtake it.
//!
//! An exactly-once message needs its row in this shard's store before it is sent. While that store
//! is full or failing, one of two things happens:
//!
//! - If its publisher can repeat it, it is *held* with that publisher's later messages until the
//!   store is healthy. Those of other publishers pass, so the other shard receives it *late*.
//! - Otherwise it is sent *unstored*, like an at-least-once message.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

use super::result::Completion;
use super::{Forward, ForwardMode, ForwardResult, PublishFrame, unix_micros};
use crate::broker::session::{Journal, JournalToken, StoreHealth};
use crate::broker::store::rows::LinkRow;
use crate::codec::Publish;

/// The interval at which [`Link::tick`] must be called.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// The most ticks without an answer from a shard that counts as reachable.
const MAX_SILENT_TICKS: u32 = 4;
/// The size of the queue at which publishers pause.
const CONGESTED_BYTES: usize = 32 << 20;
/// The most bytes that are set aside for one shard.
const MAX_ASIDE_BYTES: u64 = 64 << 20;
/// The size of the queue at which it accepts no more messages.
const MAX_BYTES: usize = 96 << 20;
/// The memory of a queued message in addition to its [cost](Forward::cost).
const ENTRY_BYTES: usize = 384;
/// The most messages in flight whose clients no longer wait. It takes the place of the publishers'
/// windows, so that a backlog does not overflow the queues of the subscribers.
const ASIDE_WINDOW: usize = 256;
/// The sequence numbers that a new owner skips, because its predecessor has not stored all of its
/// own.
const OWNER_GAP: u64 = 1 << 32;

/// The number of no session. A route that skips it has its message in this queue already.
pub(super) const WHOLE_SHARD: u64 = 0;

// The bits of `Link::flags`.
const UP: u8 = 1;
const READY: u8 = 2;
const CONGESTED: u8 = 4;
const REFUSES_DURABLE: u8 = 8;
const REFUSES_ALL: u8 = 16;

/// The last filters of the other shard that this one has read from the filter log.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ConfirmedFilters {
    /// The ID of the mesh that has written them.
    pub(crate) id: u64,
    pub(crate) version: u64,
}

/// A message to send.
pub(crate) struct Outgoing {
    generation: u64,
    sequence: u64,
    follows: Option<u64>,
    was_held: bool,
    /// Whether it should have been stored first. No source repeats it, so it is sent anyway.
    is_unstored: bool,
    forward: Arc<Forward>,
}

impl Outgoing {
    pub(crate) fn frame(&self) -> PublishFrame<'_> {
        let mut frame = self.forward.frame(self.generation, self.sequence);
        (frame.follows, frame.is_late) = (self.follows, self.was_held);
        if self.is_unstored {
            frame.header.to_mut().is_once = false;
        }
        frame
    }
}

/// The messages for one shard.
#[derive(Debug)]
pub(crate) struct Link {
    shard: usize,
    /// The number of shards in the cluster.
    shards: usize,
    journal: Arc<dyn Journal>,
    state: Mutex<State>,
    /// A summary of `state` that publishers read without the lock.
    flags: AtomicU8,
    /// Notified when there is something to send.
    pub(crate) has_work: Notify,
    /// Notified when there is something to [`take_aside`](Self::take_aside).
    pub(crate) has_aside: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// By sequence number.
    entries: BTreeMap<u64, Entry>,
    /// A random number that each owner inherits. It changes if the shard starts with an empty
    /// store, whose generations and sequence numbers are unrelated to the earlier ones.
    series: u64,
    /// The [generation](PublishFrame::generation) of new messages.
    generation: u64,
    /// The last sequence number. Within a generation, it also grows from one owner to the next.
    last: u64,
    /// The messages that have not been taken for the current channel, except the `held` ones.
    unsent: VecDeque<u64>,
    /// The messages that wait until the store is healthy, and the sessions that published them.
    held: VecDeque<u64>,
    held_origins: FxHashSet<u64>,
    /// The sequence number up to which the messages of clients are stored.
    stored: u64,
    /// The generation and the sequence number of the other shard's last exactly-once message.
    received: (u64, u64),
    /// The series of that message.
    received_series: u64,
    /// Commits when all rows that this link has written are stored.
    commit: JournalToken,
    bytes: usize,
    /// The last unfinished message of each order key.
    last_of_key: FxHashMap<u64, u64>,
    /// The messages whose publishers continue when `commit` has committed.
    aside: Vec<u64>,
    /// The messages that count against [`ASIDE_WINDOW`].
    window: FxHashSet<u64>,
    silent_ticks: u32,
    needs_ping: bool,
    confirmed: ConfirmedFilters,
    is_up: bool,
    is_unreachable: bool,
    /// Whether the other shard's store is full.
    is_full: bool,
    is_closed: bool,
}

#[derive(Debug)]
struct Entry {
    generation: u64,
    forward: Arc<Forward>,
    /// The previous message with the same order key.
    follows: Option<u64>,
    bytes: usize,
    completion: Option<Completion>,
    /// The commit of its row, if it has one.
    row: Option<JournalToken>,
    was_held: bool,
}

impl Link {
    /// Creates the link to `shard`, which is one of `shards`.
    pub(super) fn new(shard: usize, shards: usize, journal: &Arc<dyn Journal>) -> Self {
        Self {
            shard,
            shards,
            journal: Arc::clone(journal),
            state: Mutex::new(State {
                series: rand::random(),
                // The clock matters only if the store has lost its last changes unnoticed. In
                // nanoseconds, it catches up with an `OWNER_GAP` after about 4 s.
                last: unix_micros() * 1000,
                is_unreachable: true,
                ..State::default()
            }),
            flags: AtomicU8::new(0),
            has_work: Notify::new(),
            has_aside: Notify::new(),
        }
    }

    /// Returns the size of the queue up to which messages are set aside. A reload can change it.
    fn aside_bytes(&self) -> usize {
        // The messages for other shards leave at least half of the store to this one.
        (self.journal.max_bytes() / (2 * self.shards as u64)).min(MAX_ASIDE_BYTES) as usize
    }

    /// Runs `change` under the lock, and updates the flags.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.state.lock();
        let result = change(state);
        let is_refusing =
            state.is_full || (state.is_unreachable && state.bytes >= self.aside_bytes());
        let flags = (u8::from(state.is_up) * UP)
            | (u8::from(!state.is_unreachable && !state.is_full) * READY)
            | (u8::from(state.bytes >= CONGESTED_BYTES) * CONGESTED)
            | (u8::from(is_refusing) * REFUSES_DURABLE)
            | (u8::from(state.bytes >= MAX_BYTES) * REFUSES_ALL);
        if self.flags.swap(flags, Ordering::Relaxed) < REFUSES_DURABLE && flags >= REFUSES_DURABLE {
            let (shard, is_store_full) = (self.shard, state.is_full);
            warn!(
                shard,
                is_store_full, "refusing messages that another shard cannot store"
            );
        }
        result
    }

    fn has_flag(&self, flags: u8) -> bool {
        self.flags.load(Ordering::Relaxed) & flags != 0
    }

    /// Returns whether there is a channel to the shard.
    pub(super) fn is_up(&self) -> bool {
        self.has_flag(UP)
    }

    /// Returns whether the shard answers and can store messages.
    pub(super) fn is_ready(&self) -> bool {
        self.has_flag(READY)
    }

    /// Returns whether a publisher should pause until its message has a result.
    pub(super) fn is_congested(&self) -> bool {
        self.has_flag(CONGESTED)
    }

    /// Returns whether a client's message must be refused before it is delivered anywhere.
    pub(super) fn refuses(&self, is_durable: bool) -> bool {
        self.has_flag(REFUSES_ALL | (u8::from(is_durable) * REFUSES_DURABLE))
    }

    /// Returns the number of messages that a shard that stops should still send.
    pub(crate) fn unflushed(&self) -> usize {
        let state = self.state.lock();
        let is_safe = |entry: &Entry| entry.row.is_some() || !entry.forward.has_subscribers;
        let is_flushed =
            |entry: &&Entry| entry.bytes == 0 || (state.is_unreachable && is_safe(entry));
        state.entries.len() - state.entries.values().filter(is_flushed).count()
    }

    /// Sets the generation of this shard's log. Call this before the first message is queued.
    pub(crate) fn set_generation(&self, generation: u64) {
        self.state.lock().generation = generation;
    }

    /// Returns the series to which the generations and sequence numbers of the messages belong.
    pub(crate) fn series(&self) -> u64 {
        self.state.lock().series
    }

    /// Continues the sequence numbers of the previous owner.
    pub(crate) fn restore_positions(&self, LinkRow(last, received, generation, series): LinkRow) {
        self.update(|state| {
            state.last = state.last.max(last + OWNER_GAP);
            state.received = (generation, received);
            (state.series, state.received_series) = series;
        });
    }

    /// Queues a message that the previous owner has stored. Returns `None` if the row is invalid.
    pub(crate) fn restore(&self, row: &[u8]) -> Option<()> {
        let (stored_at, frame): (SystemTime, PublishFrame<'_>) = ciborium::from_reader(row).ok()?;
        let age = stored_at.elapsed().unwrap_or_default();
        let content = frame.content.into_content(age, Instant::now())?;
        let forward = Forward::durable(frame.header.into_owned(), content);
        self.update(|state| {
            let entry = state.insert(frame.sequence, forward, None);
            // It keeps its generation, because the other shard may have delivered it already.
            (entry.generation, entry.row) = (frame.generation, Some(JournalToken::COMMITTED));
        });
        Some(())
    }

    /// Records the arrival of a message that is delivered exactly once. Returns whether it is new.
    pub(crate) fn set_received(&self, series: u64, generation: u64, sequence: u64) -> bool {
        let mut state = self.state.lock();
        let is_new = series != state.received_series || (generation, sequence) > state.received;
        if is_new {
            (state.received_series, state.received) = (series, (generation, sequence));
        }
        is_new
    }

    /// Stores the last sequence numbers in both directions.
    pub(crate) fn save_positions(&self) -> JournalToken {
        let state = self.state.lock();
        self.journal.save_link(self.shard, state.positions())
    }

    /// Queues a message, and returns the commit of its row if it is stored.
    pub(super) fn push(&self, forward: Forward, completion: Completion) -> JournalToken {
        let (is_once, is_will) = (forward.header.is_once, forward.is_will);
        self.update(|state| {
            if state.is_unreachable && !forward.is_durable && state.bytes >= self.aside_bytes() / 2
            {
                // The rest is kept for persistent subscribers.
                completion.finish(ForwardResult::Full, None);
                return JournalToken::COMMITTED;
            }
            // A client cannot repeat a QoS 2 message, so `refuses` has been checked instead.
            if state.is_closed || (state.bytes >= MAX_BYTES && (is_will || !is_once)) {
                return JournalToken::COMMITTED;
            }
            let sequence = state.last + 1;
            state.insert(sequence, forward, Some(completion));
            if is_once || is_will {
                // The next owner must not send it ahead of the publisher's earlier messages.
                let first = std::mem::replace(&mut state.stored, sequence) + 1;
                let entries = state.entries.range(first..);
                let own =
                    entries.filter(|entry| entry.1.forward.header.mode == ForwardMode::Client);
                for earlier in Vec::from_iter(own.map(|(sequence, _)| *sequence)) {
                    self.store(state, earlier);
                }
            }
            self.set_aside(state, sequence);
            self.has_work.notify_one();
            state.entries[&sequence].row.unwrap_or_default()
        })
    }

    /// Writes a message to the store, unless it is there or may be lost.
    fn store(&self, state: &mut State, sequence: u64) {
        let (positions, entry) = (state.positions(), state.entries.get_mut(&sequence));
        let entry = entry.filter(|entry| entry.row.is_none() && entry.forward.must_not_be_lost());
        let Some(entry) = entry else { return };
        let (mut row, frame) = (Vec::new(), entry.forward.frame(entry.generation, sequence));
        // This fails only if the clock is before 1970.
        let now = SystemTime::now().max(SystemTime::UNIX_EPOCH);
        ciborium::into_writer(&(now, frame), &mut row).expect("it is written into memory");
        let journal = &self.journal;
        journal.save_link(self.shard, positions);
        state.commit = journal.save_forward(self.shard, sequence, Some(row.into()));
        entry.row = Some(state.commit);
    }

    /// Lets the publisher of a message continue, if the shard cannot take it now.
    fn set_aside(&self, state: &mut State, sequence: u64) {
        let Some(entry) = state.entries.get_mut(&sequence) else {
            return;
        };
        let forward = &entry.forward;
        if !(state.is_unreachable || (state.is_full && forward.is_durable)) {
            return;
        }
        let may_continue = match (&entry.completion, forward.header.mode) {
            (Some(Completion::Waiter(_)), ForwardMode::Client) => true,
            (Some(Completion::Ticket(_)), _) => {
                !(forward.is_durable && state.bytes >= self.aside_bytes())
            }
            // A request or the queue of a shared subscription needs the real result.
            (Some(Completion::Waiter(_)) | None, _) => false,
        };
        if !may_continue {
            return;
        }
        if forward.must_not_be_lost() {
            self.store(state, sequence);
            state.aside.push(sequence);
            self.has_aside.notify_one();
        } else if let Some(completion) = entry.completion.take() {
            match forward.has_subscribers {
                true => completion.finish(ForwardResult::Sent, None),
                false => completion.finish(ForwardResult::NoSubscriber, None),
            }
        }
    }

    fn set_all_aside(&self, state: &mut State) {
        for sequence in Vec::from_iter(state.entries.keys().copied()) {
            self.set_aside(state, sequence);
        }
    }

    /// Takes the messages that were set aside, to [`release`](Self::release) them after the commit.
    pub(crate) fn take_aside(&self) -> (Vec<u64>, JournalToken) {
        let mut state = self.state.lock();
        (std::mem::take(&mut state.aside), state.commit)
    }

    /// Acknowledges a client's stored message. A route treats the shard like a stalled subscriber,
    /// because it must still learn whether the message had one.
    pub(crate) fn release(&self, sequence: u64) {
        if let Some(entry) = self.state.lock().entries.get_mut(&sequence) {
            let is_waiter = |done: &mut _| matches!(done, Completion::Waiter(_));
            match entry.completion.take_if(is_waiter) {
                Some(waiter) => waiter.finish(ForwardResult::Stored, None),
                None => entry.mark_stalled(self.shard, vec![WHOLE_SHARD]),
            }
        }
    }

    /// Tells the other shard that its filters up to `version` have been applied.
    pub(crate) fn confirm(&self, id: u64, version: u64) {
        let confirmed = ConfirmedFilters { id, version };
        self.update(|state| (state.confirmed, state.needs_ping) = (confirmed, true));
        self.has_work.notify_one();
    }

    /// If a ping is due, returns the last arguments of [`confirm`](Self::confirm).
    pub(crate) fn take_ping(&self) -> Option<ConfirmedFilters> {
        self.update(|state| std::mem::take(&mut state.needs_ping).then_some(state.confirmed))
    }

    /// Takes the next messages to send. Returns the commit that the following one waits for.
    ///
    /// While the store is full or failing, a message that needs its row is held back instead, with
    /// the later ones of its publisher. Otherwise the subscriber would get it twice after a crash.
    pub(crate) fn take(&self, max_bytes: usize, batch: &mut Vec<Outgoing>) -> JournalToken {
        let (state, mut bytes) = (&mut *self.state.lock(), 0);
        let is_healthy = self.journal.health() == StoreHealth::Healthy;
        if is_healthy && !state.held.is_empty() {
            state.held.append(&mut state.unsent);
            state.unsent = std::mem::take(&mut state.held);
            state.held_origins.clear();
        }
        while bytes < max_bytes
            && (state.window.len() < ASIDE_WINDOW || state.is_full)
            && let Some(sequence) = state.unsent.pop_front()
        {
            let Some(entry) = state.entries.get_mut(&sequence) else {
                continue;
            };
            let (header, row) = (&entry.forward.header, entry.row.unwrap_or_default());
            // The other shard needs these messages in order, so none may pass a held one.
            let is_unstored =
                header.is_once && !(state.held.is_empty() && self.journal.is_committed(row));
            if is_unstored && is_healthy {
                state.unsent.push_front(sequence);
                return row;
            }
            if (is_unstored && entry.forward.is_repeatable)
                || header
                    .origin
                    .is_some_and(|origin| state.held_origins.contains(&origin))
            {
                state.held_origins.extend(header.origin);
                state.held.push_back(sequence);
                entry.was_held = true;
                continue;
            }
            if entry.row.is_some()
                && entry.completion.is_none()
                && header.mode == ForwardMode::Client
            {
                state.window.insert(sequence);
            }
            bytes += entry.forward.cost();
            batch.push(Outgoing {
                generation: entry.generation,
                sequence,
                follows: entry.follows,
                was_held: entry.was_held,
                is_unstored,
                forward: Arc::clone(&entry.forward),
            });
        }
        JournalToken::COMMITTED
    }

    /// Reports the result of a message, and the reply if it is a request.
    pub(crate) fn finish(&self, sequence: u64, result: ForwardResult, reply: Option<Box<Publish>>) {
        if let Some(completion) = self.update(|state| self.remove(state, sequence, result)) {
            completion.finish(result, reply);
        }
    }

    fn remove(
        &self,
        state: &mut State,
        sequence: u64,
        result: ForwardResult,
    ) -> Option<Completion> {
        let entry = state.entries.remove(&sequence)?;
        state.bytes -= entry.bytes;
        if entry.row.is_some() {
            self.journal.save_forward(self.shard, sequence, None);
        }
        if state.window.remove(&sequence) {
            self.has_work.notify_one();
        }
        // A chain ends at a failure. Otherwise it would keep failing while messages overlap.
        if let Some(key) = entry.forward.order_key
            && (result < ForwardResult::Sent || state.last_of_key.get(&key) == Some(&sequence))
        {
            state.last_of_key.remove(&key);
        }
        entry.completion
    }

    /// Reports that the copies of a message are stored, and that their subscribers are slow.
    pub(crate) fn mark_slow(&self, sequence: u64) {
        let mut state = self.state.lock();
        let entry = state.entries.get_mut(&sequence);
        if let Some(Completion::Ticket(ticket)) = entry.and_then(|entry| entry.completion.as_mut())
        {
            ticket.release_route();
        }
    }

    /// Reports that only stalled subscribers have a message. Their queues limit the number of
    /// such messages, so they no longer count against this queue.
    pub(crate) fn mark_stalled(&self, sequence: u64, sessions: Vec<u64>) {
        self.update(|state| {
            if let Some(entry) = state.entries.get_mut(&sequence) {
                state.bytes -= std::mem::take(&mut entry.bytes);
                entry.mark_stalled(self.shard, sessions);
            }
        });
    }

    /// Asks for a sign of life while messages wait, and notices if there is none.
    pub(crate) fn tick(&self) {
        self.update(|state| {
            if !state.entries.is_empty() || state.is_full {
                (state.silent_ticks, state.needs_ping) =
                    (state.silent_ticks.saturating_add(1), true);
                self.has_work.notify_one();
            }
            if state.silent_ticks > MAX_SILENT_TICKS
                && !std::mem::replace(&mut state.is_unreachable, true)
            {
                self.set_all_aside(state);
            }
        });
    }

    /// Reports a sign of life, and whether the shard's store is full.
    pub(crate) fn set_present(&self, is_full: bool) {
        self.update(|state| {
            (state.silent_ticks, state.is_unreachable) = (0, false);
            if !std::mem::replace(&mut state.is_full, is_full) && is_full {
                self.set_all_aside(state);
                self.has_work.notify_one();
            }
        });
    }

    /// Starts a new channel, on which all unfinished messages are sent again.
    pub(crate) fn set_up(&self) {
        self.update(|state| {
            (state.is_up, state.needs_ping) = (true, true);
            state.unsent = state.entries.keys().copied().collect();
            (state.held, state.held_origins, state.window) = Default::default();
        });
    }

    /// Ends the channel. Unreliable messages are dropped, and the others are set aside.
    pub(crate) fn set_down(&self) {
        self.update(|state| {
            (state.is_up, state.is_unreachable, state.is_full) = (false, true, false);
            let entries = state.entries.iter();
            let dropped = entries.filter(|(_, entry)| !entry.forward.is_reliable());
            for sequence in Vec::from_iter(dropped.map(|(sequence, _)| *sequence)) {
                if let Some(completion) = self.remove(state, sequence, ForwardResult::Lost) {
                    completion.finish(ForwardResult::Lost, None);
                }
            }
            self.set_all_aside(state);
        });
    }

    /// Ends all messages with [`ForwardResult::Unknown`], now and in future. Their rows remain.
    pub(crate) fn close(&self) {
        self.update(|state| (state.is_closed, state.bytes, state.entries) = (true, 0, [].into()));
    }
}

impl Entry {
    fn mark_stalled(&mut self, shard: usize, sessions: Vec<u64>) {
        self.completion = match self.completion.take() {
            Some(Completion::Ticket(ticket)) => ticket
                .into_overdue_on(shard, sessions)
                .map(Completion::Ticket),
            other => other,
        };
    }
}

impl State {
    const fn positions(&self) -> LinkRow {
        let series = (self.series, self.received_series);
        LinkRow(self.last, self.received.1, self.received.0, series)
    }

    fn insert(&mut self, sequence: u64, forward: Forward, done: Option<Completion>) -> &mut Entry {
        let (key, bytes) = (forward.order_key, forward.cost() + ENTRY_BYTES);
        (self.last, self.bytes) = (self.last.max(sequence), self.bytes + bytes);
        self.unsent.push_back(sequence);
        self.entries.entry(sequence).or_insert(Entry {
            generation: self.generation,
            follows: key.and_then(|key| self.last_of_key.insert(key, sequence)),
            forward: Arc::new(forward),
            bytes,
            completion: done,
            row: None,
            was_held: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::session::NoopJournal;
    use crate::broker::store::rows::{decode_row, encode_row};

    #[test]
    fn positions_without_a_generation_still_load() {
        let row = encode_row(b"key", &(7_u64, 5_u64));
        let positions: LinkRow = decode_row(b"key", &row).unwrap();
        assert_eq!(positions, LinkRow(7, 5, 0, (0, 0)));
    }

    #[tokio::test(start_paused = true)]
    async fn numbers_keep_growing_if_the_store_has_lost_the_changes_of_several_owners() {
        let journal: Arc<dyn Journal> = Arc::new(NoopJournal);
        let next_owner = |stored| {
            let link = Link::new(1, 2, &journal);
            link.restore_positions(stored);
            link.state.lock().positions()
        };
        let first = next_owner(LinkRow::default());
        let third = next_owner(next_owner(first));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(next_owner(first).0 > third.0);
    }
}
