//! Decodes WebSocket frames in place, without buffering a whole frame (RFC 6455 §5).
//!
//! Packets may span frames and frames may hold several packets, so the output is a plain byte
//! stream. [MQTT-6.0.0-2]

use std::io::Cursor;

use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

/// The mask bit in the second header byte, which only a client sets, in every frame.
const MASKED: u8 = 0x80;
/// Maximum payload of a control frame.
const MAX_CONTROL_BYTES: u64 = 125;

/// Incremental decoder of the peer's frames.
#[derive(Debug)]
pub(super) struct FrameDecoder {
    max_frame_bytes: u64,
    /// Whether the peer is the client.
    is_masked: bool,
    /// The bytes of an incomplete header.
    header: Vec<u8>,
    /// The frame whose payload is being read.
    frame: Option<Frame>,
    /// Whether a fragmented message is in progress.
    fragmented: bool,
    /// Payload of the current control frame.
    control: Vec<u8>,
    /// The latest ping without a pong. Earlier ones need none (RFC 6455 §5.5.3).
    pub(super) ping: Option<Vec<u8>>,
    /// Set once decoding has stopped.
    pub(super) end: Option<StreamEnd>,
}

/// The reason for which decoding stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamEnd {
    /// The peer sent Close, with an optional status code.
    Closed(Option<CloseCode>),
    /// The peer violated the framing rules.
    Violation(CloseCode),
}

#[derive(Debug, Clone, Copy)]
struct Frame {
    /// `None` for a data frame.
    control: Option<Control>,
    remaining: u64,
    mask: [u8; 4],
}

impl FrameDecoder {
    pub(super) fn new(max_frame_bytes: usize, is_masked: bool) -> Self {
        Self {
            max_frame_bytes: u64::try_from(max_frame_bytes).unwrap_or(u64::MAX),
            is_masked,
            header: Vec::new(),
            frame: None,
            fragmented: false,
            control: Vec::new(),
            ping: None,
            end: None,
        }
    }

    /// Moves the payload in `bytes` to the front, and returns its length.
    pub(super) fn strip(&mut self, bytes: &mut [u8]) -> usize {
        let mut offset = 0;
        let mut payload_len = 0;
        while offset < bytes.len() && self.end.is_none() {
            let Some(frame) = &mut self.frame else {
                if let Err(code) = self.on_header_byte(bytes[offset]) {
                    self.end = Some(StreamEnd::Violation(code));
                }
                offset += 1;
                continue;
            };
            let available = bytes.len() - offset;
            let count =
                usize::try_from(frame.remaining).map_or(available, |left| left.min(available));
            if self.is_masked {
                apply_mask(&mut bytes[offset..offset + count], &mut frame.mask);
            }
            frame.remaining -= count as u64;
            if frame.control.is_some() {
                self.control
                    .extend_from_slice(&bytes[offset..offset + count]);
            } else {
                bytes.copy_within(offset..offset + count, payload_len);
                payload_len += count;
            }
            offset += count;
            self.finish_frame();
        }
        payload_len
    }

    fn on_header_byte(&mut self, byte: u8) -> Result<(), CloseCode> {
        self.header.push(byte);
        match self.header.len() {
            1 => return Ok(()),
            2 if (byte & MASKED != 0) != self.is_masked => return Err(CloseCode::Protocol),
            _ => {}
        }
        let parsed = FrameHeader::parse(&mut Cursor::new(&self.header));
        let Some((header, length)) = parsed.map_err(|_| CloseCode::Protocol)? else {
            return Ok(());
        };
        self.header.clear();
        let control = match header.opcode {
            _ if header.rsv1 || header.rsv2 || header.rsv3 => return Err(CloseCode::Protocol),
            OpCode::Control(control) if header.is_final && length <= MAX_CONTROL_BYTES => {
                Some(control)
            }
            // [MQTT-6.0.0-1]
            OpCode::Data(Data::Text) => return Err(CloseCode::Unsupported),
            OpCode::Data(data) if (data == Data::Continue) == self.fragmented => {
                self.fragmented = !header.is_final;
                None
            }
            _ => return Err(CloseCode::Protocol),
        };
        if length > self.max_frame_bytes {
            return Err(CloseCode::Size);
        }
        self.frame = Some(Frame {
            control,
            remaining: length,
            mask: header.mask.unwrap_or_default(),
        });
        self.finish_frame();
        Ok(())
    }

    /// Completes the current frame if its payload has been read.
    fn finish_frame(&mut self) {
        let Some(frame) = self.frame.take_if(|frame| frame.remaining == 0) else {
            return;
        };
        match frame.control {
            Some(Control::Ping) => self.ping = Some(std::mem::take(&mut self.control)),
            Some(Control::Close) => self.end = Some(parse_close(&self.control)),
            _ => self.control.clear(),
        }
    }
}

/// Parses the payload of a Close frame.
fn parse_close(payload: &[u8]) -> StreamEnd {
    match payload {
        [] => StreamEnd::Closed(None),
        [high, low, ..] => {
            let code = CloseCode::from(u16::from_be_bytes([*high, *low]));
            if code.is_allowed() {
                StreamEnd::Closed(Some(code))
            } else {
                StreamEnd::Violation(CloseCode::Protocol)
            }
        }
        [_] => StreamEnd::Violation(CloseCode::Protocol),
    }
}

/// Masks or unmasks `bytes`, and rotates the key for the bytes that follow.
pub(super) fn apply_mask(bytes: &mut [u8], mask: &mut [u8; 4]) {
    let mut words = bytes.chunks_exact_mut(4);
    for word in &mut words {
        for (byte, key) in word.iter_mut().zip(&*mask) {
            *byte ^= key;
        }
    }
    let rest = words.into_remainder();
    for (byte, key) in rest.iter_mut().zip(&*mask) {
        *byte ^= key;
    }
    mask.rotate_left(rest.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
        let mut bytes = vec![first_byte, MASKED | payload.len() as u8, 1, 2, 3, 4];
        let keys = [1, 2, 3, 4].into_iter().cycle();
        bytes.extend(payload.iter().zip(keys).map(|(byte, key)| byte ^ key));
        bytes
    }

    #[test]
    fn decoding_does_not_depend_on_read_boundaries() {
        let stream = [
            frame(0x82, b"one packet, "),
            frame(0x02, b"another "),
            frame(0x89, b"hello?"),
            frame(0x00, b""),
            frame(0x80, b"in three frames"),
            frame(0x8a, b"unasked"),
            frame(0x88, &1001u16.to_be_bytes()),
            b"not read".to_vec(),
        ]
        .concat();
        for size in 1..=stream.len() {
            let mut decoder = FrameDecoder::new(20, true);
            let mut seen = Vec::new();
            for chunk in stream.chunks(size) {
                let mut chunk = chunk.to_vec();
                let payload_len = decoder.strip(&mut chunk);
                seen.extend_from_slice(&chunk[..payload_len]);
            }
            assert_eq!(seen, b"one packet, another in three frames", "{size}");
            assert_eq!(decoder.ping.as_deref(), Some(&b"hello?"[..]));
            assert_eq!(decoder.end, Some(StreamEnd::Closed(Some(CloseCode::Away))));
        }
    }

    /// A declared length allocates nothing.
    #[test]
    fn oversized_frame_is_rejected_at_its_header() {
        let decode_length = |length: u64| {
            let mut bytes = vec![0x82, 0xff];
            bytes.extend(length.to_be_bytes());
            bytes.extend([0; 4]);
            let mut decoder = FrameDecoder::new(1 << 20, true);
            assert_eq!(decoder.strip(&mut bytes), 0);
            assert!(decoder.header.capacity() + decoder.control.capacity() < 64);
            decoder.end
        };
        assert_eq!(decode_length(1 << 20), None);
        let too_long = Some(StreamEnd::Violation(CloseCode::Size));
        assert_eq!(decode_length((1 << 20) + 1), too_long);
        assert_eq!(decode_length(u64::MAX), too_long);
    }

    #[test]
    fn invalid_close_payload_is_a_protocol_error() {
        let decode_close = |payload: &[u8]| {
            let mut decoder = FrameDecoder::new(1 << 20, true);
            decoder.strip(&mut frame(0x88, payload));
            decoder.end
        };
        assert_eq!(decode_close(b""), Some(StreamEnd::Closed(None)));
        assert_eq!(
            decode_close(b"\x03\xe8bye"),
            Some(StreamEnd::Closed(Some(CloseCode::Normal)))
        );
        for invalid in [&b"\x03"[..], &1005u16.to_be_bytes(), &77u16.to_be_bytes()] {
            assert_eq!(
                decode_close(invalid),
                Some(StreamEnd::Violation(CloseCode::Protocol))
            );
        }
    }
}
