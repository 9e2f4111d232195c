//! The messages that a sink has written, until the destination confirms or refuses them.

use std::collections::VecDeque;

use crate::Delivery;
use crate::metrics::Gauge;

/// How many empty slots a table keeps, in addition to one for each message.
const SPARE_SLOTS: usize = 64;

/// A message that was written and has no outcome yet.
#[derive(Debug)]
pub struct InFlight<T> {
    /// The number by which the destination's answer finds the message.
    pub token: u64,
    /// The message.
    pub delivery: Delivery,
    /// What the sink needs to interpret the answer.
    pub data: T,
}

/// The messages in flight, in the order in which they were written. The route's window bounds them.
#[derive(Debug)]
pub struct InFlightTable<T> {
    /// Sorted by token. A message that is answered out of order leaves an empty slot, so that the
    /// others need not move. The first slot is never empty.
    slots: VecDeque<(u64, Option<InFlight<T>>)>,
    len: usize,
    next_token: u64,
}

impl<T> InFlightTable<T> {
    pub(super) const fn new() -> Self {
        Self {
            slots: VecDeque::new(),
            len: 0,
            next_token: 0,
        }
    }

    /// Returns the number of messages.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether no message is in flight.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the lowest token that the next message can have.
    #[must_use]
    pub const fn next_token(&self) -> u64 {
        self.next_token
    }

    /// Adds a message that has been written, and returns its token.
    pub fn push(&mut self, delivery: Delivery, data: T) -> u64 {
        let token = self.next_token;
        self.insert(token, delivery, data);
        token
    }

    /// Like [`push`](Self::push), with a token of the protocol. It must not be below
    /// [`next_token`](Self::next_token).
    pub fn insert(&mut self, token: u64, delivery: Delivery, data: T) {
        debug_assert!(token >= self.next_token, "tokens must increase");
        let message = InFlight {
            token,
            delivery,
            data,
        };
        self.slots.push_back((token, Some(message)));
        self.len += 1;
        self.next_token = token + 1;
    }

    /// Returns the oldest message.
    #[must_use]
    pub fn first(&self) -> Option<&InFlight<T>> {
        self.slots.front()?.1.as_ref()
    }

    /// Iterates over the messages, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &InFlight<T>> {
        self.slots.iter().filter_map(|(_, slot)| slot.as_ref())
    }

    /// Iterates over the sink's data, oldest first.
    pub fn data_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let messages = self.slots.iter_mut().filter_map(|(_, slot)| slot.as_mut());
        messages.map(|message| &mut message.data)
    }

    /// Returns whether the message with this token is in flight.
    #[must_use]
    pub fn contains(&self, token: u64) -> bool {
        self.position(token)
            .is_some_and(|index| self.slots[index].1.is_some())
    }

    fn position(&self, token: u64) -> Option<usize> {
        // Most answers arrive in order.
        if self.slots.front()?.0 == token {
            return Some(0);
        }
        let found = self.slots.binary_search_by_key(&token, |(token, _)| *token);
        found.ok()
    }

    /// Takes out a message. The sink must then report its outcome.
    pub fn remove(&mut self, token: u64) -> Option<InFlight<T>> {
        let index = self.position(token)?;
        let message = self.slots[index].1.take()?;
        self.len -= 1;
        while self.slots.front().is_some_and(|(_, slot)| slot.is_none()) {
            self.slots.pop_front();
        }
        if self.slots.len() > 2 * self.len + SPARE_SLOTS {
            self.slots.retain(|(_, slot)| slot.is_some());
        }
        Some(message)
    }

    /// Takes out the oldest message.
    pub fn pop(&mut self) -> Option<InFlight<T>> {
        self.pop_below(u64::MAX)
    }

    /// Takes out the oldest message if its token is below `end`.
    pub fn pop_below(&mut self, end: u64) -> Option<InFlight<T>> {
        let oldest = self.first().filter(|oldest| oldest.token < end)?;
        self.remove(oldest.token)
    }
}

/// One sink's share of its broker's `in_flight` gauge. Dropping the share subtracts it.
#[derive(Debug)]
pub struct InFlightShare {
    gauge: Gauge,
    counted: i64,
}

impl InFlightShare {
    /// Creates a share of zero.
    #[must_use]
    pub const fn new(gauge: Gauge) -> Self {
        Self { gauge, counted: 0 }
    }

    /// Sets the share to a number of messages.
    pub fn set(&mut self, messages: usize) {
        let messages = i64::try_from(messages).unwrap_or(i64::MAX);
        if messages != self.counted {
            self.gauge.inc_by(messages - self.counted);
            self.counted = messages;
        }
    }
}

impl Drop for InFlightShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
