//! The type of a queue's messages, and its conversion from and to weida transfers.

use std::borrow::Cow;

use bytes::Bytes;
use tokio::time::Instant;
use weida::{Fingerprint, IncomingMeta, TransferMeta, codes};

/// The type of a queue's messages, and its wire format.
///
/// Implement this for another type of message than that of [`RawCodec`](crate::RawCodec).
pub trait Codec: 'static {
    /// A message, as the queue and its store hold it.
    type Message: Send + Sync + 'static;

    /// Returns the topic that filters are matched against.
    fn topic(message: &Self::Message) -> Cow<'_, str>;

    /// Returns the size that counts toward a queue's `max_bytes`.
    fn size(message: &Self::Message) -> u32;

    /// Returns when the message was received.
    fn received_at(message: &Self::Message) -> Instant;

    /// Creates a message without a payload from the header of a transfer.
    fn decode(meta: &IncomingMeta, now: Instant) -> Self::Message;

    /// Completes a message with its payload.
    fn set_payload(message: &mut Self::Message, payload: Bytes);

    /// Encodes a message for a consumer, or returns `None` to dead-letter it.
    fn encode(message: &Self::Message) -> Option<Outgoing>;

    /// Returns when the message must be discarded instead of being delivered.
    fn expires_at(_message: &Self::Message) -> Option<Instant> {
        None
    }

    /// Returns the only subscription that gets the message, if it is a replayed
    /// [dead letter](crate::QueueStore::dead_letter). No sender must be able to set this.
    fn subscription(_message: &Self::Message) -> Option<u64> {
        None
    }

    /// Returns the number by which a plain queue recognizes a resend of the message.
    fn producer_sequence(_message: &Self::Message) -> Option<ProducerSequence> {
        None
    }

    /// Returns whether the message has metadata that may exceed a consumer's header limit.
    fn has_headers(_message: &Self::Message) -> bool {
        false
    }

    /// Interprets the code with which a consumer has refused a message.
    fn refusal_action(code: u64) -> RefusalAction {
        match code {
            codes::REJECTED => RefusalAction::DeadLetter,
            _ => RefusalAction::Release,
        }
    }
}

/// A message in its wire format.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outgoing {
    /// The header. The queue sets its length and its report.
    pub meta: TransferMeta,

    /// The payload.
    pub payload: Bytes,
}

impl Outgoing {
    /// Creates a message from its header and payload.
    #[must_use]
    pub const fn new(meta: TransferMeta, payload: Bytes) -> Self {
        Self { meta, payload }
    }
}

/// The handling of a message that a consumer has refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RefusalAction {
    /// Dead-letters the message.
    DeadLetter,
    /// Removes the message.
    Discard,
    /// Delivers the message again, without counting an attempt.
    Release,
}

/// The number that a producer gave a message. See [`TransferMeta::with_producer_sequence`].
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
#[non_exhaustive]
pub struct ProducerSequence {
    /// The key that the producer has proved.
    pub key: Fingerprint,
    /// The name that the producer chose.
    pub name: String,
    /// The number of the message.
    pub number: u64,
}

impl ProducerSequence {
    /// Creates the number of a message from the producer with this `key` and `name`.
    #[must_use]
    pub fn new(key: Fingerprint, name: impl Into<String>, number: u64) -> Self {
        let name = name.into();
        Self { key, name, number }
    }

    /// Reads the number of a transfer. Returns `None` if it has none, or its sender has no key.
    #[must_use]
    pub fn of(meta: &IncomingMeta) -> Option<Self> {
        let key = meta.peer?.key()?;
        let (name, number) = meta.producer_sequence()?;
        let name = name.to_owned();
        Some(Self { key, name, number })
    }
}

/// An error while reading a transfer.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The payload exceeds the size limit.
    #[error("the payload exceeds the size limit")]
    TooLarge,
    /// The receiver cannot decode the message.
    #[error("the message cannot be decoded")]
    Malformed,
    /// The sender reset the stream, or the connection ended.
    #[error("the transfer ended before its payload was complete")]
    Incomplete,
    /// The sender stopped sending in the middle of the payload.
    #[error("the sender stalled in the middle of the payload")]
    Stalled,
}

impl ReadError {
    /// Returns the code with which the transfer is refused in a delivery report.
    #[must_use]
    pub const fn code(self) -> u64 {
        match self {
            Self::TooLarge => 64,
            Self::Malformed => codes::REJECTED,
            Self::Incomplete | Self::Stalled => codes::CANCELED,
        }
    }
}
