//! Encodes and decodes ZMTP frames (37/ZMTP).
//!
//! ```text
//!  7 6 5 4 3    2       1     0
//! +---------+-------+------+------+
//! |    0    |COMMAND| LONG | MORE |   then 1 size octet, or 8 in network order with LONG
//! +---------+-------+------+------+
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Violation;

/// Maximum size of a frame header.
pub const MAX_HEADER_BYTES: usize = 9;

const MORE: u8 = 0x01;
const LONG: u8 = 0x02;
const COMMAND: u8 = 0x04;

/// The flags of a frame, except for LONG, which only affects the encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FrameFlags {
    /// Another frame of the same message follows.
    pub more: bool,
    /// The body is a command.
    pub command: bool,
}

impl FrameFlags {
    /// The last frame of a message.
    pub const LAST: Self = Self {
        more: false,
        command: false,
    };
    /// A frame that is followed by another one.
    pub const MORE: Self = Self {
        more: true,
        command: false,
    };
    /// A command.
    pub const COMMAND: Self = Self {
        more: false,
        command: true,
    };

    const fn bits(self) -> u8 {
        (if self.more { MORE } else { 0 }) | (if self.command { COMMAND } else { 0 })
    }
}

/// One frame as received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The frame's flags.
    pub flags: FrameFlags,
    /// The body, as a slice of the read buffer.
    pub body: Bytes,
}

/// Writes the shortest header for a body of `body_bytes`.
#[inline]
pub fn encode_header(flags: FrameFlags, body_bytes: usize, out: &mut impl BufMut) {
    match u8::try_from(body_bytes) {
        Ok(size) => {
            out.put_slice(&[flags.bits(), size]);
        }
        Err(_) => {
            out.put_u8(flags.bits() | LONG);
            out.put_u64(u64::try_from(body_bytes).unwrap_or(u64::MAX));
        }
    }
}

/// Writes a whole frame.
pub fn encode(flags: FrameFlags, body: &[u8], out: &mut BytesMut) {
    out.reserve(body.len().saturating_add(MAX_HEADER_BYTES));
    encode_header(flags, body.len(), out);
    out.put_slice(body);
}

/// A frame above this size gets an allocation of its own.
const LARGE_FRAME_BYTES: usize = 128 << 10;

/// Makes room for the next read of up to `read_bytes`.
///
/// A frame keeps its allocation alive, so the buffer of a large frame does not grow beyond that
/// frame. It still grows in steps, because the declared size is not trusted.
pub(crate) fn reserve_for_read(buffer: &mut BytesMut, read_bytes: usize) {
    let header = Header::decode(buffer).ok().flatten();
    let declared = header.map_or(0, |header| header.body_bytes);
    // The room for a second header lets the last read show that no more data is waiting.
    let total = usize::try_from(declared)
        .unwrap_or(usize::MAX)
        .saturating_add(2 * MAX_HEADER_BYTES);
    if total <= LARGE_FRAME_BYTES.max(buffer.len()) {
        return buffer.reserve(read_bytes);
    }
    let wanted = buffer.len().saturating_add(read_bytes);
    if buffer.capacity() < wanted.min(total) {
        let mut larger = BytesMut::with_capacity(wanted.saturating_mul(4).min(total));
        larger.put_slice(buffer);
        *buffer = larger;
    }
}

/// A decoded frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    flags: FrameFlags,
    header_bytes: usize,
    body_bytes: u64,
}

impl Header {
    fn decode(input: &[u8]) -> Result<Option<Self>, Violation> {
        let Some((&bits, rest)) = input.split_first() else {
            return Ok(None);
        };
        if bits & !(MORE | LONG | COMMAND) != 0 {
            return Err(Violation::ReservedFlags { flags: bits });
        }
        if bits & (MORE | COMMAND) == MORE | COMMAND {
            return Err(Violation::CommandWithMore);
        }
        let flags = FrameFlags {
            more: bits & MORE != 0,
            command: bits & COMMAND != 0,
        };
        if bits & LONG == 0 {
            return Ok(rest.first().map(|size| Self {
                flags,
                header_bytes: 2,
                body_bytes: u64::from(*size),
            }));
        }
        if rest.first().is_some_and(|byte| byte & 0x80 != 0) {
            return Err(Violation::SizeTopBit);
        }
        Ok(rest.first_chunk::<8>().map(|size| Self {
            flags,
            header_bytes: MAX_HEADER_BYTES,
            body_bytes: u64::from_be_bytes(*size),
        }))
    }
}

/// Splits frames off a read buffer. It checks the declared size before waiting for the body, and
/// never allocates for it.
#[derive(Debug, Clone, Copy)]
pub struct FrameDecoder {
    max_body_bytes: u64,
}

impl FrameDecoder {
    /// Creates a decoder that rejects bodies larger than `max_body_bytes`.
    #[must_use]
    pub const fn new(max_body_bytes: u64) -> Self {
        Self { max_body_bytes }
    }

    /// Removes the next complete frame from `buffer`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::ReservedFlags`], [`Violation::CommandWithMore`],
    /// [`Violation::SizeTopBit`] or [`Violation::TooLarge`]. The stream cannot be decoded further.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Frame>, Violation> {
        let frame = self.decode_mut(buffer)?;
        Ok(frame.map(|(flags, body)| Frame {
            flags,
            body: body.freeze(),
        }))
    }

    /// Like `decode`, but returns a mutable body for decryption in place.
    #[inline]
    pub(super) fn decode_mut(
        &self,
        buffer: &mut BytesMut,
    ) -> Result<Option<(FrameFlags, BytesMut)>, Violation> {
        let Some(header) = Header::decode(buffer)? else {
            return Ok(None);
        };
        if header.body_bytes > self.max_body_bytes {
            return Err(Violation::TooLarge {
                got_bytes: header.body_bytes,
                max_bytes: self.max_body_bytes,
            });
        }
        let body_bytes = usize::try_from(header.body_bytes).unwrap_or(usize::MAX);
        let total = header.header_bytes.saturating_add(body_bytes);
        if buffer.len() < total {
            return Ok(None);
        }
        let mut frame = buffer.split_to(total);
        frame.advance(header.header_bytes);
        Ok(Some((header.flags, frame)))
    }

    /// Removes the first `keep` bytes of an oversized message frame from `buffer`, and returns them
    /// with the number of bytes that follow. Returns `None` until they have arrived.
    pub(super) fn decode_truncated(
        buffer: &mut BytesMut,
        keep: u64,
    ) -> Result<Option<(FrameFlags, BytesMut, u64)>, Violation> {
        let Some(header) = Header::decode(buffer)? else {
            return Ok(None);
        };
        let keep = keep.min(header.body_bytes);
        let keep_len = usize::try_from(keep).unwrap_or(usize::MAX);
        if buffer.len() < header.header_bytes.saturating_add(keep_len) {
            return Ok(None);
        }
        buffer.advance(header.header_bytes);
        let rest = header.body_bytes.saturating_sub(keep);
        Ok(Some((header.flags, buffer.split_to(keep_len), rest)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_one(bytes: &[u8]) -> Result<Option<Frame>, Violation> {
        FrameDecoder::new(1 << 20).decode(&mut BytesMut::from(bytes))
    }

    fn assert_wire_format(header_bytes: &[u8], flags: FrameFlags, body: &[u8]) {
        let mut wire = BytesMut::new();
        encode(flags, body, &mut wire);
        assert_eq!(&wire[..header_bytes.len()], header_bytes);
        assert_eq!(&wire[header_bytes.len()..], body);
        for length in 0..wire.len() {
            assert_eq!(decode_one(&wire[..length]), Ok(None), "prefix {length}");
        }
        wire.put_u8(0xEE);
        let frame = FrameDecoder::new(1 << 20)
            .decode(&mut wire)
            .unwrap()
            .unwrap();
        assert_eq!(
            frame,
            Frame {
                flags,
                body: Bytes::copy_from_slice(body)
            }
        );
        assert_eq!(&wire[..], [0xEE], "the next byte stays in the buffer");
    }

    #[test]
    fn size_boundaries_match_the_wire_format() {
        assert_wire_format(&[0x00, 0x00], FrameFlags::LAST, b"");
        assert_wire_format(&[0x00, 0xFF], FrameFlags::LAST, &[7; 255]);
        assert_wire_format(&[0x02, 0, 0, 0, 0, 0, 0, 1, 0], FrameFlags::LAST, &[7; 256]);
        assert_wire_format(&[0x03, 0, 0, 0, 0, 0, 0, 1, 0], FrameFlags::MORE, &[7; 256]);
        assert_wire_format(&[0x01, 0x01], FrameFlags::MORE, b"x");
        assert_wire_format(&[0x04, 0x03], FrameFlags::COMMAND, b"abc");
        assert_wire_format(
            &[0x06, 0, 0, 0, 0, 0, 0, 1, 44],
            FrameFlags::COMMAND,
            &[7; 300],
        );
    }

    #[test]
    fn read_buffer_grows_in_steps_to_the_size_of_a_large_frame() {
        let mut buffer = BytesMut::new();
        encode_header(FrameFlags::LAST, 1 << 20, &mut buffer);
        while buffer.len() < 1 << 20 {
            reserve_for_read(&mut buffer, 1000);
            assert!(buffer.capacity() <= 4 * (buffer.len() + 1000));
            buffer.resize(buffer.capacity(), 0);
        }
        assert_eq!(buffer.capacity(), (1 << 20) + 2 * MAX_HEADER_BYTES);
    }

    #[test]
    fn long_header_with_a_short_body_is_accepted() {
        let frame = decode_one(&[0x02, 0, 0, 0, 0, 0, 0, 0, 3, b'a', b'b', b'c'])
            .unwrap()
            .unwrap();
        assert_eq!(&frame.body[..], b"abc");
    }

    #[test]
    fn reserved_flags_are_rejected() {
        for bit in 3..8 {
            let flags = 1 << bit;
            assert_eq!(
                decode_one(&[flags]),
                Err(Violation::ReservedFlags { flags })
            );
        }
    }

    #[test]
    fn command_with_more_flag_is_rejected() {
        assert_eq!(decode_one(&[0x05]), Err(Violation::CommandWithMore));
        assert_eq!(decode_one(&[0x07]), Err(Violation::CommandWithMore));
    }

    #[test]
    fn size_with_top_bit_is_rejected_early() {
        assert_eq!(decode_one(&[0x02, 0x80]), Err(Violation::SizeTopBit));
    }

    #[test]
    fn declared_size_does_not_allocate() {
        let mut wire = BytesMut::from(&[0x02, 0, 0, 0x40, 0, 0, 0, 0, 0, 1][..]);
        let before = wire.capacity();
        let max_bytes = 1 << 20;
        assert_eq!(
            FrameDecoder::new(max_bytes).decode(&mut wire),
            Err(Violation::TooLarge {
                got_bytes: 1 << 46,
                max_bytes
            })
        );
        assert_eq!(FrameDecoder::new(u64::MAX).decode(&mut wire), Ok(None));
        assert_eq!(wire.capacity(), before);
    }

    proptest! {
        #[test]
        fn decoding_is_independent_of_read_boundaries(
            frames in proptest::collection::vec(
                (any::<bool>(), proptest::collection::vec(any::<u8>(), 0..400)),
                1..20,
            ),
            chunk_sizes in proptest::collection::vec(1usize..64, 1..40),
        ) {
            let mut wire = BytesMut::new();
            for (more, body) in &frames {
                encode(FrameFlags { more: *more, command: false }, body, &mut wire);
            }
            let mut rest = &wire[..];
            let mut buffer = BytesMut::new();
            let mut decoded = Vec::new();
            let mut chunk_sizes = chunk_sizes.iter().cycle();
            while !rest.is_empty() {
                let len = (*chunk_sizes.next().unwrap()).min(rest.len());
                buffer.extend_from_slice(&rest[..len]);
                rest = &rest[len..];
                while let Some(frame) = FrameDecoder::new(1000).decode(&mut buffer).unwrap() {
                    decoded.push((frame.flags.more, frame.body.to_vec()));
                }
            }
            prop_assert_eq!(decoded, frames);
        }

        #[test]
        fn arbitrary_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = FrameDecoder::new(1 << 30).decode(&mut buffer) {}
        }
    }
}
