//! Compares [`Spool`] with a model that remembers every row.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use super::*;

const KEYS: u64 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Arriving,
    Unread,
    Skipped,
    /// In memory, with a row.
    Copied,
    /// In memory, without a row.
    Unwritten,
}

#[derive(Debug, Clone, Copy)]
struct Message {
    key: u64,
    sender: Sender,
    place: Place,
}

struct Model {
    spool: Spool,
    messages: BTreeMap<u64, Message>,
    /// The spool may be in doubt about the rows below this number.
    doubt_end: u64,
    random: StdRng,
}

impl Model {
    fn at(&self, place: Place) -> impl Iterator<Item = (u64, Message)> {
        let messages = self.messages.iter();
        let messages = messages.filter(move |(_, message)| message.place == place);
        messages.map(|(seq, message)| (*seq, *message))
    }

    fn set(&mut self, seq: u64, place: Place) {
        self.messages.get_mut(&seq).unwrap().place = place;
    }

    fn admit(&mut self) {
        let seq = self.spool.next_seq();
        let key = self.random.random_range(0..KEYS);
        let sender = Sender::site(self.random.random_range(0..6));
        let mut line = self.at(Place::Unread).chain(self.at(Place::Arriving));
        let has_key = line.any(|(_, other)| other.key == key);
        drop(line);
        assert!(!has_key || self.spool.may_have_key(key));
        let place = if self.spool.may_have_key(key) || self.random.random_bool(0.7) {
            self.spool.arrive(Arrival {
                seq,
                index: 0,
                size: 1,
                key,
                sender: Some(sender),
            });
            Place::Arriving
        } else {
            self.spool.use_number_without_row();
            Place::Unwritten
        };
        self.messages.insert(seq, Message { key, sender, place });
    }

    fn finish_write(&mut self, is_exact: bool) {
        let Some((arrival, position)) = self.spool.first_arrival() else {
            return;
        };
        let (seq, message) = self.at(Place::Arriving).next().unwrap();
        assert_eq!(arrival.seq, seq);
        let is_related =
            |(_, other): (u64, Message)| other.key == message.key || other.sender == message.sender;
        let expected = if self.at(Place::Unread).any(is_related) {
            Position::Behind
        } else if self.at(Place::Unread).next().is_some() {
            Position::MayPass
        } else {
            Position::Next
        };
        let may_doubt = !is_exact || self.spool.is_ahead(self.doubt_end.saturating_sub(1));
        assert!(position == expected || (may_doubt && position == Position::Behind));
        if position == Position::Behind || self.random.random_bool(0.2) {
            self.spool.leave_arrival();
            self.set(seq, Place::Unread);
        } else {
            self.spool.take_arrival();
            self.set(seq, Place::Copied);
        }
    }

    fn read(&mut self) {
        let Some(range) = self.spool.unread() else {
            assert_eq!(self.at(Place::Unread).count(), 0);
            return;
        };
        let rows = self.messages.range(range.clone());
        let rows = rows.filter(|(_, message)| message.place != Place::Unwritten);
        let mut rows = Vec::from_iter(rows.map(|(seq, _)| *seq).take(3));
        let end = rows.last().map_or(range.end, |last| last + 1);
        rows.retain(|seq| !self.spool.is_ignored(*seq));
        self.spool.advance(end);
        for seq in rows {
            assert_eq!(self.at(Place::Unread).next().unwrap().0, seq);
            self.set(seq, Place::Copied);
        }
    }

    /// Writes, skips or finishes a message in memory.
    fn change_one(&mut self) {
        let in_memory = Vec::from_iter(self.at(Place::Copied).chain(self.at(Place::Unwritten)));
        if in_memory.is_empty() {
            return;
        }
        let (seq, message) = in_memory[self.random.random_range(0..in_memory.len())];
        if self.random.random_bool(0.6) {
            self.messages.remove(&seq);
            self.spool.forget_rows(&[seq]);
        } else if message.place == Place::Unwritten {
            self.spool.add_copy(seq);
            self.set(seq, Place::Copied);
        } else {
            self.spool.skip(message.key, message.sender, seq);
            self.set(seq, Place::Skipped);
        }
    }

    fn release(&mut self) {
        let keys = 0..self.random.random_range(0..=KEYS);
        let skipped = self.at(Place::Skipped).map(|(seq, row)| (seq, row.key));
        let expected = Vec::from_iter(skipped.filter(|(_, key)| keys.contains(key)).take(4));
        assert_eq!(self.spool.oldest_skipped(keys, 4, |_| 4), expected);
        for (seq, key) in expected {
            self.spool.unskip(key, seq);
            self.set(seq, Place::Copied);
        }
    }

    fn restart(&mut self) {
        let first = self.at(Place::Copied).next();
        self.spool
            .restart(first.map_or(u64::MAX, |(seq, _)| seq)..0);
        self.doubt_end = self.spool.next_seq();
        self.messages.retain(|_, message| {
            let has_row = !matches!(message.place, Place::Arriving | Place::Unwritten);
            message.place = Place::Unread;
            has_row
        });
    }
}

#[test]
fn every_row_is_read_once_and_nothing_overtakes_its_key_or_sender() {
    for seed in 0..60 {
        // In a tiny table, most keys and senders collide.
        let is_exact = seed % 2 == 0;
        let mut model = Model {
            spool: Spool::new(0..0),
            messages: BTreeMap::new(),
            doubt_end: 0,
            random: StdRng::seed_from_u64(seed),
        };
        model.spool.set_limits(SpoolLimits {
            keys: usize::MAX,
            rows: usize::MAX,
            marks: if is_exact { 1 << 16 } else { 8 },
        });
        for _ in 0..1000 {
            match model.random.random_range(0..200) {
                0..50 => model.admit(),
                50..105 => model.finish_write(is_exact),
                105..125 => model.read(),
                125..190 => model.change_one(),
                190..199 => model.release(),
                _ => model.restart(),
            }
            let has_line = model.at(Place::Unread).chain(model.at(Place::Arriving));
            assert!(has_line.count() == 0 || !model.spool.is_drained());
            let has_skipped = model.at(Place::Skipped).next().is_some();
            assert_eq!(model.spool.has_skipped(), has_skipped);
        }
    }
}

#[test]
fn skipped_rows_and_keys_are_limited() {
    let mut spool = Spool::new(0..100);
    spool.set_limits(SpoolLimits {
        keys: 2,
        rows: 8,
        marks: 1,
    });
    let busy = Sender::site(1);
    for seq in 0..8 {
        spool.skip(1, busy, seq);
    }
    assert!(spool.can_skip(1) && spool.unread().is_some());
    assert_eq!(spool.senders_over_share(3), [busy]);
    spool.skip(1, busy, 8);
    assert!(!spool.can_skip(1) && spool.can_skip(2) && spool.unread().is_none());
    spool.skip(2, Sender::site(2), 9);
    assert!(!spool.can_skip(3));
}
