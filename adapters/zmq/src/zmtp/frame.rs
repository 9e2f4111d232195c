//! Frames: flags, size, body. [zmq 2.2]
//!
//! ```text
//!  7 6 5 4 3    2       1     0
//! +---------+-------+------+------+
//! |    0    |COMMAND| LONG | MORE |   then 1 size octet, or 8 in network order with LONG
//! +---------+-------+------+------+
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Violation;

/// Octets of the longest frame header.
pub const MAX_HEADER_BYTES: usize = 9;

const MORE: u8 = 0x01;
const LONG: u8 = 0x02;
const COMMAND: u8 = 0x04;

/// What a frame is, without its size form.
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
    /// Its flags.
    pub flags: FrameFlags,
    /// Its body, a slice of the buffer it was read into.
    pub body: Bytes,
}

/// Writes the header of a frame with a body of this many octets, in the shortest form.
pub fn encode_header(flags: FrameFlags, body_bytes: usize, out: &mut impl BufMut) {
    match u8::try_from(body_bytes) {
        Ok(size) => {
            out.put_u8(flags.bits());
            out.put_u8(size);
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

/// A header that was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    flags: FrameFlags,
    header_bytes: usize,
    body_bytes: u64,
}

impl Header {
    fn decode(arrived: &[u8]) -> Result<Option<Self>, Violation> {
        let Some((&bits, rest)) = arrived.split_first() else {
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
        if rest.first().is_some_and(|octet| octet & 0x80 != 0) {
            return Err(Violation::SizeTopBit);
        }
        Ok(rest.first_chunk::<8>().map(|size| Self {
            flags,
            header_bytes: MAX_HEADER_BYTES,
            body_bytes: u64::from_be_bytes(*size),
        }))
    }
}

/// Cuts frames out of what arrives. Sizes are judged before a body is waited for; nothing is allocated for a size.
#[derive(Debug, Clone, Copy)]
pub struct FrameDecoder {
    max_body_bytes: u64,
}

impl FrameDecoder {
    /// A decoder that refuses bodies above this size.
    #[must_use]
    pub const fn new(max_body_bytes: u64) -> Self {
        Self { max_body_bytes }
    }

    /// Takes the next whole frame off the buffer; `None` needs more octets.
    ///
    /// # Errors
    ///
    /// [`Violation::ReservedFlags`], [`Violation::CommandWithMore`], [`Violation::SizeTopBit`] and
    /// [`Violation::TooLarge`]. The buffer is then worthless.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Frame>, Violation> {
        let frame = self.cut(buffer)?;
        Ok(frame.map(|(flags, body)| Frame {
            flags,
            body: body.freeze(),
        }))
    }

    /// As `decode`, with a body that can still be changed where it is.
    #[inline]
    pub(super) fn cut(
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

    /// Takes the first `keep` bytes of an oversized message frame off the buffer, and returns them
    /// with the number of bytes that follow. Returns `None` until they have arrived.
    pub(super) fn cut_start(
        buffer: &mut BytesMut,
        keep: u64,
    ) -> Result<Option<(FrameFlags, BytesMut, u64)>, Violation> {
        let Some(header) = Header::decode(buffer)? else {
            return Ok(None);
        };
        let keep = keep.min(header.body_bytes);
        let kept = usize::try_from(keep).unwrap_or(usize::MAX);
        if buffer.len() < header.header_bytes.saturating_add(kept) {
            return Ok(None);
        }
        buffer.advance(header.header_bytes);
        let rest = header.body_bytes.saturating_sub(keep);
        Ok(Some((header.flags, buffer.split_to(kept), rest)))
    }

    /// How many octets the frame at the front of the buffer still needs, when its header is there.
    #[must_use]
    pub fn missing_bytes(&self, buffer: &BytesMut) -> Option<u64> {
        let header = Header::decode(buffer).ok()??;
        let header_bytes = u64::try_from(header.header_bytes).ok()?;
        let total = header.body_bytes.checked_add(header_bytes)?;
        total.checked_sub(u64::try_from(buffer.len()).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_one(octets: &[u8]) -> Result<Option<Frame>, Violation> {
        FrameDecoder::new(1 << 20).decode(&mut BytesMut::from(octets))
    }

    fn golden(head: &[u8], flags: FrameFlags, body: &[u8]) {
        let mut wire = BytesMut::new();
        encode(flags, body, &mut wire);
        assert_eq!(&wire[..head.len()], head);
        assert_eq!(&wire[head.len()..], body);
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
    fn zmq_2_2_boundary_vectors() {
        golden(&[0x00, 0x00], FrameFlags::LAST, b"");
        golden(&[0x00, 0xFF], FrameFlags::LAST, &[7; 255]);
        golden(&[0x02, 0, 0, 0, 0, 0, 0, 1, 0], FrameFlags::LAST, &[7; 256]);
        golden(&[0x03, 0, 0, 0, 0, 0, 0, 1, 0], FrameFlags::MORE, &[7; 256]);
        golden(&[0x01, 0x01], FrameFlags::MORE, b"x");
        golden(&[0x04, 0x03], FrameFlags::COMMAND, b"abc");
        golden(
            &[0x06, 0, 0, 0, 0, 0, 0, 1, 44],
            FrameFlags::COMMAND,
            &[7; 300],
        );
    }

    #[test]
    fn zmq_2_2_a_long_header_on_a_short_body_is_legal() {
        let frame = decode_one(&[0x02, 0, 0, 0, 0, 0, 0, 0, 3, b'a', b'b', b'c'])
            .unwrap()
            .unwrap();
        assert_eq!(&frame.body[..], b"abc");
    }

    #[test]
    fn zmq_15_reserved_flags_close() {
        for bit in 3..8 {
            let flags = 1 << bit;
            assert_eq!(
                decode_one(&[flags]),
                Err(Violation::ReservedFlags { flags })
            );
        }
    }

    #[test]
    fn zmq_15_command_with_more_closes() {
        assert_eq!(decode_one(&[0x05]), Err(Violation::CommandWithMore));
        assert_eq!(decode_one(&[0x07]), Err(Violation::CommandWithMore));
    }

    #[test]
    fn zmq_15_top_bit_of_a_size_closes_before_the_rest_arrives() {
        assert_eq!(decode_one(&[0x02, 0x80]), Err(Violation::SizeTopBit));
    }

    #[test]
    fn zmq_15_a_declared_size_allocates_nothing() {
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
        /// Where reads happen to split is invisible to whoever reads frames.
        #[test]
        fn chunking_is_invisible(
            frames in proptest::collection::vec((any::<bool>(), proptest::collection::vec(any::<u8>(), 0..400)), 1..20),
            cuts in proptest::collection::vec(1usize..64, 1..40),
        ) {
            let mut wire = BytesMut::new();
            for (more, body) in &frames {
                encode(FrameFlags { more: *more, command: false }, body, &mut wire);
            }
            let mut rest = &wire[..];
            let mut buffer = BytesMut::new();
            let mut seen = Vec::new();
            let mut cuts = cuts.iter().cycle();
            while !rest.is_empty() {
                let cut = (*cuts.next().unwrap()).min(rest.len());
                buffer.extend_from_slice(&rest[..cut]);
                rest = &rest[cut..];
                while let Some(frame) = FrameDecoder::new(1000).decode(&mut buffer).unwrap() {
                    seen.push((frame.flags.more, frame.body.to_vec()));
                }
            }
            prop_assert_eq!(seen, frames);
        }

        #[test]
        fn any_octets_are_judged_without_panic(octets in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut buffer = BytesMut::from(&octets[..]);
            while let Ok(Some(_)) = FrameDecoder::new(1 << 30).decode(&mut buffer) {}
        }
    }
}
