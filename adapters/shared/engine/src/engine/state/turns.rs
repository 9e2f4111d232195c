//! The route's main queue, in which senders take turns.
//!
//! A message's *turn* is after that of its sender's previous message, not before that of its key's
//! previous message, and otherwise the next one. Messages of one turn are sent oldest first.
//!
//! ```text
//! turn       1   2   3   4   5
//! sender A   a1  a2  a3  a4  a5
//! sender B           b1  b2       b1 arrived after a2 was sent
//! ```

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::entry::{Entry, Rank};
use super::memory::Entries;
use super::sender::Sender;
use crate::message::terms::Guarantee;

/// The number of marks that are kept besides those that the entries can need.
const SPARE_MARKS: usize = 1024;
const MARKS_PER_ENTRY: usize = 4;

/// The queued messages, except those in the queue of their key.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Entry indices, sorted by rank.
    queue: VecDeque<(Rank, usize)>,
    /// The highest turn that has been sent.
    current: u64,
    senders: Senders,
}

#[derive(Debug, Default)]
enum Senders {
    #[default]
    None,
    /// The only sender so far and its last turn. Such a route needs no marks.
    One(Sender, u64),
    /// The last turn of each key and sender.
    Several(FxHashMap<u64, u64>),
}

impl Turns {
    /// Returns the turn of an entry that is queued for the first time.
    #[inline]
    pub(super) fn assign(&mut self, entry: &Entry, entries: &Entries) -> u64 {
        let next = self.current + 1;
        let marks = match &mut self.senders {
            Senders::None => {
                self.senders = Senders::One(entry.sender, next);
                return next;
            }
            Senders::One(sender, last) if *sender == entry.sender => {
                *last = next.max(*last + 1);
                return *last;
            }
            Senders::Several(marks)
                if marks.len() <= entries.capacity() * MARKS_PER_ENTRY + SPARE_MARKS =>
            {
                marks
            }
            // The marks of finished messages pile up, so they are rebuilt from the entries.
            Senders::One(..) | Senders::Several(_) => {
                self.senders = Senders::Several(marks_of(entries));
                return self.assign(entry, entries);
            }
        };
        let last = marks.entry(entry.sender.id()).or_default();
        let mut turn = next.max(*last + 1);
        *last = turn;
        if let Some(id) = second_sender(entry) {
            let last = marks.entry(id).or_default();
            turn = turn.max(*last);
            *last = turn;
        }
        let last = marks.entry(entry.key).or_default();
        let own_turn = turn;
        turn = turn.max(*last);
        *last = turn;
        // The later messages of a sender wait for this one, unless only their keys order them.
        if turn > own_turn && !entry.sender.is_at_most_once() {
            marks.insert(entry.sender.id(), turn);
        }
        turn
    }

    /// Returns whether the route has had more than one sender.
    pub(super) const fn has_several_senders(&self) -> bool {
        matches!(self.senders, Senders::Several(_))
    }

    pub(super) fn record_sent(&mut self, turn: u64) {
        self.current = self.current.max(turn);
    }

    #[inline]
    pub(super) fn insert(&mut self, rank: Rank, index: usize) {
        if self.queue.back().is_none_or(|(last, _)| *last < rank) {
            self.queue.push_back((rank, index));
        } else {
            let at = self.queue.partition_point(|(other, _)| *other < rank);
            self.queue.insert(at, (rank, index));
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, rank: Rank) -> bool {
        let first = self.queue.pop_front_if(|(first, _)| *first == rank);
        if first.is_some() {
            return true;
        }
        let found = self.queue.binary_search_by_key(&rank, |(rank, _)| *rank);
        found.is_ok_and(|at| self.queue.remove(at).is_some())
    }

    pub(super) fn front(&self) -> Option<(Rank, usize)> {
        self.queue.front().copied()
    }

    /// Returns the sequence number and the index of the oldest message.
    pub(super) fn oldest(&self) -> Option<(u64, usize)> {
        let mut messages = self.queue.iter().map(|((_, seq), index)| (*seq, *index));
        if self.has_several_senders() {
            messages.min()
        } else {
            messages.next()
        }
    }
}

/// Returns the [second identity](Sender::at_most_once) that an at-most-once message follows too, so
/// that such messages keep their order when a backlog begins or ends.
fn second_sender(entry: &Entry) -> Option<u64> {
    let second = entry.sender.at_most_once();
    (entry.guarantee() == Guarantee::BestEffort && second != entry.sender).then_some(second.id())
}

/// Returns the last turn of the keys and senders that have messages in memory.
fn marks_of(entries: &Entries) -> FxHashMap<u64, u64> {
    let mut marks = FxHashMap::<u64, u64>::default();
    for (_, entry) in entries.iter() {
        let ids = [entry.key, entry.sender.id()].into_iter();
        for id in ids.chain(second_sender(entry)) {
            let last = marks.entry(id).or_default();
            *last = entry.turn.max(*last);
        }
    }
    marks
}
