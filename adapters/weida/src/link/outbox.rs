//! Decides in which order messages become frames.
//!
//! Messages leave one after the other, so that a lost connection has delivered most of what it
//! carried. A large one leaves in chunks. Between them, a message of another key may pass if it
//! fits one frame, or has at most a quarter of the size. The incomplete messages therefore form a
//! stack, which takes at most 4/3 of the size limit at the receiver.

use std::collections::{HashSet, VecDeque};

use bytes::buf::Chain;
use bytes::{Buf, Bytes};
use tokio::time::Instant;

use super::clock::{LastArrival, millis};
use super::frame::{CHUNK_BYTES, Frame, TimeLimit, put_message, put_more};
use super::message::Encoded;

/// How many times smaller a chunked message must be to interrupt another one.
pub(super) const INTERRUPT_RATIO: u64 = 4;

/// The unsent messages of a stream, each with a token of the caller.
pub(super) struct Outbox<T> {
    ready: VecDeque<(Encoded, T)>,
    ready_bytes: usize,
    /// Messages that may not pass the incomplete ones. They are older than those in `ready`.
    waiting: Vec<(Encoded, T)>,
    incomplete: Vec<Incomplete>,
    /// The keys of `waiting` and `incomplete`.
    blocked: HashSet<u64>,
    bytes: usize,
    last_arrival: LastArrival,
    /// When the clock of the stream showed 0.
    epoch: Instant,
}

struct Incomplete {
    rest: Chain<Bytes, Bytes>,
    size: u64,
    key: Option<u64>,
}

impl<T> Outbox<T> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            ready: VecDeque::new(),
            ready_bytes: 0,
            waiting: Vec::new(),
            incomplete: Vec::new(),
            blocked: HashSet::new(),
            bytes: 0,
            last_arrival: LastArrival::default(),
            epoch: now,
        }
    }

    pub(super) fn push(&mut self, message: Encoded, token: T) {
        self.bytes += message.len();
        self.ready_bytes += message.len();
        self.ready.push_back((message, token));
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the number of messages that have not begun.
    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.waiting.len()
    }

    /// Returns the size of all that is unsent.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether a message has begun, but not ended.
    pub(super) const fn has_incomplete(&self) -> bool {
        !self.incomplete.is_empty()
    }

    /// Returns whether another message could be part of the next block.
    pub(super) const fn has_room(&self) -> bool {
        self.ready_bytes < CHUNK_BYTES
    }

    /// Returns the time on the clock of the stream.
    pub(super) fn clock(&self, now: Instant) -> u64 {
        millis(now - self.epoch)
    }

    /// Appends the frames of one block to `out`, and calls `on_start` for each message that begins.
    pub(super) fn fill(&mut self, out: &mut Vec<u8>, now: Instant, mut on_start: impl FnMut(T)) {
        let depth = self.incomplete.len();
        while out.len() < CHUNK_BYTES
            && let Some((message, token)) = self.ready.pop_front()
        {
            self.ready_bytes -= message.len();
            if self.may_start(&message) {
                self.start(message, out, now);
                on_start(token);
            } else {
                self.blocked.extend(message.key);
                self.waiting.push((message, token));
            }
        }
        // Each block has one chunk, so that small messages cannot starve a large one.
        if self.incomplete.len() == depth {
            self.put_chunk(out);
        }
    }

    /// Removes the messages that have not begun, and returns their tokens.
    pub(super) fn take_unsent(&mut self) -> Vec<T> {
        let mut tokens = Vec::new();
        for (message, token) in self.waiting.drain(..).chain(self.ready.drain(..)) {
            self.bytes -= message.len();
            tokens.push(token);
        }
        self.ready_bytes = 0;
        self.block_only_incomplete();
        tokens
    }

    fn block_only_incomplete(&mut self) {
        self.blocked.clear();
        self.blocked
            .extend(self.incomplete.iter().filter_map(|message| message.key));
    }

    fn may_start(&self, message: &Encoded) -> bool {
        let Some(newest) = self.incomplete.last() else {
            return true;
        };
        let is_small =
            message.len() <= CHUNK_BYTES || message.len() as u64 <= newest.size / INTERRUPT_RATIO;
        is_small && message.key.is_none_or(|key| !self.blocked.contains(&key))
    }

    fn start(&mut self, message: Encoded, out: &mut Vec<u8>, now: Instant) {
        let limit = |at: Instant| TimeLimit {
            sent: self.clock(now),
            left: millis(at.saturating_duration_since(now)),
        };
        if let Some(at) = message.expires_at {
            Frame::Expiry(limit(at)).encode(out);
        }
        if let Some(at) = message.deadline {
            Frame::Deadline(limit(at)).encode(out);
        }
        let size = message.len();
        let first = size.min(CHUNK_BYTES);
        let arrival = self.last_arrival.step_to(message.arrival);
        let mut rest = message.head.chain(message.payload);
        put_message(out, arrival, (size - first) as u64, (&mut rest).take(first));
        self.bytes -= first;
        if rest.has_remaining() {
            self.blocked.extend(message.key);
            self.incomplete.push(Incomplete {
                rest,
                size: size as u64,
                key: message.key,
            });
        }
    }

    fn put_chunk(&mut self, out: &mut Vec<u8>) {
        let Some(newest) = self.incomplete.last_mut() else {
            return;
        };
        let length = newest.rest.remaining().min(CHUNK_BYTES);
        put_more(out, (&mut newest.rest).take(length));
        self.bytes -= length;
        if newest.rest.has_remaining() {
            return;
        }
        self.incomplete.pop();
        self.block_only_incomplete();
        for (message, token) in self.waiting.drain(..).rev() {
            self.ready_bytes += message.len();
            self.ready.push_front((message, token));
        }
    }
}
