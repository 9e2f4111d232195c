//! The connection driver: one task that performs the handshake and then runs the read, write and
//! heartbeat loops concurrently.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::dead_peer;
use super::gate::{self, GatedConnection};
use super::handshake::{self, HandshakeFailure, HandshakeSuccess};
use super::heartbeat::HeartbeatMonitor;
use super::stream::{Stream, Transport};
use super::write::Writer;
use super::{
    CLOSE_GRACE, EndpointPhase, SharedSocket, YieldCounter, is_lingering, linger_expired,
    linger_started, standby, wait_for_stop,
};
use crate::core::pipe::{CloseAction, Control};
use crate::core::{AttachError, DirectWriter, NewPeer, OutboundStatus, PeerKey, PipeSignals};
use crate::message::PeerInfo;
use crate::monitor::EventKind;
use crate::zmtp::curve::CurveDecryptor;
use crate::zmtp::frame::reserve_for_read;
use crate::zmtp::{
    Command, Frames, Incoming, MessageLimits, SocketType, TrafficDecoder, Violation,
};

/// Initial and minimum read size, small enough for the allocator's fast path. The size grows up to
/// `read_bytes`.
const FIRST_READ_BYTES: usize = 1000;
/// Maximum number of messages decoded before the socket's lock is taken.
const DECODE_BATCH: usize = 512;
/// The reader yields after this many bytes, so that the application receives large messages while
/// they are in the cache, and the allocator reuses their memory instead of mapping more.
const READ_BYTES_PER_YIELD: usize = 256 * 1024;

/// The unsent bytes at which a write waits, if the socket limits them.
const MAX_UNSENT: u32 = 16 << 10;

/// A connection before its handshake.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) shared: Arc<SharedSocket>,
    pub(crate) stream: Arc<Stream>,
    pub(crate) endpoint: String,
    pub(crate) pipe: Option<u64>,
    pub(crate) phase: watch::Receiver<EndpointPhase>,
    pub(crate) gated: Option<Box<dyn GatedConnection>>,
}

/// The way a connection ended, which determines whether to reconnect.
#[derive(Debug)]
pub(crate) enum ConnectionOutcome {
    /// The handshake failed. `fatal` holds the reason if retrying is pointless.
    HandshakeFailed { fatal: Option<String> },
    /// An established connection closed after `duration`.
    Disconnected {
        duration: Duration,
        received_any: bool,
        fatal: Option<String>,
    },
    /// The local endpoint was closed.
    Stopped,
}

/// The reason why a connection's loops stopped.
enum StopReason {
    Eof,
    Io,
    /// A heartbeat has expired, or the peer acknowledges nothing.
    Unresponsive(&'static str),
    Violation(Violation),
    Drained,
    Close(CloseAction),
    Stale,
    Evicted,
    LingerExpired,
}

impl Connection {
    /// Drives the connection until it closes. `on_handshake_done` is called when the handshake
    /// succeeds or fails.
    pub(crate) async fn run(self, on_handshake_done: impl FnOnce()) -> ConnectionOutcome {
        let shared = &self.shared;
        let remote = self.stream.remote_address();
        let accepted = self.pipe.is_none();
        let gated = self.gated.as_deref();
        let result = tokio::select! {
            biased;
            () = wait_for_stop(shared, self.pipe, self.phase.clone()) => {
                return ConnectionOutcome::Stopped;
            }
            _ = gate::ended(gated) => Err(HandshakeFailure { fatal: None }),
            result = handshake::run(shared, &self.stream, &self.endpoint, gated, accepted) => {
                result
            }
        };
        on_handshake_done();
        match result {
            Ok(success) => self.run_established(success, remote).await,
            Err(HandshakeFailure { fatal }) => {
                self.emit(EventKind::DISCONNECTED, "handshake failed");
                ConnectionOutcome::HandshakeFailed { fatal }
            }
        }
    }

    fn emit(&self, kind: EventKind, detail: &str) {
        self.shared.emit(kind, &self.endpoint, 0, detail);
    }

    fn emit_peer(&self, kind: EventKind, value: u32, detail: &str, peer: &Arc<PeerInfo>) {
        let peer = Some(Arc::clone(peer));
        self.shared
            .emit_peer(kind, &self.endpoint, value, detail, peer);
    }

    async fn run_established(
        &self,
        handshake: HandshakeSuccess,
        remote: Option<SocketAddr>,
    ) -> ConnectionOutcome {
        let HandshakeSuccess {
            established,
            user_id,
            metadata,
            rest,
        } = handshake;
        let gated = self.gated.as_deref();
        let mut properties = established.metadata.clone();
        for (name, value) in metadata.iter() {
            // Properties from the ZAP handler that exceed the limit are omitted.
            let pushed = properties.push(name, value.clone());
            drop(pushed);
        }
        let info = PeerInfo {
            connection: 0,
            socket_type: established.socket_type,
            routing_id: established.identity.clone(),
            user_id,
            curve_key: established.curve_key.map(|key| key.0),
            remote_address: remote,
            metadata: properties,
            endpoint: self.endpoint.clone(),
            is_zmtp_3_1: established.is_zmtp_3_1,
            login: gated.and_then(|gated| gated.established(&established.identity)),
        };
        let announced_id = info.routing_id.clone();
        let new = NewPeer {
            pipe: self.pipe,
            info,
            random_id: rand::random(),
        };
        // Direct writes suit REQ and REP, which have one message in flight at a time. CURVE is
        // excluded because the driver owns the nonce counter.
        let is_lock_step = matches!(self.shared.kind, SocketType::Req | SocketType::Rep);
        let direct_writes = is_lock_step && established.encryptor.is_none();
        let in_flight = AtomicU64::new(0);
        let mut writer = Writer::new(
            &self.stream,
            established.encryptor,
            self.shared.options.write_bytes,
            &in_flight,
            &self.shared.is_uploading,
        );
        let attached = self.shared.core.lock().attach(new);
        let (key, info) = match attached {
            Ok(attached) => attached,
            Err(error) => return self.reject(error, &announced_id, &mut writer).await,
        };
        self.emit_peer(EventKind::HANDSHAKE_SUCCEEDED, 0, "", &info);
        let Some(signals) = self.shared.core.lock().signals(key) else {
            return ConnectionOutcome::Stopped;
        };
        if let Some(account) = gated.and_then(GatedConnection::send_account) {
            self.shared.core.lock().set_send_account(key, account);
        }
        if direct_writes {
            let direct_writer: Arc<dyn DirectWriter> = Arc::<Stream>::clone(&self.stream);
            self.shared
                .core
                .lock()
                .enable_direct_writes(key, &direct_writer);
        }
        let start = Instant::now();
        let heartbeat = HeartbeatMonitor::new();
        let reader = Reader {
            shared: &self.shared,
            stream: &self.stream,
            key,
            signals: &signals,
            gated,
            max_message_bytes: gated
                .and_then(GatedConnection::max_message_bytes)
                .unwrap_or(self.shared.options.max_message_bytes),
            heartbeat: &heartbeat,
            received_any: AtomicBool::new(false),
            pinged: Notify::new(),
            yield_counter: YieldCounter::default(),
        };
        let ping = |command| {
            self.shared
                .core
                .lock()
                .push_control(key, Control::Command(command))
        };
        let shared = &self.shared;
        let phase = &self.phase;
        let mut reading = Box::pin(reader.run(established.decryptor, rest));
        let evicted = async {
            if let Some(reason) = gate::ended(gated).await {
                // The write loop then ends. This fails only if it is already about to.
                let _: Result<bool, _> = shared.core.lock().refuse(key, reason, Duration::ZERO);
                pending::<()>().await;
            }
        };
        let stop_reason = tokio::select! {
            biased;
            () = evicted => StopReason::Evicted,
            never = self.limit_unsent() => match never {},
            () = linger_expired(phase.clone()) => StopReason::LingerExpired,
            reason = write_loop(shared, key, &signals, &mut writer, phase.clone()) => reason,
            reason = &mut reading => reason,
            cause = heartbeat.run(&shared.options, info.is_zmtp_3_1, ping) => {
                StopReason::Unresponsive(cause)
            }
            () = self.peer_died() => StopReason::Unresponsive("the peer stopped responding"),
        };
        let is_displaced = matches!(stop_reason, StopReason::Close(CloseAction::Close));
        // Otherwise this frees the read buffer.
        let reading = is_displaced.then_some(reading);
        let received_any = reader.received_any.load(Ordering::Relaxed);
        let duration = start.elapsed();
        let outcome = self.finish(stop_reason, key, &info, &mut writer).await;
        self.shared
            .core
            .lock()
            .detach(key, in_flight.load(Ordering::Relaxed));
        let (detail, fatal) = match &outcome {
            CloseReason::Stopped => (String::new(), None),
            CloseReason::Closed(detail) => (detail.clone(), None),
            CloseReason::Fatal(detail) => (format!("peer error: {detail}"), Some(detail.clone())),
        };
        self.emit_peer(EventKind::DISCONNECTED, 0, &detail, &info);
        if let Some(reading) = reading {
            let pinged = &reader.pinged;
            standby::hold(shared, &info, &mut writer, reading, pinged, phase.clone()).await;
        }
        match outcome {
            CloseReason::Stopped => ConnectionOutcome::Stopped,
            _ => ConnectionOutcome::Disconnected {
                duration,
                received_any,
                fatal,
            },
        }
    }

    /// Limits the kernel's unsent bytes while the socket is open, if its options ask for that.
    async fn limit_unsent(&self) -> Infallible {
        if self.shared.options.limits_unsent {
            self.stream.set_max_unsent(MAX_UNSENT);
            linger_started(&mut self.phase.clone()).await;
            // The kernel keeps sending what it has taken, even after the process has exited.
            self.stream.set_max_unsent(0);
        }
        pending().await
    }

    /// Resolves if the socket has opened this connection, and its peer acknowledges nothing.
    async fn peer_died(&self) {
        if self.pipe.is_some()
            && let Some(limit) = self.shared.options.dead_peer_timeout
            && let Transport::Tcp(stream) = &self.stream.transport
        {
            return dead_peer::detected(stream, limit).await;
        }
        pending().await
    }

    async fn finish(
        &self,
        stop_reason: StopReason,
        key: PeerKey,
        info: &Arc<PeerInfo>,
        writer: &mut Writer<'_>,
    ) -> CloseReason {
        let event = |kind, value, detail: &str| self.emit_peer(kind, value, detail, info);
        match stop_reason {
            StopReason::Eof => CloseReason::Closed("closed by the peer".to_owned()),
            StopReason::Io => CloseReason::Closed("connection lost".to_owned()),
            StopReason::Unresponsive(reason) => {
                // Only this side reconnects.
                if self.pipe.is_some() {
                    self.stream.reset_on_close();
                }
                CloseReason::Closed(reason.to_owned())
            }
            StopReason::Evicted => CloseReason::Closed("refused: evicted".to_owned()),
            StopReason::Stale => CloseReason::Closed(String::new()),
            StopReason::LingerExpired => CloseReason::Stopped,
            StopReason::Violation(Violation::PeerError { reason }) => {
                event(EventKind::PEER_ERROR, 0, &reason);
                CloseReason::Fatal(reason)
            }
            StopReason::Violation(violation) => {
                let detail = violation.to_string();
                event(EventKind::PEER_VIOLATION, violation.code().value(), &detail);
                CloseReason::Closed(detail)
            }
            StopReason::Drained => {
                self.close_gracefully().await;
                CloseReason::Stopped
            }
            StopReason::Close(CloseAction::Close) => {
                CloseReason::Closed("routing id taken over by a new connection".to_owned())
            }
            StopReason::Close(CloseAction::Refuse { reason, delay }) => {
                event(EventKind::PEER_REFUSED, 0, &reason);
                // Detach now, so that only the stream remains during the delay.
                self.shared.core.lock().detach(key, 0);
                self.send_error_and_close(&reason, delay, info.is_zmtp_3_1, writer)
                    .await;
                CloseReason::Closed(format!("refused: {reason}"))
            }
        }
    }

    /// Sends ERROR, holds the connection open for `delay`, and closes it.
    async fn send_error_and_close(
        &self,
        reason: &str,
        delay: Duration,
        is_zmtp_3_1: bool,
        writer: &mut Writer<'_>,
    ) {
        if is_zmtp_3_1 {
            let error = Command::Error(reason.to_owned());
            if !matches!(
                timeout(CLOSE_GRACE, writer.write_command(&error)).await,
                Ok(Ok(()))
            ) {
                return;
            }
        }
        if !delay.is_zero() && self.shared.core.lock().refusals.enter_tarpit() {
            let mut phase = self.phase.clone();
            tokio::select! {
                () = sleep(delay) => {}
                () = self.stream.discard_input() => {}
                () = linger_started(&mut phase) => {}
            }
            self.shared.core.lock().refusals.leave_tarpit();
        }
        self.close_gracefully().await;
    }

    /// Sends FIN and waits briefly for the peer to close. Closing with unread input would send a
    /// TCP reset and discard data that the peer has not read yet.
    async fn close_gracefully(&self) {
        self.stream.shutdown_write();
        drop(timeout(CLOSE_GRACE, self.stream.discard_input()).await);
    }

    /// Rejects a peer that completed its handshake but could not be attached.
    async fn reject(
        &self,
        error: AttachError,
        routing_id: &[u8],
        writer: &mut Writer<'_>,
    ) -> ConnectionOutcome {
        match error {
            AttachError::DuplicateRoutingId { send_error } => {
                let remote = self.stream.remote_address();
                handshake::report_duplicate_id(&self.shared, &self.endpoint, routing_id, remote);
                if send_error {
                    let error = Command::Error("routing id in use".to_owned());
                    drop(timeout(CLOSE_GRACE, writer.write_command(&error)).await);
                }
            }
            AttachError::SecondPair => {
                self.emit(EventKind::ACCEPT_FAILED, "PAIR socket already has a peer")
            }
            AttachError::TooManyPeers => self.emit(EventKind::ACCEPT_FAILED, "too many peers"),
            AttachError::PipeClosed => return ConnectionOutcome::Stopped,
        }
        self.emit(EventKind::DISCONNECTED, "rejected after the handshake");
        ConnectionOutcome::HandshakeFailed { fatal: None }
    }
}

/// The result of closing an established connection, with the detail for its monitor event.
enum CloseReason {
    Stopped,
    Closed(String),
    Fatal(String),
}

async fn write_loop(
    shared: &SharedSocket,
    key: PeerKey,
    signals: &PipeSignals,
    writer: &mut Writer<'_>,
    mut phase: watch::Receiver<EndpointPhase>,
) -> StopReason {
    let mut control = Vec::new();
    let mut batch = VecDeque::new();
    let yield_counter = YieldCounter::default();
    loop {
        let status = shared
            .core
            .lock()
            .take_outbound(key, &mut control, &mut batch, usize::MAX);
        match status {
            OutboundStatus::Ready => {
                let written = tokio::select! {
                    written = writer.write(&mut control, &mut batch) => written,
                    () = close_timeout(signals) => Err(io::ErrorKind::TimedOut.into()),
                };
                if written.is_err() {
                    return StopReason::Io;
                }
                yield_counter.tick().await;
            }
            OutboundStatus::Idle if is_lingering(&phase) => return StopReason::Drained,
            OutboundStatus::Idle => {
                writer.release_buffer();
                tokio::select! {
                    () = signals.writer.notified() => {}
                    () = linger_started(&mut phase) => {}
                }
            }
            OutboundStatus::DirectWrite => signals.writer.notified().await,
            OutboundStatus::Close(action) => return StopReason::Close(action),
            OutboundStatus::Stale => return StopReason::Stale,
        }
    }
}

/// Resolves `CLOSE_GRACE` after the connection is marked for closing, to abort a blocked write.
async fn close_timeout(signals: &PipeSignals) {
    signals.closing.notified().await;
    sleep(CLOSE_GRACE).await;
}

/// The size from which one frame can keep a slow line busy for seconds.
const LARGE_FRAME_BYTES: usize = 16 << 10;
/// A connection with less input than this is not charged for it.
const FREE_INPUT_BYTES: usize = 4 << 10;
/// How often a connection updates that charge while it does not read.
const CHARGE_INTERVAL: Duration = Duration::from_millis(100);

struct Reader<'a> {
    shared: &'a SharedSocket,
    stream: &'a Stream,
    key: PeerKey,
    signals: &'a PipeSignals,
    gated: Option<&'a dyn GatedConnection>,
    max_message_bytes: u64,
    heartbeat: &'a HeartbeatMonitor,
    received_any: AtomicBool,
    /// Notified of each PING, which the core does not answer for a detached connection.
    pinged: Notify,
    yield_counter: YieldCounter,
}

impl Reader<'_> {
    async fn run(&self, decryptor: Option<CurveDecryptor>, mut buffer: BytesMut) -> StopReason {
        let limits = MessageLimits {
            max_message_bytes: self.max_message_bytes,
            max_frames: self.shared.options.max_frames,
        };
        let mut decoder = TrafficDecoder::new(limits, decryptor);
        if self.shared.core.lock().truncate_oversized {
            decoder = decoder.truncating();
        }
        let mut batch = VecDeque::new();
        let max_size = self.shared.options.read_bytes;
        let mut size = FIRST_READ_BYTES.min(max_size);
        let mut since_yield = 0;
        loop {
            if let Err(violation) = self.decode(&mut decoder, &mut buffer, &mut batch).await {
                return StopReason::Violation(violation);
            }
            if buffer.len() >= LARGE_FRAME_BYTES {
                self.shared.is_downloading.store(true, Ordering::Relaxed);
            }
            if since_yield >= READ_BYTES_PER_YIELD {
                since_yield = 0;
                tokio::task::yield_now().await;
            }
            if let Some(gated) = self.gated {
                self.charge_input(gated, buffer.len() + decoder.partial_bytes())
                    .await;
            }
            match self.read_into(&mut buffer, &mut size, max_size).await {
                Ok(0) => return StopReason::Eof,
                Ok(count) => {
                    since_yield += count;
                    self.heartbeat.record_activity();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return StopReason::Io,
            }
        }
    }

    /// Keeps the gate informed of the `incomplete` and the queued bytes, until they are few or the
    /// connection can read more.
    async fn charge_input(&self, gated: &dyn GatedConnection, incomplete: usize) {
        loop {
            let queued = self.shared.core.lock().inbound_bytes(self.key);
            if incomplete + queued < FREE_INPUT_BYTES {
                gated.charge_input(0, 0);
                return;
            }
            if gated.charge_input(incomplete, queued) {
                let readable = poll_fn(|context| self.stream.poll_readable(context));
                if timeout(CHARGE_INTERVAL, readable).await.is_ok() {
                    return;
                }
            } else {
                self.heartbeat.set_paused(true);
                sleep(CHARGE_INTERVAL).await;
                self.heartbeat.set_paused(false);
            }
        }
    }

    async fn read_into(
        &self,
        buffer: &mut BytesMut,
        size: &mut usize,
        max_size: usize,
    ) -> io::Result<usize> {
        poll_fn(|context| {
            let ready = self.stream.poll_readable(context);
            if ready.is_pending() && buffer.is_empty() {
                // An idle connection holds no buffer.
                *buffer = BytesMut::new();
            }
            ready
        })
        .await?;
        if buffer.is_empty() && self.gated.is_some_and(GatedConnection::is_short_of_memory) {
            *size = FIRST_READ_BYTES.min(max_size);
        }
        reserve_for_read(buffer, *size);
        let count = self.stream.try_read_all(buffer)?;
        if count >= *size {
            *size = (*size * 2).min(max_size);
        } else if count < *size / 8 {
            *size = (*size / 2).max(FIRST_READ_BYTES.min(max_size));
        }
        Ok(count)
    }

    /// Decodes and delivers all complete messages and commands in `buffer`.
    async fn decode(
        &self,
        decoder: &mut TrafficDecoder,
        buffer: &mut BytesMut,
        batch: &mut VecDeque<Frames>,
    ) -> Result<(), Violation> {
        loop {
            decoder.decode_short(buffer, batch, DECODE_BATCH - 1);
            let unknown = decoder.unknown_commands();
            let incoming = decoder.decode(buffer);
            if decoder.unknown_commands() != unknown {
                let added = u64::from(decoder.unknown_commands() - unknown);
                self.shared.core.lock().counters.unknown_commands += added;
            }
            match incoming {
                Ok(Some(Incoming::Message(frames))) => {
                    batch.push_back(frames);
                    if batch.len() >= DECODE_BATCH {
                        self.deliver(batch).await?;
                    }
                }
                Ok(Some(Incoming::Command(command))) => {
                    self.deliver(batch).await?;
                    self.handle_command(command).await?;
                }
                Ok(None) => return self.deliver(batch).await,
                Err(violation) => {
                    self.deliver(batch).await?;
                    return Err(violation);
                }
            }
        }
    }

    async fn deliver(&self, batch: &mut VecDeque<Frames>) -> Result<(), Violation> {
        if batch.is_empty() {
            return Ok(());
        }
        self.received_any.store(true, Ordering::Relaxed);
        while !self.shared.core.lock().deliver(self.key, batch)? {
            self.wait_for_capacity().await;
        }
        self.yield_counter.tick().await;
        Ok(())
    }

    async fn handle_command(&self, command: Command) -> Result<(), Violation> {
        if let Command::Ping {
            ttl_deciseconds, ..
        } = &command
        {
            self.heartbeat.set_peer_ttl(*ttl_deciseconds);
            self.pinged.notify_one();
        }
        while !self
            .shared
            .core
            .lock()
            .handle_command(self.key, command.clone())?
        {
            self.wait_for_capacity().await;
        }
        // Subscription events count toward the receive high-water mark, like messages.
        while self.shared.core.lock().is_full(self.key) {
            self.wait_for_capacity().await;
        }
        Ok(())
    }

    async fn wait_for_capacity(&self) {
        self.heartbeat.set_paused(true);
        self.signals.reader.notified().await;
        self.heartbeat.set_paused(false);
    }
}
