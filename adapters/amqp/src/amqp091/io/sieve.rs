//! Makes what a broker sends readable for the library.
//!
//! Short strings of 0-9-1 are octets; the library takes them for text and ends the whole connection over one that is none. The
//! broker would then deliver the same message again, and one odd routing key would hold up every route for ever. So frames
//! with short strings of publishers are looked at on their way in, and octets that are no text are replaced one by one, which
//! keeps every length. The floor above knows such a message by [`NO_TEXT`]. The same goes for headers that the library would not
//! read: of an unknown type, or nested without end.
//!
//! ```text
//!  method, header: held until complete, repaired, released       body, heartbeat: pass as they come
//! ```

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use super::pulse::Pulse;
use super::returns::Returns;
use crate::amqp091::value::NO_TEXT;

/// Bytes in front of the payload of a frame: type, channel, size.
const HEAD: usize = 7;
/// Bytes read at once.
const CHUNK: usize = 64 << 10;
/// `basic.deliver`.
const DELIVER: (u16, u16) = (60, 60);
/// `basic.return`.
const RETURN: (u16, u16) = (60, 50);
/// Tables and arrays inside each other in a header; deeper ones stay the bytes that they are. [amqp 10]
const MAX_DEPTH: usize = 8;

/// A stream whose input is looked through.
#[derive(Debug)]
pub(super) struct Sieved<S> {
    inner: S,
    sieve: Sieve,
    pulse: Pulse,
}

impl<S> Sieved<S> {
    pub(super) fn new(inner: S, max_frame: u32, returns: Returns, pulse: Pulse) -> Self {
        let max_frame = usize::try_from(max_frame).unwrap_or(usize::MAX);
        Self {
            inner,
            pulse,
            sieve: Sieve {
                held: BytesMut::new(),
                ready: 0,
                passing: 0,
                max_frame,
                returns,
            },
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Sieved<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            inner,
            sieve,
            pulse,
        } = self.get_mut();
        loop {
            if sieve.ready > 0 || out.remaining() == 0 {
                let size = sieve.ready.min(out.remaining());
                out.put_slice(&sieve.held[..size]);
                sieve.held.advance(size);
                sieve.ready -= size;
                return Poll::Ready(Ok(()));
            }
            if sieve.held.is_empty() && sieve.passing > 0 {
                // The greatest part of all bytes: payloads, without a copy of ours.
                let most = sieve.passing.min(out.remaining());
                let mut part = ReadBuf::new(out.initialize_unfilled_to(most));
                ready!(pulse.read(Pin::new(&mut *inner).poll_read(cx, &mut part), cx))?;
                let size = part.filled().len();
                out.advance(size);
                sieve.passing -= size;
                return Poll::Ready(Ok(()));
            }
            sieve.held.reserve(CHUNK);
            let read = poll_read_buf(Pin::new(&mut *inner), cx, &mut sieve.held);
            if ready!(pulse.read(read, cx))? == 0 {
                // What is left of a frame that will never be whole; the library says what it thinks of it.
                sieve.ready = sieve.held.len();
                if sieve.ready == 0 {
                    return Poll::Ready(Ok(()));
                }
            }
            sieve.scan();
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Sieved<S> {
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

/// What came and was not read yet; at most a frame and a chunk.
#[derive(Debug)]
struct Sieve {
    held: BytesMut,
    /// Bytes at the front of `held` that may be read.
    ready: usize,
    /// Bytes of the frame behind those that nobody has to look at.
    passing: usize,
    max_frame: usize,
    returns: Returns,
}

impl Sieve {
    /// Releases every frame that is whole, and what passes unseen.
    fn scan(&mut self) {
        loop {
            let rest = self.held.len() - self.ready;
            if self.passing > 0 {
                let size = self.passing.min(rest);
                self.ready += size;
                self.passing -= size;
                if self.passing > 0 {
                    return;
                }
                continue;
            }
            if rest < HEAD {
                return;
            }
            let frame = &mut self.held[self.ready..];
            let size = u32::from_be_bytes([frame[3], frame[4], frame[5], frame[6]]);
            // One more octet ends the frame.
            let whole = usize::try_from(size)
                .unwrap_or(usize::MAX)
                .saturating_add(HEAD + 1);
            let looked_at = matches!(frame[0], 1 | 2) && whole <= self.max_frame;
            if !looked_at {
                self.passing = whole;
            } else if rest < whole {
                return;
            } else {
                let channel = u16::from_be_bytes([frame[1], frame[2]]);
                look_at(
                    frame[0],
                    &mut frame[HEAD..whole - 1],
                    channel,
                    &self.returns,
                );
                self.ready += whole;
            }
        }
    }
}

/// Replaces what is no text in the short strings that publishers chose, and notes what comes back. What is malformed besides
/// is left to the library.
fn look_at(kind: u8, payload: &mut [u8], channel: u16, returns: &Returns) {
    let mut fields = Fields { rest: payload };
    if kind == 1 {
        if let Some((RETURN, routing_key)) = fields.method() {
            returns.begin(channel, routing_key);
        }
    } else {
        let message_id = fields.header();
        returns.header(channel, message_id.unwrap_or_default());
    }
}

/// The fields of a frame from front to back; `None` where they end too early.
struct Fields<'a> {
    rest: &'a mut [u8],
}

impl<'a> Fields<'a> {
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
        self.take(1).map(|it| it[0])
    }

    fn short(&mut self) -> Option<u16> {
        self.take(2).map(|it| u16::from_be_bytes([it[0], it[1]]))
    }

    fn long(&mut self) -> Option<usize> {
        let size = self.take(4)?;
        usize::try_from(u32::from_be_bytes([size[0], size[1], size[2], size[3]])).ok()
    }

    fn short_string(&mut self) -> Option<&'a [u8]> {
        let size = self.octet()?;
        let text = self.take(size.into())?;
        make_text(text);
        Some(text)
    }

    /// `basic.deliver` and `basic.return`, with the routing key; other methods hold nothing that a publisher chose.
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

    /// The properties, in the order of their flags; gives the message id.
    fn header(&mut self) -> Option<&'a [u8]> {
        let mut message_id = None;
        self.take(12)?;
        let flags = self.short()?;
        let mut more = flags;
        while more & 1 == 1 {
            more = self.short()?;
        }
        for (at, kind) in b"ssFoosssmTssss".iter().enumerate() {
            if flags & (1 << (15 - at)) == 0 {
                continue;
            }
            match kind {
                b'm' => message_id = self.short_string(),
                b's' => self.short_string().map(|_| ())?,
                b'F' => self.headers()?,
                b'T' => self.take(8).map(|_| ())?,
                _ => self.take(1).map(|_| ())?,
            }
        }
        message_id
    }

    fn headers(&mut self) -> Option<()> {
        let size = self.long()?;
        let entries = self.take(size)?;
        if table(entries, 0).is_none() {
            blot(entries);
        }
        Some(())
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        let kind = self.take(1)?.first_mut()?;
        if matches!(kind, b'F' | b'A') && depth >= MAX_DEPTH {
            // All three begin with their length.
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
                return table(self.take(size)?, depth + 1);
            }
            b'A' => {
                let size = self.long()?;
                let mut values = Fields {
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

fn table(rest: &mut [u8], depth: usize) -> Option<()> {
    let mut entries = Fields { rest };
    while !entries.rest.is_empty() {
        entries.short_string()?;
        entries.value(depth)?;
    }
    Some(())
}

/// Makes entries that can't be read into as many bytes of entries whose names are no text.
fn blot(mut entries: &mut [u8]) {
    while entries.len() >= 2 {
        // What is left has room for another one.
        let size = u8::try_from(entries.len() - 2).unwrap_or(u8::MAX / 2);
        let (entry, rest) = entries.split_at_mut(usize::from(size) + 2);
        entry.fill(NO_TEXT as u8);
        (entry[0], entry[usize::from(size) + 1]) = (size, b'V');
        entries = rest;
    }
}

fn make_text(mut bytes: &mut [u8]) {
    while let Err(error) = std::str::from_utf8(bytes) {
        let (_, bad) = bytes.split_at_mut(error.valid_up_to());
        let size = error.error_len().unwrap_or(bad.len());
        let (odd, rest) = bad.split_at_mut(size);
        odd.fill(NO_TEXT as u8);
        bytes = rest;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;

    fn pulse() -> Pulse {
        Pulse::new(std::time::Duration::from_secs(10))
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

    /// Content type, a table with a nested one, and a message id.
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

    async fn sieved(input: &[u8], max_frame: u32) -> Vec<u8> {
        let mut out = Vec::new();
        let mut stream = Sieved::new(input, max_frame, Returns::default(), pulse());
        stream.read_to_end(&mut out).await.unwrap();
        out
    }

    /// A routing key, header name or identifier that is no text must not end the connection. [amqp 17]
    #[tokio::test]
    async fn amqp_17_octets_that_are_no_text_are_replaced_in_their_place() {
        let odd = deliver(b"a.\xff\xfe.b");
        let mended = deliver(b"a.\x1a\x1a.b");
        assert_eq!(sieved(&odd, 4096).await, mended);
        let odd = header(b"\xc3", b"\xe2\x82");
        let mended = header(b"\x1a", b"\x1a\x1a");
        assert_eq!(
            sieved(&odd, 4096).await,
            mended,
            "header values are unchanged"
        );
        // Too large for a frame of this connection: the library says so.
        let huge = deliver(&[0xff; 250]);
        assert_eq!(sieved(&huge, 100).await, huge);
    }

    #[tokio::test]
    async fn amqp_20_03_a_returned_message_is_noted_before_its_confirmation() {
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
        let returns = Returns::default();
        let mut stream = Sieved::new(&*wire, 4096, returns.clone(), pulse());
        stream.read_u8().await.unwrap();
        assert!(returns.take(1, "us.new", "id-1"));
        assert!(!returns.take(1, "us.new", "id-2"), "a delivery");
    }

    #[tokio::test]
    async fn a_frame_that_ends_too_early_passes_as_it_is() {
        let whole = deliver(b"\xff");
        let cut = &whole[..whole.len() - 3];
        assert_eq!(sieved(cut, 4096).await, cut);
    }

    proptest! {
        /// However reads split, and whatever a broker sends: every byte comes through, and text stays what it is.
        #[test]
        fn amqp_17_nothing_is_lost_or_added(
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
                let mut builder = Vec::new();
                let trickle = Trickle { rest: &clean, chunk };
                let mut stream = Sieved::new(trickle, 4096, Returns::default(), pulse());
                stream.read_to_end(&mut builder).await.unwrap();
                (builder, sieved(&noisy, 4096).await.len())
            });
            prop_assert_eq!(out, clean);
            prop_assert_eq!(length, noisy.len());
        }
    }

    struct Trickle<'a> {
        rest: &'a [u8],
        chunk: usize,
    }

    impl AsyncRead for Trickle<'_> {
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
