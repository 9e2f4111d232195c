//! Joins the frames of a stream into messages, in bounded memory.

use std::time::Duration;

use tokio::time::Instant;

use super::clock::{LastArrival, PeerClock};
use super::fields::Malformed;
use super::frame::Frame;
use super::message::MAX_HEAD_BYTES;
use super::outbox::INTERRUPT_RATIO;

/// A message that has arrived.
#[derive(Debug, Default)]
pub(super) struct Arrived {
    /// Counts the messages of the stream from 0, in the order in which they began.
    pub(super) number: u64,
    /// The encoded message, or its first chunk if it is too large.
    pub(super) bytes: Vec<u8>,
    pub(super) is_too_large: bool,
    pub(super) arrival: u64,
    pub(super) expires_at: Option<Instant>,
    pub(super) deadline: Option<Instant>,
}

struct Incomplete {
    message: Arrived,
    size: u64,
    remaining: u64,
}

/// The receiving counterpart of an [`Outbox`](super::outbox::Outbox).
pub(super) struct Inbox {
    incomplete: Vec<Incomplete>,
    /// The number and the time limits of the next message.
    next: Arrived,
    last_arrival: LastArrival,
    clock: PeerClock,
}

impl Inbox {
    /// Creates an inbox for a line with this one-way `latency`.
    pub(super) fn new(now: Instant, latency: Duration) -> Self {
        Self {
            incomplete: Vec::new(),
            next: Arrived::default(),
            last_arrival: LastArrival::default(),
            clock: PeerClock::new(now, latency),
        }
    }

    pub(super) const fn has_incomplete(&self) -> bool {
        !self.incomplete.is_empty()
    }

    /// Returns the memory that the incomplete messages will need.
    pub(super) fn incomplete_bytes(&self) -> usize {
        let all = self.incomplete.iter();
        let kept = all.filter(|incomplete| !incomplete.message.is_too_large);
        kept.map(|incomplete| incomplete.size as usize).sum()
    }

    /// Handles a frame of an outbox, and returns the message that it completes.
    pub(super) fn receive(
        &mut self,
        frame: Frame,
        max_payload: usize,
        now: Instant,
    ) -> Result<Option<Arrived>, Malformed> {
        match frame {
            Frame::Clock(time) => self.clock.set(time, now),
            Frame::Expiry(limit) => self.next.expires_at = self.clock.end_of(limit, now),
            Frame::Deadline(limit) => self.next.deadline = self.clock.end_of(limit, now),
            Frame::Message {
                arrival,
                remaining,
                bytes,
            } => {
                let mut message = std::mem::take(&mut self.next);
                self.next.number = message.number + 1;
                message.arrival = self.last_arrival.apply(arrival);
                // A slice would keep its whole block alive.
                message.bytes = bytes.to_vec();
                if remaining == 0 {
                    return Ok(Some(message));
                }
                self.begin(message, remaining, max_payload)?;
            }
            Frame::More(bytes) => return self.extend(&bytes),
            _ => return Err(Malformed),
        }
        Ok(None)
    }

    fn begin(
        &mut self,
        mut message: Arrived,
        remaining: u64,
        max_payload: usize,
    ) -> Result<(), Malformed> {
        let size = remaining.saturating_add(message.bytes.len() as u64);
        let max = match self.incomplete.last() {
            Some(newest) => newest.size / INTERRUPT_RATIO,
            None => u32::MAX.into(),
        };
        if size > max {
            return Err(Malformed);
        }
        message.is_too_large = size > max_payload.saturating_add(MAX_HEAD_BYTES) as u64;
        self.incomplete.push(Incomplete {
            message,
            size,
            remaining,
        });
        Ok(())
    }

    fn extend(&mut self, chunk: &[u8]) -> Result<Option<Arrived>, Malformed> {
        let Incomplete {
            message, remaining, ..
        } = self.incomplete.last_mut().ok_or(Malformed)?;
        if !message.is_too_large {
            message.bytes.reserve_exact(*remaining as usize);
            message.bytes.extend_from_slice(chunk);
        }
        *remaining = remaining.checked_sub(chunk.len() as u64).ok_or(Malformed)?;
        let complete = self.incomplete.pop_if(|newest| newest.remaining == 0);
        Ok(complete.map(|complete| complete.message))
    }
}
