//! The frames between two shards. Each is a big-endian 32-bit length and a value in CBOR. A channel
//! starts with a version byte.

use std::io;

use bytes::{BufMut as _, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use crate::broker::cluster::{ForwardResult, PublishFrame};
use crate::broker::store::rows::MessageRow;

pub(super) const VERSION: u8 = 2;

/// The size of the frames in one write.
pub(super) const BATCH_BYTES: usize = 64 << 10;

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
    /// The sender has read the filters up to this version.
    Confirm(u64),
    /// Asks for a `Pong`.
    Ping,
}

/// A frame from the shard that has accepted the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReceiverFrame<'a> {
    /// A sign of life, and whether the receiver's store is full. This is also the first frame.
    Pong(bool),
    /// The version of the filters that is in the log, and the clock for retained messages.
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

    pub(super) const fn is_full(&self) -> bool {
        self.0.len() >= BATCH_BYTES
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
