//! Opens a one-way transfer and assigns its sequence number if ordering was negotiated.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::task::Poll;

use bytes::Bytes;
use parking_lot::Mutex;
use weida_core::Error;

use super::Connection;
use super::chunks::whole_transfer;
use super::counters::SequenceCounters;
use super::head::EncodedHead;
use crate::exec::poll_once;
use crate::link::{Link, SendError, SendHalf};

/// Maximum number of bytes that a sequence number adds to a header.
const MAX_SEQUENCE_NUMBER_BYTES: usize = 10;

/// Error from starting a transfer.
#[derive(Debug)]
pub(crate) enum StartError {
    /// The connection was lost before anything was sent.
    ConnectionLost,
    Failed(Error),
}

impl StartError {
    /// Converts to the error for a caller that cannot try another connection.
    pub(crate) fn into_error(self, connection: &Connection) -> Error {
        match self {
            Self::ConnectionLost => connection.loss_error(),
            Self::Failed(error) => error,
        }
    }
}

/// Opens a one-way stream to `path` and writes `head`. If `body` is given, also writes it and the
/// FIN, in as few writes as possible.
///
/// With an ordering guarantee, the head gets the path's next sequence number. The number is
/// allocated after the stream is opened, and is released if the head is not fully written.
///
/// # Cancel safety
///
/// If the future is dropped while waiting for stream credit, nothing is sent. After that, dropping
/// it resets the stream.
pub(crate) async fn start_stream(
    connection: &Connection,
    path: &str,
    head: EncodedHead,
    body: Option<&[u8]>,
) -> Result<SendHalf, StartError> {
    let counters = connection.0.counters.get();
    let number_bytes = counters.map_or(0, |_| MAX_SEQUENCE_NUMBER_BYTES);
    connection
        .check_header(head.header_bytes() + number_bytes)
        .map_err(StartError::Failed)?;
    let mut stream = match connection.open_uni().await {
        Ok(stream) => stream,
        // The connection is still open; the Unix socket peer just has no spare socket to receive
        // on.
        Err(error @ Error::NoParkedConnection) => return Err(StartError::Failed(error)),
        Err(_) => return Err(StartError::ConnectionLost),
    };
    connection.measure(|meter| meter.count_write(body.map_or(0, <[u8]>::len)));
    // quinn shares new credit among blocked writers in no particular order. Later messages, which
    // wait unread at the receiver, could so take all the credit that an earlier one needs.
    let turn = match connection.link() {
        // `lock` may yield even if the mutex is free, and a later stream would then go first.
        Link::Quic(_) => Some(match connection.0.write_turn.try_lock() {
            Ok(turn) => turn,
            Err(_) => connection.0.write_turn.lock().await,
        }),
        Link::Inproc(_) | Link::Unix(_) => None,
    };
    let window = connection.limits().stream_receive_window;
    let turn_bytes = usize::try_from(window).unwrap_or(usize::MAX);
    let written = match counters {
        None => {
            let mut chunks = chunks(head, body);
            write_in_turn(&mut stream, &mut chunks, body.is_some(), turn, turn_bytes).await
        }
        Some(counters) => {
            let mut guard = SequenceNumberGuard::new(counters, path);
            let first = {
                // Write the head before releasing the lock. Otherwise a preempted thread could make
                // the receiver wait for this number.
                let mut counters = counters.lock();
                guard.number = counters.allocate(path);
                let head = match guard.number {
                    Some(number) => head.with_sequence(number).map_err(StartError::Failed)?,
                    None => head,
                };
                guard.head_bytes = head.as_bytes().len();
                guard.chunks = chunks(head, body);
                guard.chunk_bytes = guard.remaining();
                poll_once(write(&mut stream, &mut guard.chunks, body.is_some()))
            };
            match first {
                Poll::Ready(written) => written,
                // The unwritten rest remains in the chunks.
                Poll::Pending => {
                    let written = guard.chunk_bytes - guard.remaining();
                    let turn_bytes = turn_bytes.saturating_sub(written);
                    let chunks = &mut guard.chunks;
                    write_in_turn(&mut stream, chunks, body.is_some(), turn, turn_bytes).await
                }
            }
        }
    };
    match written {
        Ok(()) => Ok(stream),
        Err(error) => Err(StartError::Failed(connection.send_error(error))),
    }
}

/// Holds `turn` for the first `turn_bytes`. The rest depends on the receiver reading this stream,
/// for which other messages must not wait.
async fn write_in_turn(
    stream: &mut SendHalf,
    chunks: &mut [Bytes; 2],
    is_complete: bool,
    turn: Option<tokio::sync::MutexGuard<'_, ()>>,
    turn_bytes: usize,
) -> Result<(), SendError> {
    let [head, body] = &mut *chunks;
    if turn.is_some() && head.len() + body.len() > turn_bytes {
        let head = head.split_to(turn_bytes.min(head.len()));
        let body = body.split_to(turn_bytes - head.len());
        stream.write_chunks(&mut [head, body]).await?;
        drop(turn);
    }
    write(stream, chunks, is_complete).await
}

async fn write(
    stream: &mut SendHalf,
    chunks: &mut [Bytes; 2],
    is_complete: bool,
) -> Result<(), SendError> {
    if is_complete {
        stream.write_last(chunks).await
    } else {
        stream.write_chunks(chunks).await
    }
}

/// Builds the chunks to write. Without a body, the head is not copied.
fn chunks(head: EncodedHead, body: Option<&[u8]>) -> [Bytes; 2] {
    match body {
        None | Some([]) => [head.into_bytes(), Bytes::new()],
        Some(body) => whole_transfer(head.as_bytes(), body),
    }
}

/// Releases a sequence number on drop unless the frame head that carries it was written.
struct SequenceNumberGuard<'a> {
    counters: &'a Mutex<SequenceCounters>,
    path: &'a str,
    number: Option<u64>,
    /// The data that remains to be written.
    chunks: [Bytes; 2],
    chunk_bytes: usize,
    head_bytes: usize,
}

impl<'a> SequenceNumberGuard<'a> {
    fn new(counters: &'a Mutex<SequenceCounters>, path: &'a str) -> Self {
        Self {
            counters,
            path,
            number: None,
            chunks: [Bytes::new(), Bytes::new()],
            chunk_bytes: 0,
            head_bytes: 1,
        }
    }

    fn remaining(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }
}

impl Drop for SequenceNumberGuard<'_> {
    fn drop(&mut self) {
        // The receiver sees the number only if the head is complete.
        if self.chunk_bytes - self.remaining() < self.head_bytes
            && let Some(number) = self.number
        {
            self.counters.lock().release(self.path, number);
        }
    }
}
