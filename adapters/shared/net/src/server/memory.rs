//! Charges the buffers of a TLS connection to its login.
//!
//! rustls hands out nothing of a record until it is complete, so a listener cannot see what an
//! unfinished one holds. [`RecordMeter`] sits below rustls and reads the records' headers. A record
//! that does not fit into rustls's first buffer stays in the socket until one of these is true:
//!
//! - The login has room for it, as for a session's first bytes.
//! - The listener [has given a turn](super::TlsClient::set_has_turn) to the client's message.
//! - The client has its login's [`RecordTurn`].

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use weida_engine::access::account::{Account, Charge, Claim, Priority, RecordTurn, Resource};

/// The buffer that rustls keeps for every connection.
const IDLE_BYTES: usize = 4 << 10;
/// The length of a record's header (RFC 8446 §5.1).
const HEADER_BYTES: usize = 5;
/// The most input up to the end of a ClientHello: 16 KiB, and the headers of some records.
const MAX_HELLO_BYTES: usize = (16 << 10) + 64 * HEADER_BYTES;
/// How often a waiting record asks for memory.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a record may keep its login's turn. That is enough for 1 kB/s.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

/// The error for a ClientHello that is too long.
#[derive(Debug, thiserror::Error)]
#[error("the ClientHello is longer than 16 KiB")]
pub(crate) struct HelloTooLong;

/// What a connection holds in rustls. Its stream and its [`TlsClient`](super::TlsClient) share it.
#[derive(Debug, Default)]
pub(super) struct TlsMemory {
    /// `None` before the login, and after the stream was dropped.
    charge: Option<Charge>,
    /// The bytes of records for which the input buffer has grown.
    input: usize,
    output: usize,
    /// Whether the ClientHello is complete.
    pub(super) has_hello: bool,
    pub(super) has_turn: bool,
    pub(super) is_waiting: bool,
    is_closed: bool,
}

impl TlsMemory {
    pub(super) fn charge_to(&mut self, account: &Arc<Account>) {
        if !self.is_closed {
            self.charge = Some(account.charge(Resource::Memory, self.bytes()));
        }
    }

    /// Returns whether the login has room for more than the least output.
    pub(super) fn has_room(&self) -> bool {
        let account = self.charge.as_ref().map(Charge::account);
        account.is_some_and(|account| account.memory_room(Priority::Normal) > 0)
    }

    pub(super) fn set_output(&mut self, bytes: usize) {
        self.output = bytes;
        self.update_charge();
    }

    fn set_input(&mut self, bytes: usize) {
        self.input = bytes;
        self.update_charge();
    }

    const fn bytes(&self) -> usize {
        IDLE_BYTES + with_plaintext(self.input) + self.output
    }

    fn update_charge(&mut self) {
        let bytes = self.bytes();
        if let Some(charge) = &mut self.charge {
            charge.set(bytes);
        }
    }
}

/// Returns the memory for `bytes` of records. rustls copies their plaintext, and keeps its buffer.
const fn with_plaintext(bytes: usize) -> usize {
    2 * bytes
}

/// The position in a stream of records.
#[derive(Debug, Default)]
struct Records {
    header: [u8; HEADER_BYTES],
    /// The received bytes of the unfinished record, with its header.
    received: usize,
    /// The bytes of finished records without plaintext. They may be parts of a handshake message,
    /// which rustls joins.
    undelivered: usize,
}

impl Records {
    /// Returns the length of the unfinished record, or of its header while that is incomplete.
    const fn length(&self) -> usize {
        if self.received < HEADER_BYTES {
            return HEADER_BYTES;
        }
        HEADER_BYTES + u16::from_be_bytes([self.header[3], self.header[4]]) as usize
    }

    fn advance(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(self.length() - self.received));
            if self.received < HEADER_BYTES {
                self.header[self.received..][..part.len()].copy_from_slice(part);
            }
            self.received += part.len();
            if self.received == self.length() {
                self.undelivered += self.received;
                self.received = 0;
            }
            bytes = rest;
        }
    }
}

/// The transport below rustls.
#[derive(Debug)]
pub(super) struct RecordMeter<S> {
    pub(super) stream: S,
    pub(super) memory: Arc<Mutex<TlsMemory>>,
    records: Records,
    /// A copy of [`TlsMemory::input`], which saves the lock for most reads.
    admitted: usize,
    /// Whether the record was admitted although the login has no room.
    is_exception: bool,
    turn: Option<RecordTurn>,
    /// Ends the wait for memory, or the turn.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> RecordMeter<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            memory: Arc::default(),
            records: Records::default(),
            admitted: 0,
            is_exception: false,
            turn: None,
            timer: None,
        }
    }

    /// Records that rustls has processed all finished records.
    pub(super) const fn record_delivery(&mut self) {
        self.records.undelivered = 0;
    }

    /// Polls until rustls may read. rustls reads only when it has handed out all plaintext.
    fn poll_admit(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let held = self.records.undelivered + self.records.received;
        if held >= MAX_HELLO_BYTES && !self.memory.lock().has_hello {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidData,
                HelloTooLong,
            )));
        }
        if held == 0 && self.admitted > 0 {
            // rustls has just shrunk its empty buffer.
            self.admitted = 0;
            self.is_exception = false;
            self.turn = None;
            self.timer = None;
            self.memory.lock().set_input(0);
        }
        let needed = self.records.undelivered + self.records.length();
        while needed > self.admitted.max(IDLE_BYTES) && !self.try_admit(needed) {
            let timer = || Box::pin(sleep(RETRY_INTERVAL));
            ready!(self.timer.get_or_insert_with(timer).as_mut().poll(cx));
            self.timer = None;
        }
        Poll::Ready(Ok(()))
    }

    fn try_admit(&mut self, bytes: usize) -> bool {
        let mut memory = self.memory.lock();
        // Before the login, the budget for handshakes applies instead.
        if let Some(account) = memory.charge.as_ref().map(Charge::account)
            && self.turn.is_none()
        {
            let more = with_plaintext(bytes - self.admitted);
            self.is_exception = !account.admit_memory(Claim::Upload, more, Priority::Essential);
            if self.is_exception && !memory.has_turn {
                self.turn = account.take_record_turn();
                if self.turn.is_none() {
                    memory.is_waiting = true;
                    return false;
                }
            }
            self.timer = None;
        }
        memory.is_waiting = false;
        memory.set_input(bytes);
        self.admitted = bytes;
        true
    }

    /// Fails if the client has kept its login's turn for too long.
    fn check_turn(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.turn.is_none() {
            return Ok(());
        }
        let timer = || Box::pin(sleep(TURN_TIMEOUT));
        let timer = self.timer.get_or_insert_with(timer);
        if timer.as_mut().poll(cx).is_pending() {
            return Ok(());
        }
        let reason = "an unfinished TLS record has stalled and memory is scarce";
        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
    }
}

impl<S> Drop for RecordMeter<S> {
    fn drop(&mut self) {
        let mut memory = self.memory.lock();
        memory.is_closed = true;
        memory.charge = None;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RecordMeter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_admit(cx))?;
        this.check_turn(cx)?;
        let mut length = buf.remaining();
        // One byte of the next record would keep the large buffer alive.
        if this.is_exception {
            length = length.min(this.records.length() - this.records.received);
        }
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(length));
        ready!(Pin::new(&mut this.stream).poll_read(cx, &mut part))?;
        this.records.advance(part.filled());
        let received = part.filled().len();
        buf.advance(received);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RecordMeter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
