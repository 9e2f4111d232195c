//! Remembers which sequence numbers of which producers are stored, to recognize resends.
//!
//! Every bound makes the table forget numbers. That can cause a duplicate, but never a loss.

use std::collections::HashMap;

use weida_core::Fingerprint;

use crate::codec::ProducerSequence;
use crate::store::ProducerRecord;

/// Maximum number of producers of a queue and of one key. The least recently used is forgotten.
const MAX_PRODUCERS: usize = 4096;
pub(super) const MAX_NAMES_PER_KEY: usize = 256;
/// Maximum number of runs of consecutive numbers of one producer. The lowest is forgotten.
pub(super) const MAX_RANGES: usize = 256;

type ProducerName = (Fingerprint, String);

#[derive(Default)]
pub(super) struct ProducerTable {
    producers: HashMap<ProducerName, Producer>,
    /// The numbers of the messages that are not synced yet, with their positions in the log.
    uncommitted: HashMap<ProducerSequence, u64>,
    /// The producers that differ from their stored records, including forgotten ones.
    unsaved: HashMap<u64, ProducerName>,
    /// Counts the recorded numbers, to find the least recently used producer.
    clock: u64,
}

struct Producer {
    /// The ID of its record.
    id: u64,
    /// See [`ProducerRecord::ranges`].
    ranges: Vec<(u64, u64)>,
    used_at: u64,
}

impl ProducerTable {
    /// Returns whether a message with this number is stored, or is being stored.
    pub(super) fn contains(&self, sequence: &ProducerSequence) -> bool {
        let producer = self.producers.get(&(sequence.key, sequence.name.clone()));
        let mut ranges = producer.iter().flat_map(|producer| &producer.ranges);
        self.uncommitted.contains_key(sequence)
            || ranges.any(|(first, last)| (*first..=*last).contains(&sequence.number))
    }

    /// Adds the number of the uncommitted message `seq`.
    pub(super) fn offer(&mut self, sequence: ProducerSequence, seq: u64) {
        self.uncommitted.insert(sequence, seq);
    }

    /// Records the numbers of the messages below `end`.
    pub(super) fn commit(&mut self, end: u64) {
        let mut committed = Vec::from_iter(self.uncommitted.extract_if(|_, seq| *seq < end));
        committed.sort_unstable_by_key(|(_, seq)| *seq);
        for (sequence, _) in committed {
            self.record(sequence);
        }
    }

    /// Forgets the numbers of the messages that could not be written.
    pub(super) fn roll_back(&mut self) {
        self.uncommitted.clear();
    }

    /// Records the number of a stored message.
    pub(super) fn record(&mut self, ProducerSequence { key, name, number }: ProducerSequence) {
        let name = (key, name);
        if !self.producers.contains_key(&name) {
            self.make_room(key);
        }
        let producer = self.producers.entry(name.clone());
        let producer = producer.or_insert_with(|| Producer {
            id: rand::random_range(0..u64::MAX),
            ranges: Vec::new(),
            used_at: 0,
        });
        self.clock += 1;
        producer.used_at = self.clock;
        // Merge the number with the ranges that it touches.
        let ranges = &mut producer.ranges;
        let from = ranges.partition_point(|(_, last)| last.saturating_add(1) < number);
        let to = ranges.partition_point(|(first, _)| *first <= number.saturating_add(1));
        let merge = |(a, b): (u64, u64), (first, last): (u64, u64)| (a.min(first), b.max(last));
        let merged = ranges
            .drain(from..to.max(from))
            .fold((number, number), merge);
        ranges.insert(from, merged);
        if ranges.len() > MAX_RANGES {
            ranges.remove(0);
        }
        self.unsaved.insert(producer.id, name);
    }

    /// Forgets a producer if another name of `key` would exceed a bound.
    fn make_room(&mut self, key: Fingerprint) {
        let names = self.producers.keys().filter(|(other, _)| *other == key);
        let is_key_full = names.count() >= MAX_NAMES_PER_KEY;
        if !is_key_full && self.producers.len() < MAX_PRODUCERS {
            return;
        }
        let all = self.producers.iter();
        let candidates = all.filter(|((other, _), _)| !is_key_full || *other == key);
        if let Some((name, producer)) = candidates.min_by_key(|(_, producer)| producer.used_at) {
            let name = name.clone();
            let id = producer.id;
            self.producers.remove(&name);
            self.unsaved.insert(id, name);
        }
    }

    pub(super) fn restore(&mut self, id: u64, record: ProducerRecord) {
        let Ok(key) = record.key.parse() else { return };
        let producer = Producer {
            id,
            ranges: record.ranges,
            used_at: 0,
        };
        let name = (key, record.name);
        if let Some(older) = self.producers.insert(name.clone(), producer) {
            self.unsaved.insert(older.id, name);
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Takes the records to write, or to delete if they are `None`.
    pub(super) fn take_changes(&mut self) -> Vec<(u64, Option<ProducerRecord>)> {
        let changes = self.unsaved.drain().map(|(id, name)| {
            let producer = self
                .producers
                .get(&name)
                .filter(|producer| producer.id == id);
            let record = producer.map(|producer| ProducerRecord {
                key: name.0.to_string(),
                name: name.1,
                ranges: producer.ranges.clone(),
            });
            (id, record)
        });
        changes.collect()
    }
}
