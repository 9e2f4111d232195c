//! Repairs incoming frames that `lapin` would treat as fatal.
//!
//! An AMQP 0-9-1 short string may hold any octets, but `lapin` closes the connection if one is not
//! UTF-8. The broker would then redeliver the message, so a single bad routing key would block
//! every route forever. This module replaces each invalid octet in publisher-controlled short
//! strings with [`INVALID_UTF8_MARKER`], which preserves all lengths and lets the source recognize
//! the message. It also repairs header tables that have an unknown field type or are nested too
//! deeply. A property such as `correlation-id` is encoded instead, so that its value is not lost.
//! If it is then too long for a short string, it [moves](MOVED_PROPERTY) to the header table.
//!
//! Method and content header frames are buffered until they are complete, and then repaired. Body
//! and heartbeat frames pass through unchanged, except for bodies that do not fit into their
//! [window](super::read_window).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;
use weida_engine::message::header_value;

use super::download::{Pace, PartialBody};
use super::heartbeat::HeartbeatMonitor;
use super::read_window::ReadWindows;
use super::returns::ReturnTracker;
use crate::amqp091::client::value::{INVALID_UTF8_MARKER, MOVED_PROPERTY};
use crate::topic::ID;

/// The size of a frame header: type, channel and payload size.
const FRAME_HEADER_SIZE: usize = 7;
/// The number of bytes to read at once.
const READ_CHUNK_SIZE: usize = 64 << 10;
/// The largest content header that `lapin` parses. RabbitMQ relays those that exceed `frame_max`.
const MAX_CONTENT_HEADER_SIZE: usize = (16 << 20) + FRAME_HEADER_SIZE + 1;
const HEADER_FRAME: u8 = 2;
const BODY_FRAME: u8 = 3;
/// The types of the properties in their order: short string, table, octet, message ID, timestamp.
const PROPERTY_TYPES: &[u8] = b"ssFoosssmTssss";
/// `basic.deliver`.
const DELIVER: (u16, u16) = (60, 60);
/// `basic.return`.
const RETURN: (u16, u16) = (60, 50);
/// The maximum nesting of tables and arrays in a header. Deeper values become byte arrays.
const MAX_DEPTH: usize = 32;

/// A stream that sanitizes the frames read from it.
#[derive(Debug)]
pub(super) struct SanitizedStream<S> {
    inner: S,
    sanitizer: FrameSanitizer,
    heartbeat: HeartbeatMonitor,
    /// Set if the broker has answered with a protocol header of AMQP 1.0.
    pub(super) is_amqp10: Arc<AtomicBool>,
}

impl<S> SanitizedStream<S> {
    pub(super) fn new(
        inner: S,
        max_frame: u32,
        returns: ReturnTracker,
        heartbeat: HeartbeatMonitor,
    ) -> Self {
        let max_frame = usize::try_from(max_frame).unwrap_or(usize::MAX);
        Self {
            inner,
            heartbeat,
            is_amqp10: Arc::default(),
            sanitizer: FrameSanitizer {
                buffer: BytesMut::new(),
                ready: 0,
                passthrough: 0,
                skipped: 0,
                skipping_channels: Vec::new(),
                max_frame,
                returns,
                windows: ReadWindows::default(),
            },
        }
    }

    pub(super) fn windows(&self) -> ReadWindows {
        self.sanitizer.windows.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SanitizedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            inner,
            sanitizer,
            heartbeat,
            is_amqp10,
        } = self.get_mut();
        loop {
            if sanitizer.ready > 0 || out.remaining() == 0 {
                let size = sanitizer.ready.min(out.remaining());
                out.put_slice(&sanitizer.buffer[..size]);
                sanitizer.buffer.advance(size);
                sanitizer.ready -= size;
                return Poll::Ready(Ok(()));
            }
            if sanitizer.buffer.is_empty() && sanitizer.passthrough > 0 {
                // Message bodies are most of the traffic, so read them directly into the caller's
                // buffer.
                let limit = sanitizer.passthrough.min(out.remaining());
                let mut part = ReadBuf::new(out.initialize_unfilled_to(limit));
                let read = Pin::new(&mut *inner).poll_read(cx, &mut part);
                let read = read.map_ok(|()| part.filled().len());
                let size = ready!(heartbeat.record_read(read, cx))?;
                out.advance(size);
                sanitizer.passthrough -= size;
                return Poll::Ready(Ok(()));
            }
            sanitizer.buffer.reserve(READ_CHUNK_SIZE);
            let read = poll_read_buf(Pin::new(&mut *inner), cx, &mut sanitizer.buffer);
            if ready!(heartbeat.record_read(read, cx))? == 0 {
                // End of stream. Pass on any partial frame, and let `lapin` report the error.
                sanitizer.ready = sanitizer.buffer.len();
                if sanitizer.ready == 0 {
                    return Poll::Ready(Ok(()));
                }
            }
            // A broker without 0-9-1 answers with its own protocol header. [AMQP10 2.2]
            if sanitizer.passthrough == 0
                && sanitizer.skipped == 0
                && let [b'A', b'M', b'Q', b'P', _, 1, 0, ..] = *sanitizer.buffer
            {
                is_amqp10.store(true, Ordering::Relaxed);
                return Poll::Ready(Err(io::ErrorKind::Unsupported.into()));
            }
            if let Some(body) = sanitizer.scan(heartbeat.pace) {
                heartbeat.record_body(body);
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SanitizedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// The bytes that were received but not yet read: at most one frame plus one chunk.
#[derive(Debug)]
struct FrameSanitizer {
    buffer: BytesMut,
    /// The number of bytes at the front of `buffer` that can be read.
    ready: usize,
    /// The remaining bytes of the current frame, if it needs no inspection.
    passthrough: usize,
    /// The remaining bytes of the current frame, if it is part of a skipped body.
    skipped: usize,
    /// The channels whose current body is skipped.
    skipping_channels: Vec<u16>,
    max_frame: usize,
    returns: ReturnTracker,
    windows: ReadWindows,
}

impl FrameSanitizer {
    /// Advances `ready` over complete frames and over bytes that need no inspection. Returns the
    /// rest of a message body that these bytes have begun.
    fn scan(&mut self, pace: Pace) -> Option<PartialBody> {
        let mut body = None;
        loop {
            let rest = self.buffer.len() - self.ready;
            if self.passthrough > 0 {
                let size = self.passthrough.min(rest);
                self.ready += size;
                self.passthrough -= size;
                if self.passthrough > 0 {
                    return body;
                }
                continue;
            }
            if self.skipped > 0 {
                let size = self.skipped.min(rest);
                self.buffer.copy_within(self.ready + size.., self.ready);
                self.buffer.truncate(self.ready + rest - size);
                self.skipped -= size;
                if self.skipped > 0 {
                    return body;
                }
                continue;
            }
            if rest < FRAME_HEADER_SIZE {
                return body;
            }
            let frame = &mut self.buffer[self.ready..];
            let size = u32::from_be_bytes([frame[3], frame[4], frame[5], frame[6]]);
            // Add the frame-end octet.
            let frame_len = usize::try_from(size)
                .unwrap_or(usize::MAX)
                .saturating_add(FRAME_HEADER_SIZE + 1);
            let inspect = match frame[0] {
                1 => frame_len <= self.max_frame,
                HEADER_FRAME => frame_len <= MAX_CONTENT_HEADER_SIZE,
                _ => false,
            };
            let channel = u16::from_be_bytes([frame[1], frame[2]]);
            if frame[0] == BODY_FRAME && self.skipping_channels.contains(&channel) {
                self.skipped = frame_len;
            } else if !inspect {
                self.passthrough = frame_len;
            } else if rest < frame_len {
                return body;
            } else if let Some(encoded) = encode_binary_property(&mut frame[..frame_len]) {
                // The next turn looks at the longer frame.
                let later = self.buffer.split_off(self.ready + frame_len);
                self.buffer.truncate(self.ready);
                self.buffer.extend_from_slice(&encoded);
                self.buffer.extend_from_slice(&later);
            } else {
                if frame[0] == HEADER_FRAME {
                    let size = body_size(&frame[FRAME_HEADER_SIZE..frame_len]);
                    let remaining_bytes = size.saturating_sub((rest - frame_len) as u64);
                    body = (remaining_bytes > 0).then_some(PartialBody {
                        channel,
                        remaining_bytes,
                    });
                    self.skipping_channels.retain(|other| *other != channel);
                    let header = &mut frame[FRAME_HEADER_SIZE..frame_len - 1];
                    if !admit_body(header, channel, &self.windows) {
                        self.skipping_channels.push(channel);
                    }
                }
                if pace == Pace::Slow && channel == 0 {
                    clear_proposed_heartbeat(&mut frame[FRAME_HEADER_SIZE..frame_len - 1]);
                }
                sanitize_frame(
                    frame[0],
                    &mut frame[FRAME_HEADER_SIZE..frame_len - 1],
                    channel,
                    &self.returns,
                );
                self.ready += frame_len;
            }
        }
    }
}

/// Returns whether to read the body of a content header. If not, sets its size to 0.
fn admit_body(header: &mut [u8], channel: u16, windows: &ReadWindows) -> bool {
    // The size follows the class and the weight. [AMQP091 4.2.6.1]
    let Some(size) = header.get_mut(4..).and_then(<[u8]>::first_chunk_mut::<8>) else {
        return true;
    };
    let bytes = usize::try_from(u64::from_be_bytes(*size)).unwrap_or(usize::MAX);
    let is_admitted = windows.admit(channel, bytes);
    if !is_admitted {
        size.fill(0);
    }
    is_admitted
}

/// Returns the body size of a content header, which follows its class and weight.
fn body_size(header: &[u8]) -> u64 {
    let size = header.get(4..).and_then(<[u8]>::first_chunk);
    size.map_or(0, |size| u64::from_be_bytes(*size))
}

/// Removes the heartbeat interval from `connection.tune`. The client has the last word on it, but
/// `lapin` would choose the shorter of the two.
fn clear_proposed_heartbeat(method: &mut [u8]) {
    if let [0, 10, 0, 30, _, _, _, _, _, _, heartbeat @ ..] = method {
        heartbeat.fill(0);
    }
}

/// Returns a copy of a content header frame in which the first property that needs it is encoded.
fn encode_binary_property(frame: &mut [u8]) -> Option<Vec<u8>> {
    if frame[0] != HEADER_FRAME {
        return None;
    }
    let payload_end = frame.len() - 1;
    let mut fields = FieldCursor {
        rest: &mut frame[FRAME_HEADER_SIZE..payload_end],
    };
    let (value_size, encoded) = fields.binary_property()?;
    let value_end = payload_end - fields.rest.len();
    let start = value_end - value_size - 1;
    let replace_with = |text: &str| {
        let length = [u8::try_from(text.len()).ok()?];
        Some(
            [
                &frame[..start],
                &length,
                text.as_bytes(),
                &frame[value_end..],
            ]
            .concat(),
        )
    };
    let mut copy = match replace_with(&encoded) {
        Some(copy) => copy,
        None => {
            let name = format!("{MOVED_PROPERTY}{start}");
            let mut copy = replace_with(&name)?;
            insert_header(&mut copy, &name, &encoded)?;
            copy
        }
    };
    let size = u32::try_from(copy.len() - FRAME_HEADER_SIZE - 1).ok()?;
    copy[3..FRAME_HEADER_SIZE].copy_from_slice(&size.to_be_bytes());
    (copy.len() <= MAX_CONTENT_HEADER_SIZE).then_some(copy)
}

/// Adds an entry to the header table of a content header frame. Does not update the frame's size.
fn insert_header(frame: &mut Vec<u8>, name: &str, value: &str) -> Option<()> {
    // The property flags follow the class, the weight and the body size. [AMQP091 4.2.6.1]
    const FLAGS: usize = FRAME_HEADER_SIZE + 12;
    const BEFORE_TABLE: u8 = 0xc0;
    const HAS_TABLE: u8 = 0x20;

    let flags = *frame.get(FLAGS)?;
    let frame_len = frame.len();
    let mut fields = FieldCursor {
        rest: &mut frame[FRAME_HEADER_SIZE..],
    };
    let earlier = (flags & BEFORE_TABLE).count_ones() as usize;
    for _ in fields.property_types()?.take(earlier) {
        let size = fields.octet()?;
        fields.take(size.into())?;
    }
    let size_start = frame_len - fields.rest.len();
    let table_size = if flags & HAS_TABLE == 0 {
        0
    } else {
        fields.long()?
    };
    let size_end = frame_len - fields.rest.len();

    let mut entry = vec![u8::try_from(name.len()).ok()?];
    entry.extend(name.as_bytes());
    entry.push(b'S');
    entry.extend(u32::try_from(value.len()).ok()?.to_be_bytes());
    entry.extend(value.as_bytes());
    let table_size = u32::try_from(table_size.checked_add(entry.len())?).ok()?;
    let inserted = table_size.to_be_bytes().into_iter().chain(entry);
    frame.splice(size_start..size_end, inserted);
    frame[FLAGS] |= HAS_TABLE;
    Some(())
}

/// Repairs the publisher-controlled short strings of a frame, and records returned messages. Other
/// malformed input is left to `lapin`.
fn sanitize_frame(kind: u8, payload: &mut [u8], channel: u16, returns: &ReturnTracker) {
    let mut fields = FieldCursor { rest: payload };
    if kind == 1 {
        if let Some((RETURN, routing_key)) = fields.method() {
            returns.record_return(channel, routing_key);
        }
    } else {
        let message_id = fields.header();
        returns.record_header(channel, message_id.unwrap_or_default());
    }
}

/// A cursor over the fields of a frame. Its methods return `None` if the frame is truncated.
struct FieldCursor<'a> {
    rest: &'a mut [u8],
}

impl<'a> FieldCursor<'a> {
    fn take(&mut self, size: usize) -> Option<&'a mut [u8]> {
        let rest = std::mem::take(&mut self.rest);
        if size > rest.len() {
            return None;
        }
        let (taken, rest) = rest.split_at_mut(size);
        self.rest = rest;
        Some(taken)
    }

    fn octet(&mut self) -> Option<u8> {
        self.take(1).map(|bytes| bytes[0])
    }

    fn short(&mut self) -> Option<u16> {
        self.take(2)
            .map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    fn long(&mut self) -> Option<usize> {
        let size = self.take(4)?;
        usize::try_from(u32::from_be_bytes([size[0], size[1], size[2], size[3]])).ok()
    }

    fn short_string(&mut self) -> Option<&'a [u8]> {
        let size = self.octet()?;
        let text = self.take(size.into())?;
        replace_invalid_utf8(text);
        Some(text)
    }

    /// Repairs `basic.deliver` or `basic.return`, and returns the method ID and the routing key.
    /// Other methods have no publisher-controlled fields.
    fn method(&mut self) -> Option<((u16, u16), &'a [u8])> {
        let method = (self.short()?, self.short()?);
        match method {
            DELIVER => {
                self.short_string()?;
                self.take(9)?;
            }
            RETURN => {
                self.take(2)?;
                self.short_string()?;
            }
            _ => return None,
        }
        self.short_string()?;
        Some((method, self.short_string()?))
    }

    /// Moves to the properties of a content header, and returns the types of those that it has.
    fn property_types(&mut self) -> Option<impl Iterator<Item = u8> + use<>> {
        self.take(12)?;
        let flags = self.short()?;
        let mut more = flags;
        while more & 1 == 1 {
            more = self.short()?;
        }
        let types = PROPERTY_TYPES.iter().enumerate();
        let present = types.filter(move |(index, _)| flags & (1 << (15 - index)) != 0);
        Some(present.map(|(_, kind)| *kind))
    }

    /// Moves past the first property that a repair would damage. Returns its size and its encoded
    /// form.
    fn binary_property(&mut self) -> Option<(usize, String)> {
        for kind in self.property_types()? {
            let size = match kind {
                b's' | b'm' => self.octet()?.into(),
                b'F' => self.long()?,
                b'T' => 8,
                _ => 1,
            };
            let value = &*self.take(size)?;
            let is_intact = |text: &str| !text.contains(INVALID_UTF8_MARKER);
            if matches!(kind, b's' | b'm') && !str::from_utf8(value).is_ok_and(is_intact) {
                return Some((size, header_value::encode(value)));
            }
        }
        None
    }

    /// Repairs the properties of a content header, and returns the message ID, or else the
    /// [`ID`] header.
    fn header(&mut self) -> Option<&'a [u8]> {
        let mut message_id = None;
        for kind in self.property_types()? {
            match kind {
                b'm' => message_id = self.short_string(),
                b's' => self.short_string().map(|_| ())?,
                b'F' => message_id = self.headers()?,
                b'T' => self.take(8).map(|_| ())?,
                _ => self.take(1).map(|_| ())?,
            }
        }
        message_id
    }

    /// Repairs the header table, and returns the value of its [`ID`] header, if any.
    fn headers(&mut self) -> Option<Option<&'a [u8]>> {
        let size = self.long()?;
        let entries = self.take(size)?;
        if sanitize_table(entries, 0).is_none() {
            overwrite_table(entries);
        }
        Some(Self { rest: entries }.find_id())
    }

    fn find_id(mut self) -> Option<&'a [u8]> {
        while self.short_string()? != ID.as_bytes() {
            self.value(0)?;
        }
        self.octet().filter(|kind| *kind == b'S')?;
        let size = self.long()?;
        self.take(size).map(|id| &*id)
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        let kind = self.take(1)?.first_mut()?;
        if matches!(kind, b'F' | b'A') && depth >= MAX_DEPTH {
            // Tables, arrays and byte arrays all start with their length.
            *kind = b'x';
        }
        let size = match kind {
            b'V' => 0,
            b't' | b'b' | b'B' => 1,
            b's' | b'u' | b'U' => 2,
            b'I' | b'i' | b'f' => 4,
            b'D' => 5,
            b'l' | b'L' | b'd' | b'T' => 8,
            b'S' | b'x' => self.long()?,
            b'F' => {
                let size = self.long()?;
                return sanitize_table(self.take(size)?, depth + 1);
            }
            b'A' => {
                let size = self.long()?;
                let mut values = FieldCursor {
                    rest: self.take(size)?,
                };
                while !values.rest.is_empty() {
                    values.value(depth + 1)?;
                }
                return Some(());
            }
            _ => return None,
        };
        self.take(size).map(|_| ())
    }
}

fn sanitize_table(rest: &mut [u8], depth: usize) -> Option<()> {
    let mut entries = FieldCursor { rest };
    while !entries.rest.is_empty() {
        entries.short_string()?;
        entries.value(depth)?;
    }
    Some(())
}

/// Overwrites an unparsable table with valid entries of the same total size, whose names consist of
/// [`INVALID_UTF8_MARKER`].
fn overwrite_table(mut entries: &mut [u8]) {
    while entries.len() >= 2 {
        // If this entry cannot cover the rest, leave room for another one.
        let size = u8::try_from(entries.len() - 2).unwrap_or(u8::MAX / 2);
        let (entry, rest) = entries.split_at_mut(usize::from(size) + 2);
        entry.fill(INVALID_UTF8_MARKER as u8);
        entry[0] = size;
        entry[usize::from(size) + 1] = b'V';
        entries = rest;
    }
}

fn replace_invalid_utf8(mut bytes: &mut [u8]) {
    while let Err(error) = std::str::from_utf8(bytes) {
        let (_, bad) = bytes.split_at_mut(error.valid_up_to());
        let size = error.error_len().unwrap_or(bad.len());
        let (invalid, rest) = bad.split_at_mut(size);
        invalid.fill(INVALID_UTF8_MARKER as u8);
        bytes = rest;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::amqp091::client::read_window::WindowLimits;

    fn heartbeat() -> HeartbeatMonitor {
        HeartbeatMonitor::new(std::time::Duration::from_secs(10))
    }

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![kind, 0, 1];
        frame.extend(u32::try_from(payload.len()).unwrap().to_be_bytes());
        frame.extend(payload);
        frame.push(0xce);
        frame
    }

    fn short(bytes: &[u8]) -> Vec<u8> {
        let mut out = vec![u8::try_from(bytes.len()).unwrap()];
        out.extend(bytes);
        out
    }

    fn deliver(key: &[u8]) -> Vec<u8> {
        let mut payload = vec![0, 60, 0, 60];
        payload.extend(short(b"tag"));
        payload.extend([0; 9]);
        payload.extend(short(b"exchange"));
        payload.extend(short(key));
        frame(1, &payload)
    }

    /// Builds a content header with a content type, a nested table and a message ID.
    fn header(name: &[u8], id: &[u8]) -> Vec<u8> {
        let mut inner = short(name);
        inner.extend(*b"t\x01");
        let mut table = short(name);
        table.extend(*b"S\0\0\0\x02\xff\xfe");
        table.extend(short(b"n"));
        table.push(b'F');
        table.extend(u32::try_from(inner.len()).unwrap().to_be_bytes());
        table.extend(inner);
        let mut payload = vec![0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5];
        payload.extend((1u16 << 15 | 1 << 13 | 1 << 7).to_be_bytes());
        payload.extend(short(b"text/plain"));
        payload.extend(u32::try_from(table.len()).unwrap().to_be_bytes());
        payload.extend(table);
        payload.extend(short(id));
        frame(2, &payload)
    }

    async fn sanitize(input: &[u8], max_frame: u32) -> Vec<u8> {
        let mut out = Vec::new();
        let mut stream =
            SanitizedStream::new(input, max_frame, ReturnTracker::default(), heartbeat());
        stream.read_to_end(&mut out).await.unwrap();
        out
    }

    /// A routing key, header name or ID that is not UTF-8 must not close the connection.
    #[tokio::test]
    async fn invalid_utf8_is_replaced_in_place() {
        let invalid = deliver(b"a.\xff\xfe.b");
        let repaired = deliver(b"a.\x1a\x1a.b");
        assert_eq!(sanitize(&invalid, 4096).await, repaired);
        let invalid = header(b"\xc3", b"\xe2\x82");
        let repaired = header(b"\x1a", b"base64url:4oI");
        assert_eq!(
            sanitize(&invalid, 4096).await,
            repaired,
            "header values are unchanged"
        );
        // An oversized frame is left for `lapin` to reject.
        let huge = deliver(&[0xff; 250]);
        assert_eq!(sanitize(&huge, 100).await, huge);
    }

    #[tokio::test]
    async fn binary_property_of_any_length_is_encoded() {
        use lapin::protocol::basic::parse_properties;

        use crate::amqp091::client::convert::from_properties;

        let mut without_table = vec![0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        without_table.extend((1u16 << 15 | 1 << 7).to_be_bytes());
        without_table.extend(short(&[0xfe; 255]));
        for size in [1, 183, 184, 255] {
            let id = vec![0xff; size];
            let payload = [&*without_table, &*short(&id)].concat();
            for (wire, content_type, headers) in [
                (header(b"h", &id), "text/plain".to_owned(), 2),
                (frame(2, &payload), header_value::encode(&[0xfe; 255]), 0),
            ] {
                let wire = sanitize(&wire, 4096).await;
                let payload = &wire[FRAME_HEADER_SIZE..wire.len() - 1];
                assert_eq!(frame(2, payload), wire);
                let (rest, parsed) = parse_properties(&payload[12..]).unwrap();
                assert!(rest.is_empty());
                let properties = from_properties(&parsed);
                assert_eq!(properties.id(), header_value::encode(&id));
                assert_eq!(properties.content_type, Some(content_type.into()));
                assert_eq!(properties.headers.len(), headers);
            }
        }
    }

    #[tokio::test]
    async fn returned_message_is_recorded_before_its_confirm() {
        let mut payload = vec![0, 60, 0, 50, 1, 56];
        for text in [&b"NO_ROUTE"[..], b"exchange", b"us.new"] {
            payload.extend(short(text));
        }
        let wire = [
            frame(1, &payload),
            header(b"h", b"id-1"),
            header(b"h", b"id-2"),
        ]
        .concat();
        let returns = ReturnTracker::default();
        let mut stream = SanitizedStream::new(&*wire, 4096, returns.clone(), heartbeat());
        stream.read_u8().await.unwrap();
        assert!(returns.take(1, "us.new", "id-1"));
        assert!(
            !returns.take(1, "us.new", "id-2"),
            "the second header belongs to a delivery, not to a return"
        );
    }

    #[tokio::test]
    async fn body_that_does_not_fit_is_skipped() {
        let sized = |bytes: usize| {
            let mut header = header(b"h", b"id");
            header[FRAME_HEADER_SIZE + 11] = u8::try_from(bytes).unwrap();
            [deliver(b"key"), header].concat()
        };
        let mut other_channel = frame(BODY_FRAME, b"other");
        other_channel[2] = 2;
        let like_amqp10 = frame(BODY_FRAME, b"AMQP\0\x01\0\0");
        let small = [sized(2), frame(BODY_FRAME, b"ok")].concat();
        let wire = [
            &*sized(16),
            &like_amqp10,
            &other_channel,
            &like_amqp10,
            &small,
        ]
        .concat();
        let expected = [sized(0), other_channel, small].concat();
        for chunk in 1..=wire.len() {
            let reader = ChunkedReader { rest: &wire, chunk };
            let mut stream =
                SanitizedStream::new(reader, 4096, ReturnTracker::default(), heartbeat());
            let limits = WindowLimits {
                total: 10,
                body: 10,
            };
            let _window = stream.windows().open(1, limits);
            let mut out = Vec::new();
            stream.read_to_end(&mut out).await.unwrap();
            assert_eq!(out, expected, "{chunk}");
        }
    }

    #[tokio::test]
    async fn truncated_frame_passes_through() {
        let complete = deliver(b"\xff");
        let cut = &complete[..complete.len() - 3];
        assert_eq!(sanitize(cut, 4096).await, cut);
    }

    proptest! {
        /// For any split of reads and any input, the length is preserved and valid frames are
        /// unchanged.
        #[test]
        fn no_bytes_are_lost_or_added(
            parts in proptest::collection::vec(
                prop_oneof![
                    "\\PC{0,40}".prop_map(|key| deliver(key.as_bytes())),
                    "\\PC{0,40}".prop_map(|name| header(name.as_bytes(), b"id")),
                    proptest::collection::vec(any::<u8>(), 0..300).prop_map(|body| frame(3, &body)),
                ],
                0..20,
            ),
            noise in proptest::collection::vec(any::<u8>(), 0..50),
            chunk in 1usize..70,
        ) {
            let clean: Vec<u8> = parts.concat();
            let mut noisy = clean.clone();
            noisy.extend(&noise);
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (out, length) = runtime.block_on(async {
                let mut output = Vec::new();
                let trickle = ChunkedReader { rest: &clean, chunk };
                let returns = ReturnTracker::default();
                let mut stream = SanitizedStream::new(trickle, 4096, returns, heartbeat());
                stream.read_to_end(&mut output).await.unwrap();
                (output, sanitize(&noisy, 4096).await.len())
            });
            prop_assert_eq!(out, clean);
            prop_assert_eq!(length, noisy.len());
        }
    }

    struct ChunkedReader<'a> {
        rest: &'a [u8],
        chunk: usize,
    }

    impl AsyncRead for ChunkedReader<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            out: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let size = self.rest.len().min(self.chunk).min(out.remaining());
            let (now, later) = self.rest.split_at(size);
            out.put_slice(now);
            self.rest = later;
            Poll::Ready(Ok(()))
        }
    }
}
