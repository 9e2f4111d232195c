//! What a dead-letter queue knows in memory.
//!
//! The oldest dead letters are indexed one by one, so that some can be chosen for eviction. The
//! others form the *tail*, which has only totals, and whose rows are found in the store.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;

use tokio::time::Instant;
use weida_engine::DropCause;
use weida_engine::adapter::DeadLetterOverflow;
use weida_engine::engine::REMOVED_FILTER;
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_expr::EvalError;

use crate::plan::DeadLetterBounds;
use crate::storage::row::DeadLetterRow;

/// The most reasons that are counted in the tail.
const MAX_TAIL_GROUPS: usize = 1024;
/// The most parts that do not count toward `max_messages`. It bounds the index, and is more than
/// one message can be split into.
const MAX_UNCOUNTED_PARTS: usize = 100_000;
/// In a nearly full store, the overflow of queues shrinks to this part of it.
const SCARCE_OVERFLOW_DIVISOR: u64 = 256;
/// The assumed size of a dead letter without its payload.
pub(super) const ROW_OVERHEAD_BYTES: u64 = 256;
/// The part of `limits.memory_high` for the indexes of all routes' overflow, and that for the indexes
/// of their other dead letters.
const MEMORY_DIVISOR: u64 = 8;
/// The number of dead letters that a route indexes however many routes there are.
const MIN_INDEXED: usize = 1024;
/// The memory for one indexed dead letter.
const INDEX_ENTRY_BYTES: u64 = 192;

/// The sizes of an index. Tests lower them to reach the tail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexLimits {
    /// The most dead letters that are indexed, besides the overflow of queues and uncounted parts.
    pub(crate) max_indexed: usize,
    /// The most rows in one scan of the tail.
    pub(crate) page_rows: usize,
    /// The most overflow of queues in all routes together. Unlike other dead letters, all of it is
    /// indexed.
    pub(crate) max_overflow: usize,
}

impl IndexLimits {
    /// Returns the limits for a process with this `limits.memory_high` and that many routes.
    pub(crate) fn within(memory_high: u64, routes: usize) -> Self {
        let entries = memory_high / MEMORY_DIVISOR / INDEX_ENTRY_BYTES;
        let entries = usize::try_from(entries).unwrap_or(usize::MAX);
        let default = Self::default();
        Self {
            max_indexed: (entries / routes.max(1)).clamp(MIN_INDEXED, default.max_indexed),
            max_overflow: entries,
            ..default
        }
    }

    /// Returns the most [keys](super::values) that a route tracks. They take about as much memory as
    /// its index.
    pub(crate) const fn max_value_keys(self) -> usize {
        self.max_indexed * 4
    }
}

impl Default for IndexLimits {
    fn default() -> Self {
        Self {
            max_indexed: 16_384,
            page_rows: 1024,
            max_overflow: usize::MAX,
        }
    }
}

/// In-memory index of a route's dead letters: their row numbers and sizes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeadLetterIndex {
    pub(crate) limits: IndexLimits,
    pub(crate) next_number: u64,
    pub(super) rows: BTreeMap<u64, DeadLetterUsage>,
    /// The payload bytes of `rows`.
    bytes: u64,
    tail: Option<Tail>,
    /// The numbers whose rows are being replayed or deleted, and must not be indexed.
    pub(super) busy: HashSet<u64>,
    /// The overflow of each full queue or subscription, by the hash of its path.
    overflow: Groups,
    /// The [expendable](super::expendable) dead letters, by the hash of their topic.
    expendable: Groups,
    /// The other dead letters, by the hash of their topic.
    topics: Groups,
    /// The number of dead letters of each split message.
    parts: HashMap<u64, usize>,
    /// The sum of `parts`, without the first of each message.
    further_parts: usize,
    hasher: RandomState,
    pub(super) evicted: u64,
    pub(super) failed_replays: u64,
    pub(super) last_eviction: Option<Instant>,
}

/// The dead letters from the number `start` on that are not in the index.
#[derive(Clone, Debug, Default)]
struct Tail {
    start: u64,
    /// None below this number is expendable.
    searched: u64,
    messages: usize,
    /// The payload bytes. They are an estimate after a restart.
    bytes: u64,
    /// The groups of those that this process has written.
    groups: HashMap<u64, DeadLetterGroup>,
}

/// The payload bytes and row numbers of each group of dead letters.
type Groups = HashMap<u64, (u64, BTreeSet<u64>)>;

/// The space that one dead letter uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterUsage {
    pub(super) bytes: u64,
    topic: u64,
    /// See [`DeadLetterGroup::id`].
    pub(crate) group: u64,
    /// The hash of the queue or subscription that gave the message up because it was full.
    pub(super) overflow_of: Option<u64>,
    /// See [`expendable`](super::expendable).
    pub(super) is_expendable: bool,
    /// See [`MessageRow::part_of`](crate::storage::MessageRow::part_of). `None` for the overflow of a subscription.
    part_of: Option<u64>,
    /// Whether the payload is missing because it was too large or unreadable at the source. Such a
    /// dead letter cannot be replayed.
    pub(crate) lacks_payload: bool,
    /// See [`REMOVED_FILTER`].
    pub(crate) has_removed_filter: bool,
}

/// The dead letters of a route that have the same reason.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterGroup {
    /// The hash of the cause, and of the error without its digits, which are mostly positions and
    /// sizes. It changes at a restart.
    pub(crate) id: u64,
    pub(crate) messages: usize,
    /// The number of the newest dead letter.
    pub(crate) newest: u64,
}

impl DeadLetterIndex {
    pub(crate) fn usage(&self, row: &DeadLetterRow<'_>) -> DeadLetterUsage {
        let message = &row.message;
        let causes = [DropCause::TooLarge, DropCause::BadPayload];
        let is_overflow = row.cause == DropCause::StoreFull.as_str();
        let subscription = message.headers.get(SUBSCRIPTION_HEADER);
        let overflow_of = match subscription.or_else(|| message.headers.get(QUEUE_HEADER)) {
            Some(path) if is_overflow => Some(self.hasher.hash_one(path)),
            _ => None,
        };
        // A message that reached an expression or the destination was read, and may be empty.
        let was_read = row.attempts > 0 || row.error.starts_with(EvalError::PREFIX);
        let words = row.error.replace(|char: char| char.is_ascii_digit(), "");
        DeadLetterUsage {
            group: self.hasher.hash_one((&row.cause, words)),
            overflow_of,
            is_expendable: overflow_of.is_none() && message.is_kept_while_room(),
            part_of: if is_overflow { None } else { message.part_of() },
            lacks_payload: message.payload.is_empty()
                && !was_read
                && causes.iter().any(|cause| cause.as_str() == row.cause),
            has_removed_filter: row.error.ends_with(REMOVED_FILTER),
            bytes: message.payload.len() as u64,
            topic: self.hasher.hash_one(&message.topic),
        }
    }

    /// Returns the number of dead letters and their payload bytes.
    pub(crate) fn size(&self) -> (usize, u64) {
        let (messages, bytes) = self.tail_size();
        (self.rows.len() + messages, self.bytes + bytes)
    }

    fn tail_size(&self) -> (usize, u64) {
        let tail = self.tail.as_ref();
        tail.map_or((0, 0), |tail| (tail.messages, tail.bytes))
    }

    /// Returns the lowest number that may be in the tail.
    pub(super) fn tail_start(&self) -> Option<u64> {
        self.tail.as_ref().map(|tail| tail.start)
    }

    /// Returns whether a row with this number, if it exists, is in the tail.
    pub(super) fn is_in_tail(&self, number: u64) -> bool {
        self.tail_start().is_some_and(|start| start <= number)
            && !self.rows.contains_key(&number)
            && !self.busy.contains(&number)
    }

    /// Returns a test of whether a range may contain the number of a dead letter, or of a busy one.
    pub(super) fn may_have_numbers(&self) -> impl Fn(&RangeInclusive<u64>) -> bool {
        let busy = BTreeSet::from_iter(self.busy.iter().copied());
        move |numbers| {
            self.tail_start()
                .is_some_and(|start| start <= *numbers.end())
                || self.rows.range(numbers.clone()).next().is_some()
                || busy.range(numbers.clone()).next().is_some()
        }
    }

    /// Returns how many more dead letters can be indexed.
    pub(crate) fn room(&self) -> usize {
        let indexed = self.size_of(false).0 - self.tail_size().0;
        self.limits.max_indexed.saturating_sub(indexed)
    }

    /// Returns where to continue indexing, if the index has room for a good part of the tail.
    pub(super) fn refill_from(&self) -> Option<u64> {
        let start = self.tail_start()?;
        if self.room() < self.limits.max_indexed / 2 {
            return None;
        }
        Some(start)
    }

    /// Counts the rows from `start` up to `last` without indexing them.
    pub(crate) fn set_tail(&mut self, start: u64, last: u64, messages: usize, bytes: u64) {
        self.next_number = self.next_number.max(last + 1);
        self.tail = Some(Tail {
            start,
            searched: start,
            messages,
            bytes,
            groups: HashMap::new(),
        });
    }

    /// Indexes `found`, which are all the rows of the tail below `end`.
    pub(super) fn refill(&mut self, found: Vec<(u64, DeadLetterUsage)>, end: u64) {
        for (number, usage) in found {
            if self.is_in_tail(number) {
                self.leave_tail(usage);
                self.index(number, usage);
            }
        }
        if end >= self.next_number {
            self.tail = None;
        } else if let Some(tail) = &mut self.tail {
            tail.start = tail.start.max(end);
        }
    }

    pub(super) fn has_expendable(&self) -> bool {
        !self.expendable.is_empty()
    }

    /// Returns whether the indexed expendable dead letters are enough to choose from. Otherwise the
    /// only one of a quiet topic could be evicted while the tail has a flood.
    pub(super) fn has_expendable_to_spare(&self) -> bool {
        let mut topics = self.expendable.values();
        topics.len() >= self.limits.page_rows || topics.any(|(_, numbers)| numbers.len() > 1)
    }

    /// Returns the number from which the tail may have expendable dead letters.
    pub(super) fn search_from(&self) -> Option<u64> {
        let tail = self.tail.as_ref()?;
        let start = tail.start.max(tail.searched);
        (start < self.next_number).then_some(start)
    }

    /// Indexes the expendable ones of `found`, which are the rows of the tail that follow
    /// [`search_from`](Self::search_from), up to `end`.
    pub(super) fn index_expendable(&mut self, found: Vec<(u64, DeadLetterUsage)>, end: u64) {
        for (number, usage) in found {
            if usage.is_expendable && self.is_in_tail(number) {
                self.leave_tail(usage);
                self.index(number, usage);
            }
        }
        if let Some(tail) = &mut self.tail {
            tail.searched = end;
        }
    }

    /// Like [`take`](Self::take), for the oldest expendable dead letter of the topic that uses the most
    /// space.
    pub(super) fn take_expendable(&mut self) -> Option<(u64, DeadLetterUsage)> {
        let (_, numbers) = self.expendable.values().max_by_key(|(bytes, numbers)| {
            let space = bytes + numbers.len() as u64 * ROW_OVERHEAD_BYTES;
            (space, std::cmp::Reverse(numbers.first()))
        })?;
        let number = *numbers.first()?;
        self.busy.insert(number);
        Some((number, self.remove(number)?))
    }

    /// Adds a dead letter to the index, or to the tail if the index is full.
    pub(crate) fn insert(&mut self, number: u64, usage: DeadLetterUsage) {
        // The limits of these are enforced with the index.
        let is_ordinary = usage.overflow_of.is_none() && self.would_count(usage);
        if is_ordinary && self.tail.is_none() && number >= self.next_number && self.room() == 0 {
            self.set_tail(number, number, 0, 0);
        }
        self.next_number = self.next_number.max(number + 1);
        match &mut self.tail {
            Some(tail) if is_ordinary && number >= tail.start => {
                if usage.is_expendable {
                    tail.searched = tail.searched.min(number);
                } else if tail.searched == number {
                    tail.searched += 1;
                }
                tail.messages += 1;
                tail.bytes += usage.bytes;
                if tail.groups.len() < MAX_TAIL_GROUPS || tail.groups.contains_key(&usage.group) {
                    add_to_group(&mut tail.groups, usage.group, number);
                }
            }
            Some(_) | None => self.index(number, usage),
        }
    }

    fn leave_tail(&mut self, usage: DeadLetterUsage) {
        let Some(tail) = &mut self.tail else {
            return;
        };
        tail.messages = tail.messages.saturating_sub(1);
        tail.bytes = tail.bytes.saturating_sub(usage.bytes);
        match tail.groups.get_mut(&usage.group) {
            Some(group) if group.messages > 1 => group.messages -= 1,
            Some(_) | None => drop(tail.groups.remove(&usage.group)),
        }
    }

    /// Takes a dead letter out of the index or the tail, and makes it busy. Returns whether it was
    /// in either.
    pub(super) fn take(&mut self, number: u64, usage: DeadLetterUsage) -> bool {
        if self.is_in_tail(number) {
            self.leave_tail(usage);
        } else if self.remove(number).is_none() {
            return false;
        }
        self.busy.insert(number);
        true
    }

    /// Undoes [`take`](Self::take).
    pub(super) fn restore(&mut self, number: u64, usage: DeadLetterUsage) {
        self.busy.remove(&number);
        self.insert(number, usage);
    }

    /// Groups the dead letters by their reason.
    pub(super) fn groups(&self) -> Vec<DeadLetterGroup> {
        let tail = self.tail.as_ref();
        let mut groups = tail.map(|tail| tail.groups.clone()).unwrap_or_default();
        for (&number, usage) in &self.rows {
            add_to_group(&mut groups, usage.group, number);
        }
        groups.into_values().collect()
    }

    /// Returns the known number of dead letters in the tail, or in one of its groups.
    pub(super) fn tail_messages(&self, group: Option<u64>) -> usize {
        match (&self.tail, group) {
            (Some(tail), Some(group)) => tail.groups.get(&group).map_or(0, |group| group.messages),
            (Some(tail), None) => tail.messages,
            (None, _) => 0,
        }
    }

    /// Adds a dead letter to the index, even if that is full.
    pub(crate) fn index(&mut self, number: u64, usage: DeadLetterUsage) {
        self.next_number = self.next_number.max(number + 1);
        self.rows.insert(number, usage);
        self.bytes += usage.bytes;
        if let Some(whole) = usage.part_of {
            let parts = self.parts.entry(whole).or_default();
            *parts += 1;
            if *parts > 1 {
                self.further_parts += 1;
            }
        }
        let (groups, key) = self.groups_of(usage);
        let (bytes, numbers) = groups.entry(key).or_default();
        *bytes += usage.bytes;
        numbers.insert(number);
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<DeadLetterUsage> {
        let usage = self.rows.remove(&number)?;
        self.bytes -= usage.bytes;
        if let Some(whole) = usage.part_of {
            match self.parts.get_mut(&whole) {
                Some(parts) if *parts > 1 => {
                    *parts -= 1;
                    self.further_parts -= 1;
                }
                Some(_) | None => {
                    self.parts.remove(&whole);
                }
            }
        }
        let (groups, key) = self.groups_of(usage);
        let (bytes, numbers) = groups.get_mut(&key)?;
        *bytes -= usage.bytes;
        numbers.remove(&number);
        if numbers.is_empty() {
            groups.remove(&key);
        }
        Some(usage)
    }

    /// Returns the map that lists a dead letter, and its key there.
    const fn groups_of(&mut self, usage: DeadLetterUsage) -> (&mut Groups, u64) {
        match usage.overflow_of {
            Some(subscription) => (&mut self.overflow, subscription),
            None if usage.is_expendable => (&mut self.expendable, usage.topic),
            None => (&mut self.topics, usage.topic),
        }
    }

    /// Returns how many dead letters do not count toward `max_messages`.
    pub(super) fn uncounted(&self) -> usize {
        self.further_parts.min(MAX_UNCOUNTED_PARTS)
    }

    /// Returns whether a new dead letter would count toward `max_messages`.
    fn would_count(&self, new: DeadLetterUsage) -> bool {
        let is_further_part = new
            .part_of
            .is_some_and(|whole| self.parts.contains_key(&whole));
        !is_further_part || self.further_parts >= MAX_UNCOUNTED_PARTS
    }

    /// Returns the number and the size of either the overflow or the other dead letters.
    pub(super) fn size_of(&self, is_overflow: bool) -> (usize, u64) {
        let count = self.overflow.values().map(|(_, rows)| rows.len()).sum();
        let bytes = self.overflow.values().map(|(bytes, _)| bytes).sum();
        if is_overflow {
            (count, bytes)
        } else {
            let (all_messages, all_bytes) = self.size();
            (all_messages - count - self.uncounted(), all_bytes - bytes)
        }
    }

    /// Lowers `bounds`, so that a `new` overflow evicts twice its size from a nearly full store.
    pub(super) fn shrink_overflow(
        &self,
        new: DeadLetterUsage,
        capacity: u64,
        bounds: &mut DeadLetterBounds,
    ) {
        let (count, bytes) = self.size_of(true);
        let min_bytes = capacity / SCARCE_OVERFLOW_DIVISOR;
        let min_count = usize::try_from(min_bytes / ROW_OVERHEAD_BYTES).unwrap_or(usize::MAX);
        let max_bytes = bytes.saturating_sub(new.bytes).max(min_bytes);
        let max_count = count.saturating_sub(1).max(min_count);
        bounds.max_bytes = bounds.max_bytes.min(max_bytes);
        bounds.max_messages = bounds.max_messages.min(max_count);
    }

    /// Returns whether the `new` dead letter does not fit. An empty queue takes one of any size.
    pub(super) fn is_full(&self, new: DeadLetterUsage, bounds: &DeadLetterBounds) -> bool {
        let (count, bytes) = self.size_of(new.overflow_of.is_some());
        let too_many = count >= bounds.max_messages && self.would_count(new);
        count > 0 && (too_many || bytes + new.bytes > bounds.max_bytes)
    }

    /// Evicts dead letters from the index until the `new` one fits, and returns the
    /// evicted entries. Returns `None` if the queue is full and the route's policy does not evict.
    ///
    /// The bounds apply separately to the overflow of durable subscriptions and to the other dead
    /// letters, so that neither displaces the other.
    pub(super) fn evict_for(
        &mut self,
        new: DeadLetterUsage,
        bounds: &DeadLetterBounds,
    ) -> Option<Vec<(u64, DeadLetterUsage)>> {
        let mut evicted = Vec::new();
        let is_overflow = new.overflow_of.is_some();
        while !is_overflow
            && self.is_full(new, bounds)
            && let Some(victim) = self.take_expendable()
        {
            evicted.push(victim);
        }
        // The queue may stay beyond its limit until the next dead letter has evicted more of them.
        if !evicted.is_empty() {
            return Some(evicted);
        }
        while self.is_full(new, bounds) {
            let count = self.size_of(is_overflow).0;
            let too_many = count >= bounds.max_messages && self.would_count(new);
            let victim = match bounds.on_full {
                _ if is_overflow => {
                    if !bounds.evicts_overflow {
                        return None;
                    }
                    let subscriptions = self.overflow.values();
                    let (_, numbers) = subscriptions.max_by_key(|(_, numbers)| numbers.len())?;
                    *numbers.first()?
                }
                _ if new.is_expendable => return None,
                DeadLetterOverflow::Block | DeadLetterOverflow::Refuse => return None,
                // The caller indexes more of the tail before the next dead letter.
                _ if self.topics.is_empty() => break,
                DeadLetterOverflow::DropOldest => {
                    let mut rows = self.rows.iter();
                    *rows.find(|(_, usage)| usage.overflow_of.is_none())?.0
                }
                DeadLetterOverflow::EvictLargestTopic => {
                    let topics = self.topics.values();
                    let (_, numbers) = topics.max_by_key(|(bytes, numbers)| {
                        let space = if too_many {
                            numbers.len() as u64
                        } else {
                            *bytes
                        };
                        (space, std::cmp::Reverse(numbers.first()))
                    })?;
                    *numbers.first()?
                }
            };
            evicted.push((victim, self.remove(victim)?));
            self.busy.insert(victim);
        }
        Some(evicted)
    }
}

fn add_to_group(groups: &mut HashMap<u64, DeadLetterGroup>, id: u64, number: u64) {
    let group = groups.entry(id).or_insert(DeadLetterGroup {
        id,
        messages: 0,
        newest: number,
    });
    group.messages += 1;
    group.newest = group.newest.max(number);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MessageRow;

    #[test]
    fn routes_share_the_memory_for_their_indexes() {
        for (routes, expected) in [(0, 16_384), (4, 16_384), (16, 4096), (1000, MIN_INDEXED)] {
            let limits = IndexLimits::within(96 << 20, routes);
            assert_eq!(
                (limits.max_indexed, limits.max_overflow),
                (expected, 65_536)
            );
        }
    }

    #[test]
    fn overflow_of_a_queue_shrinks_in_a_nearly_full_store() {
        let mut row = DeadLetterRow {
            message: MessageRow::default(),
            cause: DropCause::StoreFull.as_str().to_owned(),
            attempts: 0,
            error: String::new(),
            at: 0,
        };
        row.message.payload = vec![0; 1000].into();
        row.message.headers.push(QUEUE_HEADER, "/down/s7").unwrap();
        let mut index = DeadLetterIndex::default();
        let usage = index.usage(&row);
        for number in 0..10 {
            index.insert(number, usage);
        }
        let mut bounds = DeadLetterBounds {
            max_messages: 100,
            max_bytes: 100_000,
            on_full: DeadLetterOverflow::Block,
            on_full_if_spooled: None,
            ..DeadLetterBounds::default()
        };
        index.shrink_overflow(usage, 100_000, &mut bounds);
        assert_eq!(index.evict_for(usage, &bounds).unwrap().len(), 2);
    }

    #[test]
    fn overflow_and_other_dead_letters_do_not_displace_each_other() {
        for (max_messages, max_bytes) in [(2, 100), (100, 2)] {
            let mut index = DeadLetterIndex::default();
            let mut push = |overflow_of, on_full, evicts_overflow| {
                let bounds = DeadLetterBounds {
                    max_messages,
                    max_bytes,
                    on_full,
                    on_full_if_spooled: None,
                    evicts_overflow,
                    ..DeadLetterBounds::default()
                };
                let usage = DeadLetterUsage {
                    bytes: 1,
                    topic: 0,
                    group: 0,
                    overflow_of,
                    is_expendable: false,
                    part_of: None,
                    lacks_payload: false,
                    has_removed_filter: false,
                };
                let evicted = index.evict_for(usage, &bounds)?;
                index.insert(index.next_number, usage);
                Some(Vec::from_iter(evicted.iter().map(|(number, _)| *number)))
            };
            let block = DeadLetterOverflow::Block;
            for overflow_of in [Some(7), None, None, Some(7)] {
                assert_eq!(push(overflow_of, block, true), Some(vec![]));
            }
            assert_eq!(push(None, block, true), None);
            assert_eq!(push(Some(7), block, false), None);
            assert_eq!(
                push(None, DeadLetterOverflow::DropOldest, true),
                Some(vec![1])
            );
            assert_eq!(
                push(None, DeadLetterOverflow::EvictLargestTopic, true),
                Some(vec![2])
            );
            assert_eq!(push(Some(7), block, true), Some(vec![0]));
        }
    }
}
