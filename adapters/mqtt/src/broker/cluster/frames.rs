//! The frames between two gateways. Each is a big-endian 32-bit length and a value in CBOR.

use std::io;

use bytes::BufMut as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// The size of the frames in one write.
pub(super) const BATCH_BYTES: usize = 64 << 10;

/// The largest frame. An MQTT packet has at most 256 MiB.
const MAX_FRAME_BYTES: usize = 257 << 20;

/// The largest buffer that an idle channel keeps.
const KEPT_BUFFER_BYTES: usize = 256 << 10;

pub(super) type FrameReader<R> = FramedRead<R, LengthDelimitedCodec>;

pub(super) fn reader<R: AsyncRead>(io: R) -> FrameReader<R> {
    let mut codec = LengthDelimitedCodec::new();
    codec.set_max_frame_length(MAX_FRAME_BYTES);
    FramedRead::new(io, codec)
}

/// Decodes the next item of a [`FrameReader`]. The end of the channel is an error.
pub(super) fn decode<T: DeserializeOwned>(
    item: Option<io::Result<impl AsRef<[u8]>>>,
) -> io::Result<T> {
    let frame = item.ok_or(io::ErrorKind::UnexpectedEof)??;
    ciborium::from_reader(frame.as_ref()).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Frames that have not been written yet.
#[derive(Debug, Default)]
pub(super) struct FrameBuffer(pub(super) Vec<u8>);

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
