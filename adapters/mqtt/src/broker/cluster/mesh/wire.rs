//! The frames between two shards. Each is a big-endian 32-bit length and a value in CBOR. A channel
//! starts with a version byte.

use std::borrow::Cow;
use std::io;
use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use crate::broker::cluster::{Audience, FilterChange, Forward, ForwardMode, ForwardResult};
use crate::broker::router::Message;
use crate::broker::session::ExchangeId;
use crate::broker::store::rows::{MessageRow, PublisherRow};

pub(super) const VERSION: u8 = 1;

/// The largest frame. An MQTT packet has at most 256 MiB.
const MAX_FRAME_BYTES: usize = 257 << 20;

/// The largest buffer that an idle channel keeps.
const KEPT_BUFFER_BYTES: usize = 256 << 10;

/// A frame from the shard that has opened the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SenderFrame<'a> {
    /// The first frame.
    Hello {
        shard: usize,
        epoch: u64,
        /// Changes when the sequence numbers start again.
        id: u64,
    },
    Publish(Box<PublishFrame<'a>>),
    /// The sender has applied the filters up to this version.
    Confirm(u64),
    /// The messages of these QoS 2 exchanges will not be sent again.
    Release(Vec<ExchangeId>),
}

/// A frame from the shard that has accepted the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReceiverFrame<'a> {
    /// Changes that take effect with the next `Version`. Those before the first one replace all
    /// earlier filters.
    Filters(Vec<FilterChange>),
    /// The version of the filters, and the receiver's clock for retained messages.
    Version(u64, u64),
    /// The result of the message with this sequence number.
    Result(u64, ForwardResult),
    /// The result of a request.
    Reply(u64, Box<MessageRow<'a>>),
    /// The copies of this message are stored, but their subscribers are slow. Its result follows.
    Slow(u64),
    /// Only these sessions have this message, and they have stalled. Its result follows.
    Stalled(u64, Vec<u64>),
    /// A message that had no subscriber, or one with a full queue, may be deliverable now.
    Retry,
}

/// A [`Forward`] with its position on the link.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PublishFrame<'a> {
    #[serde(rename = "n")]
    pub(super) sequence: u64,
    /// The message that must be delivered before this one.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub(super) follows: Option<u64>,
    #[serde(rename = "g")]
    pub(super) group: Cow<'a, str>,
    /// It has a version if it must be retained.
    #[serde(rename = "m")]
    pub(super) message: MessageRow<'a>,
    /// Milliseconds until the message expires. The clocks of the two machines may differ.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub(super) lifetime: Option<u64>,
    #[serde(rename = "a")]
    pub(super) audience: Cow<'a, Audience>,
    #[serde(rename = "k")]
    pub(super) mode: ForwardMode,
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<u64>,
    #[serde(rename = "e")]
    pub(super) is_exclusive: bool,
    #[serde(rename = "s", default, skip_serializing_if = "Vec::is_empty")]
    pub(super) skipped: Vec<u64>,
    #[serde(rename = "h")]
    pub(super) hops: u8,
    #[serde(rename = "q", default, skip_serializing_if = "Option::is_none")]
    pub(super) exchange: Option<ExchangeId>,
}

impl<'a> PublishFrame<'a> {
    pub(super) fn new(
        sequence: u64,
        follows: Option<u64>,
        forward: &'a Forward,
        now: Instant,
    ) -> Self {
        let message = &forward.message;
        let mut row = MessageRow::new(message.publish(), None);
        row.publisher = forward
            .publisher
            .as_ref()
            .map(PublisherRow::new)
            .map(Box::new);
        row.version = forward.is_retained.then(|| message.version());
        let millis = |at: Instant| at.saturating_duration_since(now).as_millis() as u64;
        Self {
            sequence,
            follows,
            group: Cow::Borrowed(&forward.group),
            message: row,
            lifetime: message.expires_at().map(millis),
            audience: Cow::Borrowed(&forward.audience),
            mode: forward.mode,
            origin: forward.origin,
            is_exclusive: forward.is_exclusive,
            skipped: forward.skipped.clone(),
            hops: forward.hops,
            exchange: forward.exchange.as_ref().map(|exchange| exchange.id),
        }
    }
}

/// Converts the message of a frame that has arrived at `now`.
pub(super) fn message(row: MessageRow<'_>, lifetime: Option<u64>, now: Instant) -> Option<Message> {
    let (publish, _) = row.into_publish()?;
    let expires_at = lifetime.and_then(|millis| now.checked_add(Duration::from_millis(millis)));
    Some(Message::with_expiry(publish, now, expires_at))
}

pub(super) type FrameReader<R> = FramedRead<R, LengthDelimitedCodec>;

pub(super) fn reader<R: AsyncRead>(io: R) -> FrameReader<R> {
    let mut codec = LengthDelimitedCodec::new();
    codec.set_max_frame_length(MAX_FRAME_BYTES);
    FramedRead::new(io, codec)
}

/// Decodes the next item of a [`FrameReader`]. The end of the channel is an error.
pub(super) fn decode<T: DeserializeOwned>(item: Option<io::Result<BytesMut>>) -> io::Result<T> {
    let frame = item.ok_or(io::ErrorKind::UnexpectedEof)??;
    ciborium::from_reader(&frame[..]).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Frames that have not been written yet.
#[derive(Debug, Default)]
pub(super) struct FrameBuffer(Vec<u8>);

impl FrameBuffer {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, frame: &impl Serialize) {
        let start = self.0.len();
        self.0.put_u32(0);
        ciborium::into_writer(frame, &mut self.0).expect("a derived value is written into memory");
        let len = (self.0.len() - start - 4) as u32;
        self.0[start..start + 4].copy_from_slice(&len.to_be_bytes());
    }

    /// Writes all frames. If the future is dropped, the channel is unusable.
    pub(super) async fn write_to(&mut self, io: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        io.write_all(&self.0).await?;
        self.0.clear();
        self.0.shrink_to(KEPT_BUFFER_BYTES);
        io.flush().await
    }
}
