//! One connection from its first octet to its last: handshake, then reading, writing and heartbeats side by side in
//! one task.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::handshake::{self, Passed};
use super::heartbeat::Pulse;
use super::stream::Stream;
use super::write::Writer;
use super::{CLOSE_GRACE, Phase, Shared, Turn, cut, is_lingering, lingers};
use crate::context::lock;
use crate::core::pipe::{Control, Ending};
use crate::core::{AttachError, Bells, NewPeer, Outlet, PeerKey, Take};
use crate::message::PeerInfo;
use crate::monitor::EventKind;
use crate::zmtp::curve::CurveOpen;
use crate::zmtp::{Command, Frames, Incoming, Limits, SocketType, TrafficDecoder, Violation};

/// First read, and what reads of little come back to; `read_bytes` is the largest. An allocator has such a piece at hand.
const FIRST_READ_BYTES: usize = 1000;
/// Messages decoded before the socket's lock is taken.
const BATCH: usize = 512;

/// A connection before its handshake.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) stream: Arc<Stream>,
    pub(crate) endpoint: String,
    pub(crate) pipe: Option<u64>,
    pub(crate) phase: watch::Receiver<Phase>,
}

/// How a connection ended, for whoever may dial again.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// Before the peer was visible.
    HandshakeFailed { fatal: Option<String> },
    /// After this time in traffic, with or without having received something.
    Disconnected {
        after: Duration,
        heard: bool,
        fatal: Option<String>,
    },
    /// By our own wish.
    Stopped,
}

enum End {
    Eof,
    Io,
    Silent(&'static str),
    Violation(Violation),
    Drained,
    Ending(Ending),
    Stale,
    Cut,
}

impl Connection {
    /// Drives the connection; `handshaken` is called once the handshake is over, either way.
    pub(crate) async fn run(self, handshaken: impl FnOnce()) -> Outcome {
        let remote = self.stream.remote_address();
        let passed = tokio::select! {
            biased;
            () = idle_or_cut(&self.shared, self.pipe, self.phase.clone()) => return Outcome::Stopped,
            passed = handshake::run(&self.shared, &self.stream, &self.endpoint, remote, self.pipe.is_none()) => passed,
        };
        handshaken();
        let passed = match passed {
            Ok(passed) => passed,
            Err(failed) => {
                self.shared.emit(
                    EventKind::Disconnected,
                    &self.endpoint,
                    0,
                    "handshake failed",
                );
                return Outcome::HandshakeFailed {
                    fatal: failed.fatal,
                };
            }
        };
        self.traffic(passed, remote).await
    }

    async fn traffic(&self, passed: Passed, remote: Option<SocketAddr>) -> Outcome {
        let Passed {
            established,
            user_id,
            metadata,
            rest,
        } = passed;
        let mut all = established.metadata.clone();
        for (name, value) in metadata.iter() {
            // Above the limit of properties the handler's last ones are left out.
            let pushed = all.push(name, value.clone());
            drop(pushed);
        }
        let info = PeerInfo {
            connection: 0,
            socket_type: established.socket_type,
            routing_id: established.identity.clone(),
            user_id,
            curve_key: established.curve_key.map(|key| key.0),
            remote_address: remote,
            metadata: all,
            endpoint: self.endpoint.clone(),
            speaks_3_1: established.speaks_3_1,
        };
        let claimed = info.routing_id.clone();
        let new = NewPeer {
            pipe: self.pipe,
            info,
            spare_id: rand::random(),
        };
        // One request or one reply is on its way at a time, and a sealed one needs the driver's counter.
        let alternates = matches!(self.shared.kind, SocketType::Req | SocketType::Rep);
        let short = alternates && established.seal.is_none();
        let in_flight = AtomicU64::new(0);
        let mut writer = Writer::new(
            &self.stream,
            established.seal,
            self.shared.options.write_bytes,
            &in_flight,
        );
        let attached = lock(&self.shared.core).attach(new);
        let (key, info) = match attached {
            Ok(attached) => attached,
            Err(error) => {
                let claim = (&claimed[..], remote);
                return outside(&self.shared, &self.endpoint, claim, error, &mut writer).await;
            }
        };
        self.shared.emit_peer(
            EventKind::HandshakeSucceeded,
            &self.endpoint,
            0,
            "",
            Some(Arc::clone(&info)),
        );
        let Some(bells) = lock(&self.shared.core).bells(key) else {
            return Outcome::Stopped;
        };
        if short {
            let outlet: Arc<dyn Outlet> = Arc::<Stream>::clone(&self.stream);
            lock(&self.shared.core).open_short_way(key, &outlet);
        }
        let start = Instant::now();
        let pulse = Pulse::new();
        let reader = Reader {
            shared: &self.shared,
            stream: &self.stream,
            key,
            bells: &bells,
            pulse: &pulse,
            heard: AtomicU64::new(0),
            turn: Turn::default(),
        };
        let ping = |command| lock(&self.shared.core).push_control(key, Control::Command(command));
        let end = tokio::select! {
            biased;
            () = cut(self.phase.clone()) => End::Cut,
            end = write_loop(&self.shared, key, &bells, &mut writer, self.phase.clone()) => end,
            end = reader.run(established.open, rest) => end,
            why = pulse.watch(&self.shared.options, info.speaks_3_1, ping) => End::Silent(why),
        };
        let heard = reader.heard.load(Ordering::Relaxed) > 0;
        let after = start.elapsed();
        let outcome = self.finish(end, key, &info, &mut writer).await;
        lock(&self.shared.core).detach(key, in_flight.load(Ordering::Relaxed));
        let (detail, fatal) = match &outcome {
            Finish::Stopped => (String::new(), None),
            Finish::Closed(detail) => (detail.clone(), None),
            Finish::Fatal(detail) => (format!("peer error: {detail}"), Some(detail.clone())),
        };
        self.shared.emit_peer(
            EventKind::Disconnected,
            &self.endpoint,
            0,
            detail,
            Some(info),
        );
        match outcome {
            Finish::Stopped => Outcome::Stopped,
            _ => Outcome::Disconnected {
                after,
                heard,
                fatal,
            },
        }
    }

    async fn finish(
        &self,
        end: End,
        key: PeerKey,
        info: &Arc<PeerInfo>,
        writer: &mut Writer<'_>,
    ) -> Finish {
        let event = |kind, value, detail: &str| {
            self.shared
                .emit_peer(kind, &self.endpoint, value, detail, Some(Arc::clone(info)));
        };
        match end {
            End::Eof => Finish::Closed("closed by the peer".to_owned()),
            End::Io => Finish::Closed("connection lost".to_owned()),
            End::Silent(why) => Finish::Closed(why.to_owned()),
            End::Stale => Finish::Closed(String::new()),
            End::Cut => Finish::Stopped,
            End::Violation(Violation::PeerError { reason }) => {
                event(EventKind::PeerError, 0, &reason);
                Finish::Fatal(reason)
            }
            End::Violation(violation) => {
                event(
                    EventKind::PeerViolation,
                    violation.code().value(),
                    &violation.to_string(),
                );
                Finish::Closed(violation.to_string())
            }
            End::Drained => {
                self.stream.shutdown_write();
                // Closing with unread octets would throw away what the peer has not read yet.
                let closed = timeout(CLOSE_GRACE, self.stream.discard()).await;
                drop(closed);
                Finish::Stopped
            }
            End::Ending(Ending::Close) => {
                Finish::Closed("routing id taken over by a new connection".to_owned())
            }
            End::Ending(Ending::Refuse { reason, delay }) => {
                event(EventKind::PeerRefused, 0, &reason);
                // The peer is out of every table; what follows concerns only its stream.
                lock(&self.shared.core).detach(key, 0);
                self.say_no(&reason, delay, info.speaks_3_1, writer).await;
                Finish::Closed(format!("refused: {reason}"))
            }
        }
    }

    /// ERROR, then for those who come back too often an idle while, then the end. [zmq 14]
    async fn say_no(
        &self,
        reason: &str,
        delay: Duration,
        speaks_3_1: bool,
        writer: &mut Writer<'_>,
    ) {
        if speaks_3_1 {
            let error = Command::Error(reason.to_owned());
            if !matches!(
                timeout(CLOSE_GRACE, writer.write_command(&error)).await,
                Ok(Ok(()))
            ) {
                return;
            }
        }
        if !delay.is_zero() && lock(&self.shared.core).refusals.enter_tarpit() {
            let mut phase = self.phase.clone();
            tokio::select! {
                () = sleep(delay) => {}
                () = self.stream.discard() => {}
                () = lingers(&mut phase) => {}
            }
            lock(&self.shared.core).refusals.leave_tarpit();
        }
        self.stream.shutdown_write();
        let closed = timeout(CLOSE_GRACE, self.stream.discard()).await;
        drop(closed);
    }
}

enum Finish {
    Stopped,
    Closed(String),
    Fatal(String),
}

/// A peer that passed its handshake and still has no place.
async fn outside(
    shared: &Shared,
    endpoint: &str,
    (claimed, remote): (&[u8], Option<SocketAddr>),
    error: AttachError,
    writer: &mut Writer<'_>,
) -> Outcome {
    match error {
        AttachError::DuplicateRoutingId { tell } => {
            handshake::duplicate(shared, endpoint, claimed, remote);
            if tell {
                let error = Command::Error("routing id in use".to_owned());
                let sent = timeout(CLOSE_GRACE, writer.write_command(&error)).await;
                drop(sent);
            }
        }
        AttachError::SecondPair => {
            shared.emit(
                EventKind::AcceptFailed,
                endpoint,
                0,
                "PAIR socket already has a peer",
            );
        }
        AttachError::TooManyPeers => {
            shared.emit(EventKind::AcceptFailed, endpoint, 0, "too many peers");
        }
        AttachError::Gone => return Outcome::Stopped,
    }
    shared.emit(
        EventKind::Disconnected,
        endpoint,
        0,
        "rejected after the handshake",
    );
    Outcome::HandshakeFailed { fatal: None }
}

/// Resolves when the endpoint leaves and nothing waits to be sent, or when its linger has passed.
async fn idle_or_cut(shared: &Shared, pipe: Option<u64>, mut phase: watch::Receiver<Phase>) {
    lingers(&mut phase).await;
    if pipe.is_some_and(|pipe| lock(&shared.core).has_pending(pipe)) {
        cut(phase).await;
    }
}

async fn write_loop(
    shared: &Shared,
    key: PeerKey,
    bells: &Bells,
    writer: &mut Writer<'_>,
    mut phase: watch::Receiver<Phase>,
) -> End {
    let mut control = Vec::new();
    let mut batch = VecDeque::new();
    let turn = Turn::default();
    loop {
        let taken = lock(&shared.core).take_out(key, &mut control, &mut batch, usize::MAX);
        match taken {
            Take::Some => {
                let written = tokio::select! {
                    written = writer.write(&mut control, &mut batch) => written,
                    () = ended(bells) => Err(io::ErrorKind::TimedOut.into()),
                };
                if written.is_err() {
                    return End::Io;
                }
                turn.step().await;
            }
            Take::Idle if is_lingering(&phase) => return End::Drained,
            Take::Idle => {
                writer.rest();
                tokio::select! {
                    () = bells.writer.notified() => {}
                    () = lingers(&mut phase) => {}
                }
            }
            Take::Lent => bells.writer.notified().await,
            Take::End(ending) => return End::Ending(ending),
            Take::Stale => return End::Stale,
        }
    }
}

/// Resolves when a peer that is to be ended has not taken what is being written either.
async fn ended(bells: &Bells) {
    bells.ended.notified().await;
    sleep(CLOSE_GRACE).await;
}

struct Reader<'a> {
    shared: &'a Shared,
    stream: &'a Stream,
    key: PeerKey,
    bells: &'a Bells,
    pulse: &'a Pulse,
    heard: AtomicU64,
    turn: Turn,
}

impl Reader<'_> {
    async fn run(&self, open: Option<CurveOpen>, mut buffer: BytesMut) -> End {
        let limits = Limits {
            max_message_bytes: self.shared.options.max_message_bytes,
            max_frames: self.shared.options.max_frames,
        };
        let mut decoder = TrafficDecoder::new(limits, open);
        if lock(&self.shared.core).truncates {
            decoder = decoder.truncating();
        }
        let mut batch = VecDeque::new();
        let most = self.shared.options.read_bytes;
        let mut size = FIRST_READ_BYTES.min(most);
        loop {
            if let Err(violation) = self.decode(&mut decoder, &mut buffer, &mut batch).await {
                return End::Violation(violation);
            }
            match self.fill(&mut buffer, &mut size, most).await {
                Ok(0) => return End::Eof,
                Ok(_) => self.pulse.beat(),
                Err(_) => return End::Io,
            }
        }
    }

    async fn fill(
        &self,
        buffer: &mut BytesMut,
        size: &mut usize,
        most: usize,
    ) -> io::Result<usize> {
        loop {
            poll_fn(|context| {
                let ready = self.stream.poll_readable(context);
                if ready.is_pending() && buffer.is_empty() {
                    // An idle connection holds no buffer.
                    *buffer = BytesMut::new();
                }
                ready
            })
            .await?;
            buffer.reserve(*size);
            match self.stream.try_read_all(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(count) => {
                    if count >= *size {
                        *size = (*size * 2).min(most);
                    } else if count < *size / 8 {
                        *size = (*size / 2).max(FIRST_READ_BYTES.min(most));
                    }
                    return Ok(count);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Hands over everything that has arrived whole.
    async fn decode(
        &self,
        decoder: &mut TrafficDecoder,
        buffer: &mut BytesMut,
        batch: &mut VecDeque<Frames>,
    ) -> Result<(), Violation> {
        loop {
            let unknown = decoder.unknown_commands();
            let incoming = decoder.decode(buffer);
            if decoder.unknown_commands() != unknown {
                let more = u64::from(decoder.unknown_commands() - unknown);
                lock(&self.shared.core).counters.unknown_commands += more;
            }
            match incoming {
                Ok(Some(Incoming::Message(frames))) => {
                    batch.push_back(frames);
                    if batch.len() >= BATCH {
                        self.deliver(batch).await?;
                    }
                }
                Ok(Some(Incoming::Command(command))) => {
                    self.deliver(batch).await?;
                    self.command(command).await?;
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
        self.heard.store(1, Ordering::Relaxed);
        while !lock(&self.shared.core).deliver(self.key, batch)? {
            self.wait().await;
        }
        self.turn.step().await;
        Ok(())
    }

    async fn command(&self, command: Command) -> Result<(), Violation> {
        if let Command::Ping {
            ttl_deciseconds, ..
        } = &command
        {
            self.pulse.peer_ttl(*ttl_deciseconds);
        }
        while !lock(&self.shared.core).command(self.key, command.clone())? {
            self.wait().await;
        }
        // Events of a publisher fill its queue like messages.
        while lock(&self.shared.core).is_full(self.key) {
            self.wait().await;
        }
        Ok(())
    }

    async fn wait(&self) {
        self.pulse.pause(true);
        self.bells.reader.notified().await;
        self.pulse.pause(false);
    }
}
