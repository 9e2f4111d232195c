//! Splits the incoming bytes into frames, and decides what `lapin` gets of each. There is no I/O.
//!
//! ```text
//!   +-- a method or a content header: buffer it whole, and edit it
//!   v        |
//! FrameStart +-- a body that does not fit --> Skipping --+
//!   ^        +-- any other frame -----------> Passing ---+
//!   +------------------- the frame's last byte ----------+
//! ```

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::ReadBuf;

use super::content_header::ContentHeader;
use super::fields::FieldCursor;
use crate::amqp091::client::download::{Pace, PartialBody};
use crate::amqp091::client::read_window::ReadWindows;
use crate::amqp091::client::returns::ReturnTracker;

/// The size of a frame header: type, channel and payload size.
pub(super) const FRAME_HEADER_SIZE: usize = 7;
/// The largest content header that `lapin` parses. RabbitMQ relays those that exceed `frame_max`.
const MAX_CONTENT_HEADER_SIZE: usize = 16 << 20;

const METHOD_FRAME: u8 = 1;
const HEADER_FRAME: u8 = 2;
pub(super) const BODY_FRAME: u8 = 3;

/// The class and method IDs of `connection.tune`, `basic.return` and `basic.deliver`.
const TUNE: (u16, u16) = (10, 30);
const RETURN: (u16, u16) = (60, 50);
const DELIVER: (u16, u16) = (60, 60);

/// The place in a frame that the scan has reached. The numbers are the frame's remaining bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Position {
    #[default]
    FrameStart,
    Passing(usize),
    Skipping(usize),
}

impl Position {
    const fn advance(&mut self, bytes: usize) {
        if let Self::Passing(remaining) | Self::Skipping(remaining) = self {
            *remaining -= bytes;
            if *remaining == 0 {
                *self = Self::FrameStart;
            }
        }
    }
}

/// The bytes that were received but not yet read: at most one frame plus one chunk.
#[derive(Debug, Default)]
pub(super) struct Frames {
    pub(super) buffer: BytesMut,
    /// The number of bytes at the front of `buffer` that have been scanned, and can be read.
    ready: usize,
    position: Position,
    /// The channels whose current body is skipped.
    skipping_channels: Vec<u16>,
    max_frame: usize,
    pace: Pace,
    returns: ReturnTracker,
    pub(super) windows: ReadWindows,
}

impl Frames {
    pub(super) fn new(max_frame: u32, pace: Pace, returns: ReturnTracker) -> Self {
        Self {
            max_frame: max_frame as usize,
            pace,
            returns,
            ..Self::default()
        }
    }

    /// Moves scanned bytes to `out`, and returns whether there were any.
    pub(super) fn read(&mut self, out: &mut ReadBuf<'_>) -> bool {
        let size = self.ready.min(out.remaining());
        out.put_slice(&self.buffer[..size]);
        self.buffer.advance(size);
        self.ready -= size;
        size > 0
    }

    /// Returns how many of the next bytes may bypass the buffer, if any.
    pub(super) fn bypass_limit(&self) -> Option<usize> {
        match self.position {
            Position::Passing(remaining) if self.buffer.is_empty() => Some(remaining),
            Position::Passing(_) | Position::Skipping(_) | Position::FrameStart => None,
        }
    }

    pub(super) const fn on_bypassed(&mut self, bytes: usize) {
        self.position.advance(bytes);
    }

    /// Makes a partial frame readable at the end of the stream, so that `lapin` reports the error.
    pub(super) fn on_end(&mut self) {
        self.ready = self.buffer.len();
    }

    /// Returns whether a broker without 0-9-1 has answered with its protocol header. [AMQP10 2.2]
    pub(super) fn is_amqp10(&self) -> bool {
        self.position == Position::FrameStart
            && matches!(*self.buffer, [b'A', b'M', b'Q', b'P', _, 1, 0, ..])
    }

    /// Scans the new bytes of the buffer. Returns the rest of a message body that they have begun.
    pub(super) fn scan(&mut self) -> Option<PartialBody> {
        let mut body = None;
        while self.ready < self.buffer.len() {
            let available = self.buffer.len() - self.ready;
            match self.position {
                Position::FrameStart => {
                    if self.scan_frame(&mut body).is_none() {
                        break;
                    }
                }
                Position::Passing(remaining) => {
                    let size = remaining.min(available);
                    self.ready += size;
                    self.position.advance(size);
                }
                Position::Skipping(remaining) => {
                    let size = remaining.min(available);
                    self.buffer.copy_within(self.ready + size.., self.ready);
                    self.buffer.truncate(self.buffer.len() - size);
                    self.position.advance(size);
                }
            }
        }
        body
    }

    /// Handles the start of a frame, or returns `None` if that needs more bytes.
    fn scan_frame(&mut self, body: &mut Option<PartialBody>) -> Option<()> {
        let mut fields = FieldCursor {
            rest: &mut self.buffer[self.ready..],
        };
        let [kind] = *fields.array()?;
        let channel = fields.short()?;
        let size = u32::from_be_bytes(*fields.array()?) as usize;
        // An end octet follows the payload.
        let frame_len = size.saturating_add(FRAME_HEADER_SIZE + 1);
        match kind {
            METHOD_FRAME if frame_len <= self.max_frame => {
                let payload = &mut fields.take(size + 1)?[..size];
                // Malformed frames are left to `lapin`.
                let _: Option<()> = edit_method(payload, channel, self.pace, &self.returns);
                self.ready += frame_len;
            }
            HEADER_FRAME if size <= MAX_CONTENT_HEADER_SIZE => {
                let payload = &mut fields.take(size + 1)?[..size];
                let Some(mut header) = ContentHeader::parse(payload) else {
                    self.ready += frame_len;
                    return Some(());
                };
                if let Some(encoded) = header.encode_binary_properties()
                    && encoded.len() <= MAX_CONTENT_HEADER_SIZE
                {
                    // The next turn scans the new frame.
                    self.replace_payload(size, &encoded);
                    return Some(());
                }
                let body_size = header.body_size();
                let remaining_bytes = body_size.saturating_sub(fields.rest.len() as u64);
                *body = (remaining_bytes > 0).then_some(PartialBody {
                    channel,
                    remaining_bytes,
                });
                self.skipping_channels.retain(|other| *other != channel);
                let body_size = usize::try_from(body_size).unwrap_or(usize::MAX);
                if !self.windows.admit(channel, body_size) {
                    header.clear_body_size();
                    self.skipping_channels.push(channel);
                }
                header.repair();
                let id = header.into_id().unwrap_or_default();
                self.returns.record_header(channel, id);
                self.ready += frame_len;
            }
            BODY_FRAME if self.skipping_channels.contains(&channel) => {
                self.position = Position::Skipping(frame_len);
            }
            _ => self.position = Position::Passing(frame_len),
        }
        Some(())
    }

    /// Replaces the payload of the next frame, which has `size` bytes.
    fn replace_payload(&mut self, size: usize, payload: &[u8]) {
        let start = self.ready + FRAME_HEADER_SIZE;
        let later = self.buffer.split_off(start + size);
        self.buffer.truncate(start - size_of::<u32>());
        self.buffer.put_u32(payload.len() as u32);
        self.buffer.put_slice(payload);
        self.buffer.put_slice(&later);
    }
}

/// Edits the payload of a method frame in place. Returns `None` if it is truncated.
fn edit_method(
    payload: &mut [u8],
    channel: u16,
    pace: Pace,
    returns: &ReturnTracker,
) -> Option<()> {
    let mut fields = FieldCursor { rest: payload };
    match (fields.short()?, fields.short()?) {
        TUNE if pace == Pace::Slow => {
            let _limits = fields.take(6)?;
            let heartbeat = fields.take(2)?;
            heartbeat.fill(0);
        }
        DELIVER => {
            let _consumer_tag = fields.short_string()?;
            let _delivery_tag_and_flags = fields.take(9)?;
            let _exchange = fields.short_string()?;
            let _routing_key = fields.short_string()?;
        }
        RETURN => {
            let _reply_code = fields.take(2)?;
            let _reply_text = fields.short_string()?;
            let _exchange = fields.short_string()?;
            returns.record_return(channel, fields.short_string()?);
        }
        _ => {}
    }
    Some(())
}
