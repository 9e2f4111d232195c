//! A connection that its route polls directly.
//!
//! There is no task or channel between the route and the socket. Operations are encoded into one
//! write buffer, and messages are parsed in place. Errors and `PONG`s arrive in order with the
//! messages, so a `PING` confirms exactly the operations before it.

mod handshake;

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_nats::ServerInfo;
use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use weida_net::{Disconnect, DisconnectKind, Progress, Stream};

use super::Broker;
use super::library::RequestError;
use super::notice::ServerNotice;
use super::server_details::ServerDetails;
use crate::client::reason;
use crate::codec::{
    ClientOp, ControlOp, MessageHead, MessageRef, PublishRef, QueueGroup, Subject, Violation,
};
use crate::metrics::BrokerMetrics;
use crate::state::HangDetector;

/// The read buffer starts at `MIN_READ` bytes and doubles up to `MAX_READ` while reads fill it.
const MIN_READ: usize = 2 << 10;
const MAX_READ: usize = 64 << 10;
/// Publishers stop encoding when the write buffer reaches this size.
const MAX_WRITE: usize = 128 << 10;
/// A buffer that a large message has grown beyond this is freed once it is empty.
const MAX_IDLE_BUFFER: usize = 512 << 10;
/// Number of ping intervals without activity after which the connection is closed.
const MAX_SILENT_INTERVALS: u32 = 2;

/// An authenticated connection.
pub(crate) struct Connection {
    stream: Stream,
    server_info: ServerDetails,
    pub(crate) max_payload: usize,
    pub(crate) response_timeout: Duration,
    metrics: Arc<BrokerMetrics>,
    read: Vec<u8>,
    /// The number of bytes of `read` that have been returned as events.
    parsed: usize,
    read_size: usize,
    /// Set when the last read filled the buffer. The next poll yields to other tasks before it
    /// reads again.
    must_yield: bool,
    write: BytesMut,
    written: usize,
    write_blocked: bool,
    pings: u64,
    pongs: u64,
    /// The ping whose `PONG` confirms the last publish.
    confirming_ping: u64,
    keepalive: Interval,
    silent_intervals: u32,
    hang: HangDetector,
    /// The ticks of `hang`. `None` at a single server, because leaving it early gains nothing.
    hang_ticks: Option<Interval>,
    /// The ping that measures the round-trip time, and when it was sent.
    timed_ping: (u64, Instant),
    /// The server's last error, which explains why it closed the connection.
    last_error: Option<Box<str>>,
}

/// An event received from the server.
#[derive(Debug)]
pub(crate) enum Event<'a> {
    Message(MessageRef<'a>),
    /// The response to the [`ping`](Connection::ping) with this number.
    Pong(u64),
    Notice(ServerNotice),
}

impl Drop for Connection {
    fn drop(&mut self) {
        // NATS has no closing handshake, and the last write can be a `PONG`, which has no answer.
        if self.pongs >= self.confirming_ping && self.silent_intervals <= MAX_SILENT_INTERVALS {
            self.progress().finish();
        }
    }
}

impl Connection {
    fn new(stream: Stream, info: ServerInfo, broker: &Broker, metrics: Arc<BrokerMetrics>) -> Self {
        let now = Instant::now();
        let ticks = |period| {
            let mut ticks = interval_at(now + period, period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        };
        let hang_tick = broker.nats.answer_timeout.get() / 2;
        let has_other_servers = broker.pool.urls().len() > 1 || info.connect_urls.len() > 1;
        Self {
            stream,
            max_payload: info.max_payload,
            server_info: ServerDetails::new(info),
            response_timeout: broker.nats.answer_timeout.get(),
            metrics,
            read: Vec::new(),
            parsed: 0,
            read_size: MIN_READ,
            must_yield: false,
            write: BytesMut::new(),
            written: 0,
            write_blocked: false,
            pings: 0,
            pongs: 0,
            confirming_ping: 0,
            keepalive: ticks(broker.nats.ping_interval.get()),
            silent_intervals: 0,
            hang: HangDetector::new(hang_tick),
            hang_ticks: has_other_servers.then(|| ticks(hang_tick)),
            timed_ping: (1, now),
            last_error: None,
        }
    }

    /// Queues a publish, unless it exceeds the server's `max_payload`.
    pub(crate) fn publish(&mut self, publish: PublishRef<'_>) -> Result<(), RequestError> {
        if publish.size() > self.max_payload {
            return Err(RequestError::TooLarge);
        }
        let before = self.write.len();
        publish.encode(&mut self.write);
        self.confirming_ping = self.next_ping();
        self.hang.on_publish(self.write.len() - before);
        Ok(())
    }

    /// Queues a subscription with the ID `sid`.
    pub(crate) fn subscribe(&mut self, subject: &Subject, queue: Option<&QueueGroup>, sid: usize) {
        ClientOp::Subscribe {
            subject,
            queue,
            sid,
        }
        .encode(&mut self.write);
    }

    /// Queues the end of a subscription. Messages in transit are still received.
    pub(crate) fn unsubscribe(&mut self, sid: usize) {
        ClientOp::Unsubscribe { sid }.encode(&mut self.write);
    }

    /// Queues a `PING` and returns its number.
    pub(crate) fn ping(&mut self) -> u64 {
        ClientOp::Ping.encode(&mut self.write);
        self.pings += 1;
        // The first ping belongs to the login, which has `connect_timeout`.
        if self.pings > 1 {
            self.hang.on_ping(self.pings);
        }
        self.pings
    }

    /// Returns the number that the next [`ping`](Self::ping) will have.
    pub(crate) const fn next_ping(&self) -> u64 {
        self.pings + 1
    }

    /// Returns the size of the write buffer, which is 0 once everything has been flushed.
    pub(crate) fn buffered(&self) -> usize {
        self.write.len()
    }

    /// Returns whether the write buffer has space for another publish.
    pub(crate) fn is_writable(&self) -> bool {
        self.write.len() < MAX_WRITE
    }

    pub(crate) fn progress(&self) -> Progress {
        self.stream.progress()
    }

    /// Returns the head of the message that is arriving. Drain [`next_event`](Self::next_event)
    /// first.
    pub(crate) fn incomplete_message(&self) -> Option<MessageHead<'_>> {
        let (head, body) = MessageHead::parse(&self.read[self.parsed..]).ok()??;
        (body.len() < head.total_bytes).then_some(head)
    }

    /// Writes queued operations and reads, until the write buffer has been flushed or data has
    /// arrived. Drain [`next_event`](Self::next_event) before calling it again.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn drive_io(&mut self) -> Result<(), Disconnect> {
        poll_fn(|cx| self.poll_io(cx)).await
    }

    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Disconnect>> {
        while self.keepalive.poll_tick(cx).is_ready() {
            self.silent_intervals += 1;
            if self.silent_intervals > MAX_SILENT_INTERVALS {
                return Poll::Ready(Err(reason::SILENT));
            }
            self.timed_ping = (self.ping(), Instant::now());
        }
        self.check_for_hang(cx)?;
        let flushed = if self.write.is_empty() {
            Poll::Pending
        } else {
            self.poll_flush(cx)
        };
        // Report received data before a write error, because it may contain the reason.
        let result = match self.poll_read(cx) {
            Poll::Ready(read) => read,
            Poll::Pending => ready!(flushed),
        };
        Poll::Ready(result.map_err(|error| match &self.last_error {
            Some(text) => reason::LOST.with_detail(text),
            None => {
                Disconnect::if_tls_error(&error).unwrap_or_else(|| reason::LOST.with_detail(error))
            }
        }))
    }

    fn check_for_hang(&mut self, cx: &mut Context<'_>) -> Result<(), Disconnect> {
        let Some(ticks) = &mut self.hang_ticks else {
            return Ok(());
        };
        let mut needs_ping = self.hang.needs_ping();
        while self.hang.needs_ticks() && ticks.poll_tick(cx).is_ready() {
            needs_ping |= self.hang.on_tick();
        }
        if self.hang.is_hung() {
            return Err(reason::SILENT);
        }
        if needs_ping {
            self.ping();
        }
        Ok(())
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.write.len() {
            let unwritten = &self.write[self.written..];
            let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write(cx, unwritten)? else {
                self.write_blocked = true;
                return Poll::Pending;
            };
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += written;
            // On a slow link, pings wait behind the data that the server is still reading.
            if std::mem::take(&mut self.write_blocked) {
                self.silent_intervals = 0;
                self.hang.on_progress();
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.written = 0;
        self.write.clear();
        if self.write.capacity() > MAX_IDLE_BUFFER {
            self.write = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.read.drain(..std::mem::take(&mut self.parsed));
        if self.read.is_empty() && self.read.capacity() > MAX_IDLE_BUFFER {
            self.read = Vec::new();
        }
        self.read.reserve(self.read_size);
        let read = ready!(pin!(self.stream.read_buf(&mut self.read)).poll(cx))?;
        if read == 0 {
            return Poll::Ready(Err(io::Error::other("closed by the server")));
        }
        if read >= self.read_size {
            self.must_yield = true;
            self.read_size = MAX_READ.min(self.read_size * 2);
        }
        self.silent_intervals = 0;
        self.hang.on_progress();
        Poll::Ready(Ok(()))
    }

    /// Returns the next event in the read buffer, and responds to the server's pings.
    pub(crate) fn next_event(&mut self) -> Result<Option<Event<'_>>, Disconnect> {
        loop {
            let unparsed = &self.read[self.parsed..];
            if MessageRef::is_at_start_of(unparsed) {
                let parsed = MessageRef::parse(unparsed).map_err(protocol_error)?;
                return Ok(parsed.map(|(message, length)| {
                    self.parsed += length;
                    Event::Message(message)
                }));
            }
            let Some((op, length)) = ControlOp::parse(unparsed).map_err(protocol_error)? else {
                return Ok(None);
            };
            self.parsed += length;
            match op {
                ControlOp::Ping => ClientOp::Pong.encode(&mut self.write),
                ControlOp::Pong if self.pongs < self.pings => {
                    self.pongs += 1;
                    self.hang.on_pong(self.pongs);
                    if self.pongs == self.timed_ping.0 {
                        self.metrics.status.set_rtt(self.timed_ping.1.elapsed());
                    }
                    self.last_error = None;
                    return Ok(Some(Event::Pong(self.pongs)));
                }
                ControlOp::Error(text) => {
                    let notice = ServerNotice::from_error(&text);
                    if matches!(notice, ServerNotice::Other(_)) {
                        self.last_error = Some(text);
                    }
                    return Ok(Some(Event::Notice(notice)));
                }
                ControlOp::Info(json) => {
                    let Ok(info) = serde_json::from_slice::<ServerInfo>(json) else {
                        continue;
                    };
                    // A reload of the server can change the limit.
                    if info.max_payload > 0 {
                        self.max_payload = info.max_payload;
                    }
                    if info.lame_duck_mode {
                        return Ok(Some(Event::Notice(ServerNotice::LameDuck)));
                    }
                }
                ControlOp::Pong | ControlOp::Ok => {}
            }
        }
    }
}

fn protocol_error(violation: Violation) -> Disconnect {
    let reason = "the server violated the NATS protocol";
    Disconnect::new(DisconnectKind::ProtocolError, reason).with_detail(violation)
}
