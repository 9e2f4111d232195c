//! The protocol between a forwarding shard and shard 0.
//!
//! The sender sends [`Request`]s, and the receiver sends [`Response`]s. Each of these is a
//! length-delimited frame in the postcard format, which has no field names. Any change therefore
//! needs a new [`VERSION`], also one of [`MessageRow`].

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::Instant;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};
use weida_bridge::cluster::Channel;
use weida_bridge::engine::{DiscardedMessages, ForwardHeader, ForwardedItem};
use weida_bridge::{AckAction, DeliveryId, Envelope, Outcome};

use crate::storage::MessageRow;

pub(super) const VERSION: u64 = 4;
/// The most frames that are handled at once.
pub(super) const BATCH_FRAMES: usize = 256;
/// The largest `max_message_bytes`, and space for the rest of a message.
const MAX_FRAME_BYTES: usize = (1 << 30) + (16 << 20);
/// The bytes that are collected for one write.
const WRITE_BYTES: usize = 64 << 10;
/// The timestamp of the moment of sending, in microseconds. Gateways share no clock.
const NOW: u64 = 1 << 62;

pub(super) type Reader = FramedRead<ReadHalf<Channel>, LengthDelimitedCodec>;
pub(super) type Writer = FramedWrite<WriteHalf<Channel>, LengthDelimitedCodec>;

pub(super) fn framed(channel: Channel) -> (Reader, Writer) {
    let mut codec = LengthDelimitedCodec::new();
    codec.set_max_frame_length(MAX_FRAME_BYTES);
    let (read, write) = tokio::io::split(channel);
    let mut writer = FramedWrite::new(write, codec.clone());
    writer.set_backpressure_boundary(WRITE_BYTES);
    (FramedRead::new(read, codec), writer)
}

pub(super) fn encode(frame: &impl Serialize) -> io::Result<Bytes> {
    let size = postcard::serialize_with_flavor(frame, postcard::ser_flavors::Size::default());
    let mut bytes = vec![0; size.map_err(invalid)?];
    postcard::to_slice(frame, &mut bytes).map_err(invalid)?;
    Ok(bytes.into())
}

pub(super) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    postcard::from_bytes(frame).map_err(invalid)
}

fn invalid(error: postcard::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

/// The wire form of [`ForwardedItem`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request<'a> {
    Message(ForwardHeader, SenderKey, Box<Message<'a>>),
    SpoolWhenSlow(SenderKey),
    Discarded(DiscardedMessages),
    /// The last request. The receiver returns the remaining results, and then closes the channel.
    Close,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The route's result for one message.
    Ack(DeliveryId, AckAction, Outcome),
    /// The last response. Every message without a result can safely be sent again.
    Closing,
}

/// Identifies a sequence of messages that must stay in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum SenderKey {
    /// A hash of a client ID, which stays the same when the client reconnects.
    Client(u64),
    /// Stored messages, in the form in which they arrived.
    Replay,
}

impl SenderKey {
    fn of(envelope: &Envelope) -> Self {
        let mut hasher = DefaultHasher::new();
        let session = envelope.session.as_ref();
        session.map(|session| &session.client_id).hash(&mut hasher);
        Self::Client(hasher.finish())
    }
}

/// A message as the spool stores it, with the fields that the spool omits.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Message<'a> {
    row: MessageRow<'a>,
    client: Option<(Arc<str>, Option<String>)>,
    redeliverable: bool,
}

impl<'a> Request<'a> {
    pub(super) fn new(item: &'a ForwardedItem, now: Instant) -> Self {
        match item {
            ForwardedItem::Message(header, envelope) => {
                let sender = match header.is_replay {
                    true => SenderKey::Replay,
                    false => SenderKey::of(envelope),
                };
                let message = Box::new(Message::new(envelope, now));
                Self::Message(header.clone(), sender, message)
            }
            ForwardedItem::SpoolWhenSlow(envelope) => Self::SpoolWhenSlow(SenderKey::of(envelope)),
            ForwardedItem::Discarded(discarded) => Self::Discarded(discarded.clone()),
        }
    }
}

impl<'a> Message<'a> {
    fn new(envelope: &'a Envelope, now: Instant) -> Self {
        let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(NOW).min(NOW);
        let timestamp = |at: Instant| NOW + micros(at - now) - micros(now - at);
        let session = envelope.session.as_ref();
        Self {
            row: MessageRow::with_timestamps(envelope, "", timestamp),
            client: session.map(|client| (Arc::clone(&client.client_id), client.address.clone())),
            redeliverable: envelope.redeliverable,
        }
    }

    /// Rebuilds the message. `accepts_several_replies` is not forwarded, so a request gets only one
    /// reply.
    pub(super) fn into_envelope(self, now: Instant) -> io::Result<Envelope> {
        let instant = |timestamp: u64| {
            let span = Duration::from_micros(timestamp.abs_diff(NOW));
            match timestamp < NOW {
                true => now.checked_sub(span),
                false => now.checked_add(span),
            }
            .unwrap_or(now)
        };
        let envelope = self.row.envelope_with_instants(instant);
        let mut envelope = envelope.ok_or(io::ErrorKind::InvalidData)?;
        envelope.redeliverable = self.redeliverable;
        if let Some((session, client)) = envelope.session.as_mut().zip(self.client) {
            let session = Arc::make_mut(session);
            (session.client_id, session.address) = client;
        }
        Ok(envelope)
    }
}
