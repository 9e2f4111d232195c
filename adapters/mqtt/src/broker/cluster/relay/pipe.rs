//! Copies bytes between a client and its shard. Bytes pass through the stack, so a connection holds
//! a buffer only while a write is blocked.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tracing::debug;
use weida_bridge::cluster::Channel;

use super::protocol::{PERMITTED, UNPERMITTED};
use crate::broker::io::{ReadBuffer, Stream, WriteBuffer, close};
use crate::codec::complete_packet;

/// The most bytes of one write.
const CHUNK_BYTES: usize = 32 << 10;
/// The number of chunks in one direction before the task yields.
const CHUNKS_PER_POLL: usize = 16;
/// How long the input of a client is still forwarded after a write to it has failed.
const FINAL_INPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client's connection, and the channel to its shard.
#[derive(Debug)]
pub(crate) struct Relay {
    client: Stream,
    shard: Channel,
    input: Pipe,
    input_state: InputState,
    output: Pipe,
}

/// The progress of the direction from the client to the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputState {
    Copying,
    /// The client's input has ended, and the channel is being shut down.
    ShuttingDown,
    Ended,
}

impl Relay {
    /// Creates a relay. `input` has already been read from the client.
    pub(crate) fn new(client: Stream, shard: Channel, input: &[u8]) -> Self {
        Self {
            client,
            shard,
            input: Pipe::new(input),
            input_state: InputState::Copying,
            output: Pipe::new(&[]),
        }
    }

    /// Relays the handshake until the client has logged in, and returns whether it holds a
    /// permission. Returns `None` if the connection ends first.
    pub(crate) async fn log_in(&mut self) -> Option<bool> {
        let mut read = ReadBuffer::new();
        loop {
            if let [status @ (PERMITTED | UNPERMITTED), rest @ ..] = &read.bytes[..] {
                self.output = Pipe::new(rest);
                return Some(*status == PERMITTED);
            }
            if let Some(packet) = complete_packet(&read.bytes) {
                self.client.write_all(packet).await.ok()?;
                self.client.flush().await.ok()?;
                read.bytes.advance(packet.len());
                continue;
            }
            let filled = poll_fn(|cx| {
                self.poll_input(cx);
                read.poll_fill(&mut self.shard, cx)
            });
            filled.await.ok().filter(|count| *count > 0)?;
        }
    }

    /// Copies in both directions until the shard closes the channel, or a write to the client fails
    /// or is blocked for `write_stall`.
    pub(crate) async fn copy(&mut self, write_stall: Duration) {
        let mut stall_timer: Option<Pin<Box<Sleep>>> = None;
        let copied = poll_fn(|cx| {
            self.poll_input(cx);
            let copied = self.output.poll_copy(&mut self.shard, &mut self.client, cx);
            let Some(since) = self.output.blocked_since.filter(|_| copied.is_pending()) else {
                stall_timer = None;
                return copied;
            };
            let deadline = since + write_stall;
            let timer = stall_timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            ready!(timer.as_mut().poll(cx));
            debug!("closing connection: the client does not read");
            Poll::Ready(Ok(()))
        });
        if copied.await.is_err() {
            // The socket may still hold publishes, and a DISCONNECT that discards the will.
            let discard = poll_fn(|cx| {
                self.poll_input(cx);
                let sink = &mut tokio::io::sink();
                self.output.poll_copy(&mut self.shard, sink, cx)
            });
            drop(Box::pin(timeout(FINAL_INPUT_TIMEOUT, discard)).await);
        }
    }

    /// Closes the channel, and then the client's connection so that it gets the final packets.
    pub(crate) async fn close(self) {
        drop(self.shard);
        close(self.client, WriteBuffer::default()).await;
    }

    /// Forwards the client's input, and then its end. The connection ends when the shard closes the
    /// channel, because the shard may still send packets.
    fn poll_input(&mut self, cx: &mut Context<'_>) {
        while self.input_state != InputState::Ended {
            self.input_state = match self.input_state {
                InputState::Copying => {
                    match self.input.poll_copy(&mut self.client, &mut self.shard, cx) {
                        Poll::Ready(_) => InputState::ShuttingDown,
                        Poll::Pending => return,
                    }
                }
                InputState::ShuttingDown | InputState::Ended => {
                    match Pin::new(&mut self.shard).poll_shutdown(cx) {
                        Poll::Ready(_) => InputState::Ended,
                        Poll::Pending => return,
                    }
                }
            };
        }
    }
}

/// One direction of a [`Relay`].
#[derive(Debug)]
struct Pipe {
    /// Bytes that the writer has not accepted yet.
    unwritten: Bytes,
    needs_flush: bool,
    /// Whether the reader has ended or failed.
    has_ended: bool,
    /// When the writer started to block.
    blocked_since: Option<Instant>,
}

impl Pipe {
    fn new(unwritten: &[u8]) -> Self {
        Self {
            unwritten: Bytes::copy_from_slice(unwritten),
            needs_flush: false,
            has_ended: false,
            blocked_since: None,
        }
    }

    /// Copies until the reader has ended and everything is flushed. Only the writer causes errors.
    fn poll_copy(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unwritten.is_empty() {
            let mut unwritten = std::mem::take(&mut self.unwritten);
            unwritten.advance(self.write(writer, &unwritten, cx)?);
            if !unwritten.is_empty() {
                self.unwritten = unwritten;
                return Poll::Pending;
            }
        }
        let mut chunk = [MaybeUninit::uninit(); CHUNK_BYTES];
        let mut chunk = ReadBuf::uninit(&mut chunk);
        for _ in 0..CHUNKS_PER_POLL {
            chunk.clear();
            while !self.has_ended && chunk.remaining() > 0 {
                let before = chunk.remaining();
                let Poll::Ready(read) = Pin::new(&mut *reader).poll_read(cx, &mut chunk) else {
                    break;
                };
                self.has_ended = read.is_err() || chunk.remaining() == before;
            }
            let written = self.write(writer, chunk.filled(), cx)?;
            if written < chunk.filled().len() {
                self.unwritten = Bytes::copy_from_slice(&chunk.filled()[written..]);
                return Poll::Pending;
            }
            if chunk.remaining() > 0 {
                ready!(self.poll_flush(writer, cx))?;
                return match self.has_ended {
                    true => Poll::Ready(Ok(())),
                    false => Poll::Pending,
                };
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes until the writer blocks, and returns the number of bytes written.
    fn write(
        &mut self,
        writer: &mut (impl AsyncWrite + Unpin),
        bytes: &[u8],
        cx: &mut Context<'_>,
    ) -> io::Result<usize> {
        let mut written = 0;
        while written < bytes.len() {
            match Pin::new(&mut *writer).poll_write(cx, &bytes[written..])? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(count) => {
                    written += count;
                    (self.needs_flush, self.blocked_since) = (true, None);
                }
                Poll::Pending => {
                    self.blocked_since.get_or_insert_with(Instant::now);
                    break;
                }
            }
        }
        Ok(written)
    }

    fn poll_flush(
        &mut self,
        writer: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.needs_flush && Pin::new(writer).poll_flush(cx)?.is_pending() {
            self.blocked_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        }
        (self.needs_flush, self.blocked_since) = (false, None);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn bytes_survive_short_writes_and_an_idle_pipe_holds_none() {
        let sent: Vec<u8> = (0..200_000u32).map(|index| (index % 251) as u8).collect();
        let (quiet, _open) = tokio::io::duplex(1);
        let mut reader = AsyncReadExt::chain(&sent[3..], quiet);
        let (mut writer, mut peer) = tokio::io::duplex(1000);
        let (mut pipe, mut received) = (Pipe::new(&sent[..3]), vec![0; sent.len()]);
        tokio::select! {
            copied = poll_fn(|cx| pipe.poll_copy(&mut reader, &mut writer, cx)) => {
                panic!("the reader has not ended: {copied:?}");
            }
            read = peer.read_exact(&mut received) => assert_eq!(read.unwrap(), sent.len()),
        }
        assert_eq!(received, sent);
        assert!(pipe.unwritten.is_empty() && pipe.blocked_since.is_none());
    }
}
