//! Protocol headers and frames. [AMQP10 2.2] [AMQP10 2.3]
//!
//! ```text
//!  +---------+------+------+---------+------------------------+
//!  | size 4  | doff | type | channel | extended header, body  |
//!  +---------+------+------+---------+------------------------+
//!  size: the whole frame in bytes; type: 0 AMQP, 1 SASL
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The size of the fixed frame header.
pub(crate) const FRAME_HEADER_BYTES: usize = 8;

/// The eight-byte protocol header that starts each layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolHeader {
    /// The AMQP layer.
    Amqp,
    /// The SASL security layer.
    Sasl,
}

impl ProtocolHeader {
    /// The size of a protocol header.
    pub const BYTES: usize = 8;

    /// Returns the encoded header.
    #[must_use]
    pub const fn as_bytes(self) -> &'static [u8; 8] {
        match self {
            Self::Amqp => b"AMQP\x00\x01\x00\x00",
            Self::Sasl => b"AMQP\x03\x01\x00\x00",
        }
    }

    /// Removes a protocol header from the front of `input`. Returns `None` if more bytes are
    /// needed.
    ///
    /// # Errors
    ///
    /// Returns [`FrameError::Header`] as soon as the input is not a prefix of a supported header.
    pub fn take(input: &mut BytesMut) -> Result<Option<Self>, FrameError> {
        let found = [Self::Amqp, Self::Sasl].into_iter().find(|header| {
            header.as_bytes().starts_with(input.as_ref()) || input.starts_with(header.as_bytes())
        });
        match found {
            None => Err(FrameError::Header),
            Some(_) if input.len() < Self::BYTES => Ok(None),
            Some(header) => {
                input.advance(Self::BYTES);
                Ok(Some(header))
            }
        }
    }
}

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// An AMQP frame.
    Amqp,
    /// A SASL frame.
    Sasl,
}

/// A complete frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The frame type.
    pub kind: FrameKind,
    /// The channel. It is ignored in SASL frames.
    pub channel: u16,
    /// The frame body. It is empty in a heartbeat.
    pub body: Bytes,
}

/// The result of [`decode_frame`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded {
    /// At least this many more bytes are needed.
    Incomplete(usize),
    /// A frame, which was removed from the buffer.
    Frame(Frame),
}

/// A framing error. It is fatal to the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The protocol header is not that of AMQP 1.0.
    #[error("invalid AMQP 1.0 protocol header")]
    Header,
    /// The frame size is smaller than the frame header.
    #[error("frame size of {got_bytes} bytes is smaller than the frame header")]
    TooShort {
        /// The declared size.
        got_bytes: usize,
    },
    /// The frame exceeds the negotiated `max-frame-size`.
    #[error("frame of {got_bytes} bytes exceeds the max-frame-size of {max_bytes} bytes")]
    TooLong {
        /// The declared size.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The data offset points into the frame header or past the end of the frame.
    #[error("invalid frame data offset {offset}")]
    Offset {
        /// The offset in bytes.
        offset: usize,
    },
    /// The frame type is unknown.
    #[error("unknown frame type {got}")]
    Kind {
        /// The type code.
        got: u8,
    },
}

/// Removes a frame from the front of `input`. The size is checked against `max_bytes` as soon as
/// the frame header is available.
///
/// # Errors
///
/// Returns a [`FrameError`] if the frame header is invalid.
pub fn decode_frame(input: &mut BytesMut, max_bytes: usize) -> Result<Decoded, FrameError> {
    let head: Option<[u8; FRAME_HEADER_BYTES]> = input
        .get(..FRAME_HEADER_BYTES)
        .and_then(|bytes| bytes.try_into().ok());
    let Some([a, b, c, d, offset, kind, high, low]) = head else {
        return Ok(Decoded::Incomplete(
            FRAME_HEADER_BYTES.saturating_sub(input.len()),
        ));
    };
    let size = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if size < FRAME_HEADER_BYTES {
        return Err(FrameError::TooShort { got_bytes: size });
    }
    if size > max_bytes {
        return Err(FrameError::TooLong {
            got_bytes: size,
            max_bytes,
        });
    }
    let body_start = usize::from(offset).saturating_mul(4);
    if body_start < FRAME_HEADER_BYTES || body_start > size {
        return Err(FrameError::Offset { offset: body_start });
    }
    let kind = match kind {
        0 => FrameKind::Amqp,
        1 => FrameKind::Sasl,
        got => return Err(FrameError::Kind { got }),
    };
    if let Some(missing) = size.checked_sub(input.len()).filter(|missing| *missing > 0) {
        return Ok(Decoded::Incomplete(missing));
    }
    let mut frame = input.split_to(size);
    frame.advance(body_start);
    Ok(Decoded::Frame(Frame {
        kind,
        channel: u16::from_be_bytes([high, low]),
        body: frame.freeze(),
    }))
}

/// Appends a frame whose body is produced by `write`.
pub(crate) fn encode_frame(
    out: &mut BytesMut,
    kind: FrameKind,
    channel: u16,
    write: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    out.put_u32(0);
    out.put_slice(&[2, u8::from(kind == FrameKind::Sasl)]);
    out.put_u16(channel);
    write(out);
    let size = u32::try_from(out.len().saturating_sub(start)).unwrap_or(u32::MAX);
    if let Some(head) = out.get_mut(start..start.saturating_add(4)) {
        head.copy_from_slice(&size.to_be_bytes());
    }
}

/// Appends an empty frame, which serves as a heartbeat.
pub fn encode_empty(out: &mut BytesMut) {
    encode_frame(out, FrameKind::Amqp, 0, |_| {});
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8]) -> Result<Decoded, FrameError> {
        decode_frame(&mut BytesMut::from(bytes), 1024)
    }

    /// These errors are detected from the frame header alone.
    #[test]
    fn invalid_frame_headers_are_rejected() {
        let head = |size: u32, offset, kind| {
            let mut head = size.to_be_bytes().to_vec();
            head.extend([offset, kind, 0, 0]);
            decode(&head)
        };
        assert_eq!(head(7, 2, 0), Err(FrameError::TooShort { got_bytes: 7 }));
        assert!(matches!(
            head(1 << 31, 2, 0),
            Err(FrameError::TooLong { .. })
        ));
        assert_eq!(head(8, 1, 0), Err(FrameError::Offset { offset: 4 }));
        assert_eq!(head(8, 3, 0), Err(FrameError::Offset { offset: 12 }));
        assert_eq!(head(8, 2, 2), Err(FrameError::Kind { got: 2 }));
        assert_eq!(head(20, 2, 1), Ok(Decoded::Incomplete(12)));
        assert_eq!(decode(b"\0\0"), Ok(Decoded::Incomplete(6)));
    }

    #[test]
    fn an_extended_header_is_skipped() {
        let Ok(Decoded::Frame(frame)) = decode(b"\0\0\0\x0e\x03\0\0\x07xxxxhi") else {
            panic!("expected a complete frame");
        };
        assert_eq!((frame.channel, &*frame.body), (7, &b"hi"[..]));
    }

    #[test]
    fn other_protocols_are_rejected_by_their_first_bytes() {
        let take = |bytes: &[u8]| ProtocolHeader::take(&mut BytesMut::from(bytes));
        assert_eq!(take(b"AMQP\0\x01\0\0rest"), Ok(Some(ProtocolHeader::Amqp)));
        assert_eq!(take(b"AMQP\x03\x01\0\0"), Ok(Some(ProtocolHeader::Sasl)));
        assert_eq!(take(b"AMQ"), Ok(None));
        for other in [
            &b"GET / HTTP"[..],
            b"AMQP\0\0\x09\x01",
            b"AMQP\x02",
            b"\x16\x03\x01",
        ] {
            assert_eq!(take(other), Err(FrameError::Header), "{other:?}");
        }
    }
}
