//! Decodes and encodes the traffic after the handshake: messages and commands, optionally encrypted
//! with CURVE.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use smart_default::SmartDefault;

use super::Violation;
use super::command::Command;
use super::curve::{CurveDecryptor, CurveEncryptor};
use super::frame::{self, FrameDecoder, FrameFlags};
use super::frames::Frames;

/// Maximum number of unknown commands before the connection is closed.
pub const MAX_UNKNOWN_COMMANDS: u32 = 1000;

/// How far a CURVE frame may exceed the message size limit and still be truncated. The whole frame
/// must be buffered, because it can only be authenticated as a whole.
const MAX_SEALED_BYTES: u64 = 64 << 20;

const CURVE_MORE: u8 = 0x01;
const CURVE_COMMAND: u8 = 0x02;

/// Limits on the messages that a peer may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, SmartDefault)]
pub struct MessageLimits {
    /// Maximum total size of a message. Default 64 MiB.
    #[default(64 * 1024 * 1024)]
    pub max_message_bytes: u64,
    /// Maximum number of frames in a message. Default 1024.
    #[default(1024)]
    pub max_frames: usize,
}

/// A complete message or command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Incoming {
    /// A message.
    Message(Frames),
    /// A command.
    Command(Command),
}

/// Decodes a byte stream into messages and commands.
#[derive(Debug)]
pub struct TrafficDecoder {
    limits: MessageLimits,
    frames: FrameDecoder,
    decryptor: Option<CurveDecryptor>,
    partial: Vec<Bytes>,
    partial_bytes: u64,
    unknown: u32,
    truncate_oversized: bool,
    /// The bytes of a truncated frame that have yet to arrive.
    skip_bytes: u64,
}

impl TrafficDecoder {
    /// Returns the size of the frames that wait for the rest of their message.
    pub(crate) fn partial_bytes(&self) -> usize {
        let payload = usize::try_from(self.partial_bytes).unwrap_or(usize::MAX);
        payload.saturating_add(size_of_val(self.partial.as_slice()))
    }

    /// Creates a decoder for one connection.
    #[must_use]
    pub fn new(limits: MessageLimits, decryptor: Option<CurveDecryptor>) -> Self {
        let overhead = if decryptor.is_some() { 33 } else { 0 };
        // Allow for the CURVE MESSAGE overhead. Commands share this limit.
        let max_body = limits.max_message_bytes.saturating_add(overhead);
        Self {
            limits,
            frames: FrameDecoder::new(max_body),
            decryptor,
            partial: Vec::new(),
            partial_bytes: 0,
            unknown: 0,
            truncate_oversized: false,
            skip_bytes: 0,
        }
    }

    /// Truncates an oversized message to one byte or one frame more than the limit, instead of
    /// failing. The receiver recognizes it by that size.
    #[must_use]
    pub fn truncating(mut self) -> Self {
        self.truncate_oversized = true;
        if self.decryptor.is_some() {
            let max_bytes = self.limits.max_message_bytes;
            self.frames = FrameDecoder::new(max_bytes.saturating_add(MAX_SEALED_BYTES));
        }
        self
    }

    /// Returns the number of unknown commands received.
    #[must_use]
    pub const fn unknown_commands(&self) -> u32 {
        self.unknown
    }

    /// Removes the next message or command from `buffer`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// Returns the peer's protocol violation. The connection must then be closed.
    pub fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Incoming>, Violation> {
        loop {
            let Some((flags, body)) = self.next_frame(buffer)? else {
                return Ok(None);
            };
            let (flags, body) = match &mut self.decryptor {
                None => (flags, body.freeze()),
                Some(decryptor) => decrypt_frame(decryptor, flags, body)?,
            };
            if flags.command {
                self.check_size(u64::try_from(body.len()).unwrap_or(u64::MAX))?;
                let command = Command::decode(&body)?;
                if command == Command::Unknown {
                    self.unknown = self.unknown.saturating_add(1);
                    if self.unknown > MAX_UNKNOWN_COMMANDS {
                        return Err(Violation::TooManyUnknownCommands {
                            max: MAX_UNKNOWN_COMMANDS,
                        });
                    }
                    continue;
                }
                return Ok(Some(Incoming::Command(command)));
            }
            if let Some(message) = self.append_frame(flags, body)? {
                return Ok(Some(Incoming::Message(message)));
            }
        }
    }

    /// Moves the leading messages of `buffer` that are one complete frame with a short header to
    /// `batch`, until it has `max`. [`decode`](Self::decode) returns the same messages, but more
    /// slowly.
    pub fn decode_short(&self, buffer: &mut BytesMut, batch: &mut VecDeque<Frames>, max: usize) {
        if self.decryptor.is_some() || !self.partial.is_empty() || self.skip_bytes > 0 {
            return;
        }
        let mut rest = &buffer[..];
        for _ in batch.len()..max {
            match split_short(rest) {
                Some((body, after)) if self.check_size(body.len() as u64).is_ok() => rest = after,
                _ => break,
            }
        }
        if rest.len() == buffer.len() {
            return;
        }
        let messages = buffer
            .split_to(buffer.len().saturating_sub(rest.len()))
            .freeze();
        let mut rest = &messages[..];
        while let Some((body, after)) = split_short(rest) {
            batch.push_back(Frames::one(messages.slice_ref(body)));
            rest = after;
        }
    }

    fn next_frame(
        &mut self,
        buffer: &mut BytesMut,
    ) -> Result<Option<(FrameFlags, BytesMut)>, Violation> {
        if self.skip_bytes > 0 {
            let available = usize::try_from(self.skip_bytes)
                .unwrap_or(usize::MAX)
                .min(buffer.len());
            buffer.advance(available);
            self.skip_bytes = self.skip_bytes.saturating_sub(available as u64);
        }
        match self.frames.decode_mut(buffer) {
            Err(Violation::TooLarge { .. })
                if self.truncate_oversized && self.decryptor.is_none() =>
            {
                let keep = self.limits.max_message_bytes.saturating_add(1);
                let Some((flags, body, rest)) = FrameDecoder::decode_truncated(buffer, keep)?
                else {
                    return Ok(None);
                };
                self.skip_bytes = rest;
                Ok(Some((flags, body)))
            }
            frame => frame,
        }
    }

    const fn check_size(&self, got_bytes: u64) -> Result<(), Violation> {
        let max_bytes = self.limits.max_message_bytes;
        if got_bytes > max_bytes {
            Err(Violation::TooLarge {
                got_bytes,
                max_bytes,
            })
        } else {
            Ok(())
        }
    }

    fn append_frame(
        &mut self,
        flags: FrameFlags,
        mut body: Bytes,
    ) -> Result<Option<Frames>, Violation> {
        let size = u64::try_from(body.len()).unwrap_or(u64::MAX);
        let mut total = self.partial_bytes.saturating_add(size);
        if let Err(too_large) = self.check_size(total) {
            if !self.truncate_oversized {
                return Err(too_large);
            }
            total = self.limits.max_message_bytes.saturating_add(1);
            let keep = usize::try_from(total.saturating_sub(self.partial_bytes));
            // Copied, because a slice would keep the whole frame alive.
            body = Bytes::copy_from_slice(body.get(..keep.unwrap_or(0)).unwrap_or_default());
            if body.is_empty() && flags.more {
                return Ok(None);
            }
        }
        if self.partial.len() >= self.limits.max_frames {
            if !self.truncate_oversized {
                return Err(Violation::TooManyFrames {
                    max: self.limits.max_frames,
                });
            }
            if flags.more {
                return Ok(None);
            }
        }
        if flags.more {
            self.partial_bytes = total;
            self.partial.push(body);
            return Ok(None);
        }
        self.partial_bytes = 0;
        if self.partial.is_empty() {
            return Ok(Some(Frames::one(body)));
        }
        let mut frames = std::mem::take(&mut self.partial);
        frames.push(body);
        Ok(Some(Frames::many(frames)))
    }
}

/// Returns the body of a leading frame that has no flags, and the bytes after it.
fn split_short(input: &[u8]) -> Option<(&[u8], &[u8])> {
    match input {
        [0, size, rest @ ..] => rest.split_at_checked(usize::from(*size)),
        _ => None,
    }
}

fn decrypt_frame(
    decryptor: &mut CurveDecryptor,
    outer: FrameFlags,
    body: BytesMut,
) -> Result<(FrameFlags, Bytes), Violation> {
    if outer.more {
        return Err(Violation::MalformedMessage);
    }
    let (bits, payload) = decryptor.decrypt(body)?;
    if bits & !(CURVE_MORE | CURVE_COMMAND) != 0 || bits == CURVE_MORE | CURVE_COMMAND {
        return Err(Violation::MalformedMessage);
    }
    let flags = FrameFlags {
        more: bits & CURVE_MORE != 0,
        command: bits & CURVE_COMMAND != 0,
    };
    Ok((flags, payload))
}

/// Appends one frame, encrypted if an `encryptor` is given.
///
/// # Errors
///
/// Returns [`Violation::InvalidSequence`] if the nonce counter is exhausted.
pub fn encode_frame(
    encryptor: Option<&mut CurveEncryptor>,
    flags: FrameFlags,
    body: &[u8],
    out: &mut BytesMut,
) -> Result<(), Violation> {
    match encryptor {
        None => {
            frame::encode(flags, body, out);
            Ok(())
        }
        Some(encryptor) => {
            let bits = if flags.more { CURVE_MORE } else { 0 }
                | if flags.command { CURVE_COMMAND } else { 0 };
            frame::encode_header(
                FrameFlags::LAST,
                CurveEncryptor::sealed_bytes(body.len()),
                out,
            );
            encryptor.encrypt(bits, body, out)
        }
    }
}

/// Appends all frames of a message.
///
/// # Errors
///
/// As [`encode_frame`].
pub fn encode_message(
    mut encryptor: Option<&mut CurveEncryptor>,
    frames: &Frames,
    out: &mut BytesMut,
) -> Result<(), Violation> {
    if let Some((last, rest)) = frames.as_slice().split_last() {
        for body in rest {
            encode_frame(encryptor.as_deref_mut(), FrameFlags::MORE, body, out)?;
        }
        encode_frame(encryptor, FrameFlags::LAST, last, out)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_all(limits: MessageLimits, wire: &[u8]) -> Result<Vec<Incoming>, Violation> {
        let mut decoder = TrafficDecoder::new(limits, None);
        let mut buffer = BytesMut::from(wire);
        let mut decoded = Vec::new();
        while let Some(incoming) = decoder.decode(&mut buffer)? {
            decoded.push(incoming);
        }
        Ok(decoded)
    }

    #[test]
    fn command_between_message_frames_is_accepted() {
        let decoded = decode_all(
            MessageLimits::default(),
            b"\x01\x01a\x04\x05\x04PONG\x00\x01b",
        )
        .unwrap();
        assert_eq!(
            decoded,
            [
                Incoming::Command(Command::Pong(Bytes::new())),
                Incoming::Message(Frames::many(vec![
                    Bytes::from_static(b"a"),
                    Bytes::from_static(b"b")
                ])),
            ]
        );
    }

    #[test]
    fn total_message_size_is_limited() {
        let limits = MessageLimits {
            max_message_bytes: 4,
            ..MessageLimits::default()
        };
        assert_eq!(
            decode_all(limits, b"\x01\x02ab\x00\x02cd").unwrap().len(),
            1
        );
        let sum = decode_all(limits, b"\x01\x02ab\x00\x03cde");
        assert_eq!(
            sum,
            Err(Violation::TooLarge {
                got_bytes: 5,
                max_bytes: 4
            })
        );
        assert!(decode_all(limits, b"\x00\x05").is_err(), "before the body");
    }

    #[test]
    fn oversized_message_is_truncated_and_the_next_one_is_intact() {
        let limits = MessageLimits {
            max_message_bytes: 4,
            ..MessageLimits::default()
        };
        let wire = b"\x00\x07abcdefg\x01\x02ab\x01\x06cdefgh\x01\x01i\x00\x09jklmnopqr\x00\x02ok";
        for read_size in 1..=wire.len() {
            let mut decoder = TrafficDecoder::new(limits, None).truncating();
            let mut buffer = BytesMut::new();
            let mut messages = Vec::new();
            for read in wire.chunks(read_size) {
                buffer.extend_from_slice(read);
                while let Some(Incoming::Message(frames)) = decoder.decode(&mut buffer).unwrap() {
                    messages.push(frames.into_vec());
                }
            }
            assert_eq!(messages, [&["abcde"][..], &["ab", "cde", ""], &["ok"]]);
        }
        let mut command = BytesMut::from(&b"\x04\x07\x04PINGab"[..]);
        let mut decoder = TrafficDecoder::new(limits, None).truncating();
        assert!(matches!(
            decoder.decode(&mut command),
            Err(Violation::TooLarge { .. })
        ));
    }

    #[test]
    fn frame_count_is_limited() {
        let limits = MessageLimits {
            max_frames: 3,
            ..MessageLimits::default()
        };
        let three = b"\x01\0\x01\0\x00\0";
        let four = b"\x01\0\x01\0\x01\0\x00\0";
        assert_eq!(decode_all(limits, three).unwrap().len(), 1);
        assert_eq!(
            decode_all(limits, four),
            Err(Violation::TooManyFrames { max: 3 })
        );
    }

    #[test]
    fn unknown_commands_are_ignored_up_to_a_limit() {
        let one = b"\x04\x03\x02HI";
        let mut wire = one.repeat(1000);
        wire.extend(b"\x00\x01x");
        assert_eq!(
            decode_all(MessageLimits::default(), &wire).unwrap().len(),
            1
        );
        assert_eq!(
            decode_all(MessageLimits::default(), &one.repeat(1001)),
            Err(Violation::TooManyUnknownCommands { max: 1000 })
        );
    }

    proptest::proptest! {
        #[test]
        fn short_messages_decode_alike_on_both_paths(
            frames in proptest::collection::vec((proptest::bool::weighted(0.2), 0..300_usize), 0..40),
            read_bytes in 1..2000_usize,
            max_message_bytes in 100..400_u64,
            truncates: bool,
        ) {
            let mut wire = BytesMut::new();
            for (more, size) in frames {
                // A body of zeros looks like empty messages to a decoder that has lost its place.
                frame::encode(FrameFlags { more, command: false }, &vec![0; size], &mut wire);
            }
            let decode = |max_short: usize| {
                let limits = MessageLimits { max_message_bytes, max_frames: 2 };
                let mut decoder = TrafficDecoder::new(limits, None);
                decoder.truncate_oversized = truncates;
                let mut buffer = BytesMut::new();
                let mut batch = VecDeque::new();
                for chunk in wire.chunks(read_bytes) {
                    buffer.extend_from_slice(chunk);
                    loop {
                        let max = batch.len().saturating_add(max_short);
                        decoder.decode_short(&mut buffer, &mut batch, max);
                        assert!(batch.len() <= max);
                        match decoder.decode(&mut buffer) {
                            Ok(Some(Incoming::Message(frames))) => batch.push_back(frames),
                            Ok(_) => break,
                            Err(violation) => return (batch, Some(violation)),
                        }
                    }
                }
                (batch, None)
            };
            proptest::prop_assert_eq!(decode(3), decode(0));
        }
    }
}
