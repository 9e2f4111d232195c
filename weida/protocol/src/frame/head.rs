//! Encoding and decoding of frame heads. A head is the start of a stream: a preamble (magic byte,
//! frame kind and header length) followed by the CBOR header.

use bytes::{Buf, Bytes, BytesMut};

use super::{FrameKind, MAGIC, MAX_PREAMBLE_LEN, Preamble, decode_preamble};
use crate::decoded::Decoded;
use crate::{
    error::{DecodeError, EncodeError},
    header::{EncodeBuf, FrameHeader},
    varint,
};

/// A complete frame head, borrowed from the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeadRef<'a> {
    /// The frame kind.
    pub kind: FrameKind,
    /// The encoded header, not yet validated.
    pub header: &'a [u8],
}

/// A complete frame head, as returned by [`HeadDecoder`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameHead {
    /// The frame kind.
    pub kind: FrameKind,
    /// The encoded header, not yet validated.
    pub header: Bytes,
}

/// Decodes a frame head from the start of `input`.
///
/// # Errors
///
/// See [`decode_preamble`].
pub fn decode_head(
    input: &[u8],
    max_header_bytes: u64,
) -> Result<Decoded<FrameHeadRef<'_>>, DecodeError> {
    let (preamble, offset) = match decode_preamble(input, max_header_bytes)? {
        Decoded::NeedMore(bytes) => return Ok(Decoded::NeedMore(bytes)),
        Decoded::Value { value, consumed } => (value, consumed),
    };
    let len = usize::try_from(preamble.header_len).unwrap_or(usize::MAX);
    let rest = input.get(offset..).unwrap_or_default();
    Ok(match rest.get(..len) {
        Some(header) => Decoded::Value {
            value: FrameHeadRef {
                kind: preamble.kind,
                header,
            },
            consumed: offset.saturating_add(len),
        },
        None => Decoded::NeedMore(len.saturating_sub(rest.len())),
    })
}

/// Appends the preamble and header to `out`.
///
/// # Errors
///
/// Returns an error and appends nothing if the header is invalid.
pub fn encode_frame<B: EncodeBuf>(
    kind: FrameKind,
    header: &impl FrameHeader,
    out: &mut B,
) -> Result<(), EncodeError> {
    header.check()?;
    let start = out.as_ref().len();
    // Most headers are shorter than 64 bytes, so reserve one byte for the length and widen it later
    // if necessary.
    out.put_slice(&[MAGIC, kind.to_u8(), 0]);
    let body = out.as_ref().len();
    header.write(out);
    let len = out.as_ref().len().saturating_sub(body);
    let extra_len = varint::varint_len(len as u64).saturating_sub(1);
    if extra_len > 0 {
        out.put_bytes(0, extra_len);
        if let Some(tail) = out.as_mut().get_mut(body..) {
            tail.copy_within(..len, extra_len);
        }
    }
    let offset = start.saturating_add(2);
    if let Some(mut slot) = out
        .as_mut()
        .get_mut(offset..offset.saturating_add(extra_len).saturating_add(1))
    {
        varint::encode_varint(len as u64, &mut slot)?;
    }
    Ok(())
}

/// Incremental decoder for one frame head. It consumes only the head and leaves the payload in the
/// input.
///
/// The decoder buffers only bytes that have arrived, up to a preamble plus `max_header_bytes`. A
/// header that is contained in a single chunk is not copied.
///
/// ```
/// use bytes::Bytes;
/// use weida_protocol::{FrameKind, HeadDecoder};
///
/// let mut decoder = HeadDecoder::new(16_384);
/// let mut first = Bytes::from_static(&[0x57, 1]);
/// assert_eq!(decoder.feed(&mut first)?, None);
/// let mut second = Bytes::from_static(&[1, 0xA0, b'h', b'i']);
/// let head = decoder.feed(&mut second)?.expect("complete now");
/// assert_eq!((head.kind, &head.header[..]), (FrameKind::Data, &[0xA0][..]));
/// assert_eq!(second, "hi");
/// # Ok::<(), weida_protocol::DecodeError>(())
/// ```
#[derive(Debug)]
pub struct HeadDecoder {
    max_header_bytes: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    Preamble {
        bytes: [u8; MAX_PREAMBLE_LEN],
        len: usize,
    },
    Header {
        preamble: Preamble,
        bytes: BytesMut,
    },
}

impl HeadDecoder {
    /// Creates a decoder that accepts headers of up to `max_header_bytes`.
    pub const fn new(max_header_bytes: u64) -> Self {
        Self {
            max_header_bytes,
            state: State::Preamble {
                bytes: [0; MAX_PREAMBLE_LEN],
                len: 0,
            },
        }
    }

    /// Consumes head bytes from the start of `chunk`, and returns the head once it is complete.
    ///
    /// The decoder must not be reused after it has returned a head or an error.
    ///
    /// # Errors
    ///
    /// See [`decode_preamble`].
    pub fn feed(&mut self, chunk: &mut Bytes) -> Result<Option<FrameHead>, DecodeError> {
        if let State::Preamble { bytes, len } = &mut self.state {
            let Some(preamble) = read_preamble(bytes, len, self.max_header_bytes, chunk)? else {
                return Ok(None);
            };
            self.state = State::Header {
                preamble,
                bytes: BytesMut::new(),
            };
        }
        let State::Header { preamble, bytes } = &mut self.state else {
            return Ok(None);
        };
        let header_len = usize::try_from(preamble.header_len).unwrap_or(usize::MAX);
        let missing = header_len.saturating_sub(bytes.len());
        if bytes.is_empty() && chunk.len() >= header_len {
            let header = chunk.split_to(header_len);
            return Ok(Some(FrameHead {
                kind: preamble.kind,
                header,
            }));
        }
        let part = chunk.split_to(missing.min(chunk.len()));
        bytes.extend_from_slice(&part);
        Ok((bytes.len() == header_len).then(|| FrameHead {
            kind: preamble.kind,
            header: std::mem::take(bytes).freeze(),
        }))
    }

    /// Returns the preamble if it has been decoded.
    pub const fn preamble(&self) -> Option<Preamble> {
        match &self.state {
            State::Preamble { .. } => None,
            State::Header { preamble, .. } => Some(*preamble),
        }
    }

    /// Returns the number of buffered bytes.
    pub fn buffered_bytes(&self) -> usize {
        match &self.state {
            State::Preamble { len, .. } => *len,
            State::Header { bytes, .. } => bytes.len(),
        }
    }

    /// Handles a FIN that arrives before the head is complete.
    ///
    /// Returns `Ok` if the FIN is inside the header: the stream is discarded and the connection
    /// stays open.
    ///
    /// # Errors
    ///
    /// [`DecodeError::EndInsidePreamble`] if the FIN is inside the preamble.
    pub const fn at_fin(&self) -> Result<(), DecodeError> {
        match &self.state {
            State::Preamble { .. } => Err(DecodeError::EndInsidePreamble),
            State::Header { .. } => Ok(()),
        }
    }
}

fn read_preamble(
    buffer: &mut [u8; MAX_PREAMBLE_LEN],
    len: &mut usize,
    max_header_bytes: u64,
    chunk: &mut Bytes,
) -> Result<Option<Preamble>, DecodeError> {
    loop {
        let buffered = buffer.get(..*len).unwrap_or_default();
        let missing = match decode_preamble(buffered, max_header_bytes)? {
            Decoded::Value { value, .. } => return Ok(Some(value)),
            Decoded::NeedMore(missing) => missing,
        };
        if chunk.is_empty() {
            return Ok(None);
        }
        let take = missing.min(chunk.len());
        let Some(slot) = buffer.get_mut(*len..len.saturating_add(take)) else {
            return Ok(None);
        };
        chunk.copy_to_slice(slot);
        *len = len.saturating_add(take);
    }
}
