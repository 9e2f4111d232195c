//! The totals of the messages that are only on disk.

use tokio::time::Instant;

use crate::engine::state::sender::Sender;
use crate::engine::store::SpoolContents;
use crate::message::envelope::Envelope;

/// The senders whose messages are counted.
const MAX_SENDERS: usize = 16;

/// The most deliveries that count toward [`Backlog::has_shared_row`].
const MAX_CREDIT: u32 = 512;

/// The number, size and age of the messages that are only on disk, and their main senders.
#[derive(Debug)]
pub(crate) struct Backlog {
    messages: u64,
    /// The payload bytes.
    bytes: u64,
    /// The values of `messages` and `bytes` when a message was last delivered.
    at_last_delivery: (u64, u64),
    /// The deliveries that no [shared row](Self::has_shared_row) has used up yet.
    credit: u32,
    /// The approximate arrival time of the oldest message.
    oldest: Instant,
    /// When the route was created.
    created_at: Instant,
    /// A Misra-Gries summary: each count is a lower bound. A slot with a count of 0 is free.
    senders: [SenderCount; MAX_SENDERS],
}

#[derive(Debug, Default)]
struct SenderCount {
    sender: Sender,
    messages: u64,
    name: String,
}

impl Backlog {
    pub(crate) fn new(contents: &SpoolContents, now: Instant) -> Self {
        Self {
            credit: 0,
            messages: contents.messages,
            bytes: contents.bytes,
            at_last_delivery: (contents.messages, contents.bytes),
            oldest: now,
            created_at: now,
            senders: Default::default(),
        }
    }

    pub(crate) const fn messages(&self) -> u64 {
        self.messages
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the mean payload size, at least 1.
    pub(crate) fn mean_bytes(&self) -> usize {
        let mean = self.bytes / self.messages.max(1);
        usize::try_from(mean).unwrap_or(usize::MAX).max(1)
    }

    pub(crate) fn oldest(&self) -> Option<Instant> {
        (self.messages > 0).then_some(self.oldest)
    }

    /// Returns when a message arrived, which for one of an earlier run is before `received_at`.
    pub(crate) fn arrival_of(&self, envelope: &Envelope) -> Instant {
        // The prior age of a new message is its time in a stream, and no wait in this route.
        if envelope.received_at > self.created_at {
            return envelope.received_at;
        }
        let arrival = envelope.received_at.checked_sub(envelope.prior_age);
        arrival.unwrap_or(envelope.received_at)
    }

    pub(crate) const fn set_oldest(&mut self, arrival: Instant) {
        self.oldest = arrival;
    }

    /// Returns the messages and bytes by which the backlog has grown since the last delivery.
    pub(crate) const fn growth(&self) -> (u64, u64) {
        let (messages, bytes) = self.at_last_delivery;
        (
            self.messages.saturating_sub(messages),
            self.bytes.saturating_sub(bytes),
        )
    }

    pub(crate) const fn record_delivery(&mut self) {
        self.at_last_delivery = (self.messages, self.bytes);
        if self.credit < MAX_CREDIT {
            self.credit += 1;
        }
    }

    /// Returns whether a source that would rather wait may write a row behind the backlog. Otherwise
    /// a backlog that other sources keep up would stop it. It gets half of the deliveries, so that
    /// its own rows do not keep the backlog up.
    pub(crate) const fn has_shared_row(&self) -> bool {
        self.credit >= 2
    }

    pub(crate) const fn use_shared_row(&mut self) {
        self.credit = self.credit.saturating_sub(2);
    }

    /// Returns the name of the sender that has more than half of the messages, if it is known.
    pub(crate) fn main_sender(&self) -> Option<&str> {
        let mut senders = self.senders.iter();
        let main = senders.find(|count| count.messages > self.messages / 2)?;
        (!main.name.is_empty()).then_some(&main.name)
    }

    /// Counts a message that has left memory.
    pub(crate) fn add(&mut self, envelope: &Envelope, sender: Sender) {
        if self.messages == 0 {
            self.oldest = self.arrival_of(envelope);
        }
        self.messages += 1;
        self.bytes += envelope.spooled_bytes();
        if let Some(count) = self.count_of(sender) {
            count.messages += 1;
        } else if let Some(free) = self.senders.iter_mut().find(|count| count.messages == 0) {
            free.sender = sender.reliable();
            free.messages = 1;
            Sender::write_name(envelope, &mut free.name);
        } else {
            for count in &mut self.senders {
                count.messages -= 1;
            }
        }
    }

    /// Undoes [`add`](Self::add) for a message that has been read.
    pub(crate) fn remove(&mut self, envelope: &Envelope, sender: Sender) {
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(envelope.spooled_bytes());
        self.oldest = self.arrival_of(envelope);
        if let Some(count) = self.count_of(sender) {
            count.messages -= 1;
        }
    }

    fn count_of(&mut self, sender: Sender) -> Option<&mut SenderCount> {
        let mut senders = self.senders.iter_mut();
        senders.find(|count| count.messages > 0 && count.sender == sender.reliable())
    }

    /// Counts rows that were written by someone else. The oldest arrived at `oldest`.
    pub(crate) fn add_unknown(&mut self, added: &SpoolContents, oldest: Option<Instant>) {
        self.oldest = oldest.unwrap_or(self.oldest);
        self.messages += added.messages;
        self.bytes += added.bytes;
        self.record_delivery();
    }

    /// Subtracts rows that are gone without having been read, and returns how many that are.
    pub(crate) fn remove_unknown(&mut self, messages: u64, bytes: u64) -> u64 {
        let messages = messages.min(self.messages);
        self.messages -= messages;
        self.bytes = match self.messages {
            0 => 0,
            _ => self.bytes.saturating_sub(bytes),
        };
        for count in &mut self.senders {
            count.messages = count.messages.saturating_sub(messages);
        }
        messages
    }
}
