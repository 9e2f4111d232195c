//! Protocol headers and frames. [AMQP10 2.2] [AMQP10 2.3]
//!
//! ```text
//!  +---------+------+------+---------+------------------------+
//!  | size 4  | doff | type | channel | extended header, body  |
//!  +---------+------+------+---------+------------------------+
//!   whole frame, in bytes    0 AMQP, 1 SASL
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bytes in front of the body of a frame without an extended header.
pub(crate) const HEAD_BYTES: usize = 8;

/// The eight bytes that open each layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Header {
    /// AMQP itself.
    Amqp,
    /// A login first.
    Sasl,
}

impl Header {
    /// Its length.
    pub const BYTES: usize = 8;

    /// The bytes.
    #[must_use]
    pub const fn as_bytes(self) -> &'static [u8; 8] {
        match self {
            Self::Amqp => b"AMQP\x00\x01\x00\x00",
            Self::Sasl => b"AMQP\x03\x01\x00\x00",
        }
    }

    /// Takes a header off the front. `None` until there are enough bytes, or until those that are there are none.
    ///
    /// # Errors
    /// [`FrameError::Header`] for anything else, with the first byte that differs.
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

/// Which layer a frame belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// AMQP.
    Amqp,
    /// The login.
    Sasl,
}

/// A whole frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Its layer.
    pub kind: FrameKind,
    /// Its channel; of no meaning in the login.
    pub channel: u16,
    /// What is in it; empty for one that only says that somebody is there.
    pub body: Bytes,
}

/// What is at the front of a buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded {
    /// So many more bytes, at least.
    More(usize),
    /// A frame, taken off.
    Frame(Frame),
}

/// A frame that is none. The connection cannot go on after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// No protocol header of AMQP 1.0.
    #[error("invalid AMQP 1.0 protocol header")]
    Header,
    /// Shorter than its own head.
    #[error("frame size of {got_bytes} bytes is smaller than the frame header")]
    Short {
        /// What it claims.
        got_bytes: usize,
    },
    /// Longer than was agreed.
    #[error("frame of {got_bytes} bytes exceeds the max-frame-size of {max_bytes} bytes")]
    Long {
        /// What it claims.
        got_bytes: usize,
        /// The bound.
        max_bytes: usize,
    },
    /// Its body begins before the head ends, or after the frame does.
    #[error("invalid frame data offset {at}")]
    Offset {
        /// Where.
        at: usize,
    },
    /// A layer that nobody knows.
    #[error("unknown frame type {got}")]
    Kind {
        /// Its number.
        got: u8,
    },
}

/// Takes a frame off the front of a buffer. Nothing is kept or made before the size was compared with the bound.
///
/// # Errors
/// [`FrameError`] for bytes that are no frame.
pub fn decode_frame(input: &mut BytesMut, max_bytes: usize) -> Result<Decoded, FrameError> {
    let head: Option<[u8; HEAD_BYTES]> = input.get(..HEAD_BYTES).and_then(|it| it.try_into().ok());
    let Some([a, b, c, d, offset, kind, high, low]) = head else {
        return Ok(Decoded::More(HEAD_BYTES.saturating_sub(input.len())));
    };
    let size = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if size < HEAD_BYTES {
        return Err(FrameError::Short { got_bytes: size });
    }
    if size > max_bytes {
        return Err(FrameError::Long {
            got_bytes: size,
            max_bytes,
        });
    }
    let at = usize::from(offset).saturating_mul(4);
    if at < HEAD_BYTES || at > size {
        return Err(FrameError::Offset { at });
    }
    let kind = match kind {
        0 => FrameKind::Amqp,
        1 => FrameKind::Sasl,
        got => return Err(FrameError::Kind { got }),
    };
    if let Some(missing) = size.checked_sub(input.len()).filter(|it| *it > 0) {
        return Ok(Decoded::More(missing));
    }
    let mut frame = input.split_to(size);
    frame.advance(at);
    Ok(Decoded::Frame(Frame {
        kind,
        channel: u16::from_be_bytes([high, low]),
        body: frame.freeze(),
    }))
}

/// Appends a frame whose body `write` makes.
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

/// Appends the frame that only says that we are there.
pub fn encode_empty(out: &mut BytesMut) {
    encode_frame(out, FrameKind::Amqp, 0, |_| {});
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8]) -> Result<Decoded, FrameError> {
        decode_frame(&mut BytesMut::from(bytes), 1024)
    }

    /// The first rows of the table: answered by what the head says alone. [amqp 17]
    #[test]
    fn amqp_17_frames_that_are_none() {
        let head = |size: u32, offset, kind| {
            let mut head = size.to_be_bytes().to_vec();
            head.extend([offset, kind, 0, 0]);
            decode(&head)
        };
        assert_eq!(head(7, 2, 0), Err(FrameError::Short { got_bytes: 7 }));
        assert!(matches!(head(1 << 31, 2, 0), Err(FrameError::Long { .. })));
        assert_eq!(head(8, 1, 0), Err(FrameError::Offset { at: 4 }));
        assert_eq!(head(8, 3, 0), Err(FrameError::Offset { at: 12 }));
        assert_eq!(head(8, 2, 2), Err(FrameError::Kind { got: 2 }));
        assert_eq!(head(20, 2, 1), Ok(Decoded::More(12)));
        assert_eq!(decode(b"\0\0"), Ok(Decoded::More(6)));
    }

    #[test]
    fn an_extended_header_is_skipped() {
        let Ok(Decoded::Frame(frame)) = decode(b"\0\0\0\x0e\x03\0\0\x07xxxxhi") else {
            panic!("a whole frame");
        };
        assert_eq!((frame.channel, &*frame.body), (7, &b"hi"[..]));
    }

    /// Whoever speaks something else is told apart by the first byte that differs.
    #[test]
    fn amqp_17_other_protocols_are_known_by_their_first_bytes() {
        let take = |bytes: &[u8]| Header::take(&mut BytesMut::from(bytes));
        assert_eq!(take(b"AMQP\0\x01\0\0rest"), Ok(Some(Header::Amqp)));
        assert_eq!(take(b"AMQP\x03\x01\0\0"), Ok(Some(Header::Sasl)));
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
