//! The state machine of one connection, for both the listener and the broker client. [AMQP10 2.4]

mod deliveries;
mod dial;
mod links;
mod login;

pub use dial::ClientLogin;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_engine::metrics::RefusedCause;

use self::dial::ClientState;
use super::limits::ConnectionLimits;
use super::link::{Delivery, Link};
use super::session::Session;
use crate::amqp10::codec::{
    Attach, Condition, DecodeError, Decoded, DeliveryState, ErrorBody, FrameKind, Open,
    Performative, SaslCode, SaslFrame, Transfer, decode_frame, encode_empty,
};

/// The smallest `max-frame-size` that a peer may announce. [AMQP10 2.7.1]
const MIN_MAX_FRAME_SIZE: u32 = 512;
/// The maximum length of a container ID.
const MAX_CONTAINER_ID: usize = 1024;
/// The smallest `idle-time-out` that a peer may request. A shorter one would require a flood of
/// heartbeats.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// The identifier of a link within its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId {
    channel: u16,
    handle: u32,
}

/// An event caused by the peer.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The client sent `sasl-init`. Respond with [`Connection::finish_login`].
    Login {
        /// The SASL mechanism.
        mechanism: Box<str>,
        /// The initial response.
        response: Bytes,
    },
    /// The connection is open.
    Opened(Open),
    /// The peer sent `attach`. On an accepted connection, respond with [`Connection::accept`] or
    /// [`Connection::refuse`].
    Attached(LinkId, Box<Attach>),
    /// The peer sent a message. Respond with [`Connection::settle`].
    Delivered(LinkId, Delivery),
    /// The peer granted credit or requested a drain.
    Credit(LinkId),
    /// The peer settled an outgoing delivery, with an outcome or without one.
    Settled(LinkId, u32, Option<DeliveryState>),
    /// The link is detached.
    Detached(LinkId),
    /// The broker confirmed the end of a session that we ended, so its channel is free.
    SessionEnded,
    /// The connection is closed.
    Closed(Option<ErrorBody>),
}

/// A protocol violation, which ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}: {description}", condition.as_str())]
pub struct ProtocolViolation {
    /// The error condition that is sent to the peer.
    pub condition: Condition,
    /// A human-readable description.
    pub description: &'static str,
}

impl ProtocolViolation {
    const fn new(condition: Condition, description: &'static str) -> Self {
        Self {
            condition,
            description,
        }
    }
}

const NO_SESSION: ProtocolViolation = ProtocolViolation::new(
    Condition::NotAllowed,
    "received a frame on a channel that has no session",
);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Server: waiting for the first protocol header.
    AwaitingHeader,
    /// Server: waiting for `sasl-init`.
    AwaitingSaslInit,
    /// Server: the caller is checking the credentials. No input is processed meanwhile.
    Authenticating,
    /// Server: waiting for the AMQP header after SASL.
    Authenticated,
    /// Server: waiting for `open`.
    AwaitingOpen,
    /// Both peers have sent `open`.
    Open,
    /// Closed. Only buffered output remains to be written.
    Closed,
    /// Client: waiting for the SASL header.
    AwaitingSaslHeader,
    /// Client: waiting for `sasl-mechanisms`.
    AwaitingMechanisms,
    /// Client: waiting for `sasl-outcome`.
    AwaitingSaslOutcome,
    /// Client: waiting for the AMQP header after SASL.
    AwaitingAmqpHeader,
    /// Client: waiting for the broker's `open`.
    AwaitingBrokerOpen,
}

/// The state machine of one connection.
#[derive(Debug)]
pub struct Connection {
    limits: ConnectionLimits,
    phase: Phase,
    out: BytesMut,
    events: VecDeque<Event>,
    sessions: BTreeMap<u16, Session>,
    /// Whether session windows are kept from reopening.
    is_full: bool,
    /// The links that the peer closed permanently.
    closed_links: BTreeSet<LinkId>,
    /// The largest frame that may be sent to the peer.
    peer_frame_bytes: usize,
    peer_idle: Option<Duration>,
    last_read: Instant,
    last_write: Instant,
    /// Why the handshake ended before a login could be checked.
    failed_handshake: Option<RefusedCause>,
    /// The client-side state, if we opened the connection.
    client: Option<Box<ClientState>>,
}

impl Connection {
    /// Creates the server side of a new connection.
    #[must_use]
    pub fn new(limits: ConnectionLimits, now: Instant) -> Self {
        Self {
            limits,
            phase: Phase::AwaitingHeader,
            failed_handshake: None,
            out: BytesMut::new(),
            events: VecDeque::new(),
            sessions: BTreeMap::new(),
            is_full: false,
            closed_links: BTreeSet::new(),
            peer_frame_bytes: MIN_MAX_FRAME_SIZE as usize,
            peer_idle: None,
            last_read: now,
            last_write: now,
            client: None,
        }
    }

    /// Consumes `input` until an event occurs. Returns `None` if more bytes are needed, or if the
    /// caller has not finished a login yet.
    ///
    /// # Errors
    ///
    /// Returns a [`ProtocolViolation`] if the peer broke the protocol. The connection is then
    /// closed, and [`output`](Self::output) holds the error for the peer.
    pub fn receive(
        &mut self,
        input: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<Event>, ProtocolViolation> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            let step = match self.phase {
                Phase::Authenticating | Phase::Closed => return Ok(None),
                Phase::AwaitingHeader | Phase::Authenticated => Ok(self.read_header(input)),
                Phase::AwaitingSaslHeader | Phase::AwaitingAmqpHeader => {
                    self.read_broker_header(input)
                }
                Phase::AwaitingSaslInit
                | Phase::AwaitingOpen
                | Phase::Open
                | Phase::AwaitingMechanisms
                | Phase::AwaitingSaslOutcome
                | Phase::AwaitingBrokerOpen => self.read_frame(input, now),
            };
            match step {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(violation) => {
                    self.fail(violation);
                    return Err(violation);
                }
            }
        }
    }

    /// Returns the bytes to send. Call [`wrote`](Self::wrote) after writing some of them.
    pub fn output(&mut self) -> &mut BytesMut {
        for session in self.sessions.values_mut() {
            session.flush(&mut self.out);
            if !session.ending {
                session.write_transfers(self.peer_frame_bytes, &mut self.out);
            }
        }
        &mut self.out
    }

    /// Records that output was written.
    pub fn wrote(&mut self, now: Instant) {
        self.last_write = now;
        if self.out.is_empty() {
            // Release the buffer, so that an idle connection does not retain the memory of a burst.
            self.out = BytesMut::new();
        }
    }

    /// Restarts the idle timer. Call this while the socket is not being read, so that backpressure
    /// does not time out the peer.
    pub const fn reset_idle_timer(&mut self, now: Instant) {
        self.last_read = now;
    }

    /// Limits the later windows of the open sessions to `bytes` in frames of the largest size. A
    /// window is sized by recent frames, but large messages can follow small ones.
    pub(crate) fn limit_windows(&mut self, bytes: usize) {
        let frames = bytes / self.limits.max_frame_bytes as usize;
        let frames = u32::try_from(frames).unwrap_or(u32::MAX);
        for session in self.sessions.values_mut() {
            session.max_window = self.limits.session_window.min(frames);
        }
    }

    /// Sets whether too many received messages are buffered. While set, session windows are not
    /// reopened. Frames other than transfers are still processed.
    pub fn set_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_full, is_full) && !is_full {
            let channels: Vec<u16> = self.sessions.keys().copied().collect();
            for channel in channels {
                let other_bytes = self.window_bytes(Some(channel));
                let session = self.sessions.get_mut(&channel);
                if let Some(session) = session.filter(|session| !session.ending) {
                    session.reopen_window(other_bytes, &mut self.out);
                }
            }
        }
    }

    /// Returns the estimated bytes that the open session windows still allow, excluding the session
    /// on channel `except`.
    #[must_use]
    pub fn window_bytes(&self, except: Option<u16>) -> usize {
        let others = self
            .sessions
            .iter()
            .filter(|(channel, _)| Some(**channel) != except);
        let live = others.filter(|(_, session)| !session.ending);
        // On a dialed connection, only sessions with a receiving link get transfers.
        let has_receiving_link = |session: &&Session| {
            let mut links = session.links.values();
            self.client.is_none() || links.any(|link| matches!(link, Link::Receiver(_)))
        };
        let live = live.map(|(_, session)| session).filter(has_receiving_link);
        live.map(Session::window_bytes).sum()
    }

    /// Returns the largest frame that may be sent to the peer.
    #[must_use]
    pub const fn peer_frame_bytes(&self) -> usize {
        self.peer_frame_bytes
    }

    /// Withdraws the credit of all receiving links permanently.
    pub fn stop_receiving(&mut self) {
        for session in self.sessions.values_mut().filter(|session| !session.ending) {
            let mut stopped = Vec::new();
            for (handle, link) in &mut session.links {
                if let Link::Receiver(link) = link {
                    link.stop();
                    stopped.push(*handle);
                }
            }
            for handle in stopped {
                session.write_link_flow(handle, &mut self.out);
            }
        }
    }

    /// Returns whether the connection is closed. Close the socket once the output is written.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Returns when to call [`check_time`](Self::check_time) next, or `None` if the connection is
    /// closed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        if self.phase == Phase::Closed {
            return None;
        }
        let idle_deadline = self.last_read + self.limits.idle_timeout;
        Some(
            self.heartbeat_deadline()
                .map_or(idle_deadline, |due| due.min(idle_deadline)),
        )
    }

    /// Returns when the next heartbeat is due. No heartbeat is due while output is pending.
    fn heartbeat_deadline(&self) -> Option<Instant> {
        if !self.out.is_empty() {
            return None;
        }
        let idle = self.peer_idle?;
        Some(self.last_write + idle / 2)
    }

    /// Sends a heartbeat if one is due, and enforces the idle timeout.
    ///
    /// # Errors
    ///
    /// Returns a [`ProtocolViolation`] if the idle timeout has expired.
    pub fn check_time(&mut self, now: Instant) -> Result<(), ProtocolViolation> {
        if self.phase == Phase::Closed {
            return Ok(());
        }
        if now >= self.last_read + self.limits.idle_timeout {
            let violation =
                ProtocolViolation::new(Condition::ResourceLimitExceeded, "idle timeout expired");
            self.fail(violation);
            return Err(violation);
        }
        if self.heartbeat_deadline().is_some_and(|due| due <= now) {
            encode_empty(&mut self.out);
        }
        Ok(())
    }

    /// Closes the connection.
    pub fn close(&mut self, error: Option<ErrorBody>) {
        if matches!(self.phase, Phase::Open) {
            for session in self.sessions.values_mut() {
                session.flush(&mut self.out);
            }
            Performative::Close(error).encode(0, &[], &mut self.out);
        }
        self.phase = Phase::Closed;
    }

    fn fail(&mut self, violation: ProtocolViolation) {
        if self.phase == Phase::AwaitingOpen {
            // `close` must be preceded by `open`. [AMQP10 2.7.9]
            self.send_open();
            self.phase = Phase::Open;
        }
        self.close(Some(ErrorBody::new(
            violation.condition,
            violation.description,
        )));
    }

    fn read_frame(
        &mut self,
        input: &mut BytesMut,
        now: Instant,
    ) -> Result<bool, ProtocolViolation> {
        let max_bytes = match self.phase {
            Phase::AwaitingSaslInit | Phase::AwaitingMechanisms | Phase::AwaitingSaslOutcome => {
                SaslFrame::MAX_BYTES
            }
            // The client cannot know the listener's limit yet. [AMQP10 2.4.1]
            Phase::AwaitingOpen => SaslFrame::MAX_BYTES.min(self.limits.max_frame_bytes as usize),
            _ => self.limits.max_frame_bytes as usize,
        };
        let frame = match decode_frame(input, max_bytes) {
            Ok(Decoded::Incomplete(_)) => return Ok(false),
            Ok(Decoded::Frame(frame)) => frame,
            Err(_) if self.phase == Phase::AwaitingSaslInit => {
                return Ok(self.fail_login(SaslCode::Sys));
            }
            Err(_) => {
                let description = "frame is malformed or exceeds max-frame-size";
                return Err(ProtocolViolation::new(Condition::FramingError, description));
            }
        };
        self.last_read = now;
        match (self.phase, frame.kind) {
            (Phase::AwaitingSaslInit, FrameKind::Sasl) => Ok(self.on_sasl_frame(&frame)),
            (Phase::AwaitingSaslInit, FrameKind::Amqp) => Ok(self.fail_login(SaslCode::Sys)),
            (Phase::AwaitingMechanisms | Phase::AwaitingSaslOutcome, _) => {
                self.on_broker_sasl(&frame)
            }
            (_, FrameKind::Sasl) => Err(ProtocolViolation {
                condition: Condition::FramingError,
                description: "unexpected SASL frame after authentication",
            }),
            (_, FrameKind::Amqp) if frame.body.is_empty() => Ok(true),
            (_, FrameKind::Amqp) => {
                let decoded = Performative::decode(&frame.body);
                let (performative, payload) =
                    decoded.map_err(|error: DecodeError| ProtocolViolation {
                        condition: match error {
                            DecodeError::Missing { .. } | DecodeError::Invalid { .. } => {
                                Condition::InvalidField
                            }
                            _ => Condition::DecodeError,
                        },
                        description: "cannot decode frame",
                    })?;
                self.on_performative(frame.channel, performative, payload)?;
                Ok(true)
            }
        }
    }

    fn send_open(&mut self) {
        let idle = self.limits.idle_timeout.as_millis() / 2;
        let open = Open {
            max_frame_size: self.limits.max_frame_bytes,
            channel_max: self.limits.channel_max,
            // Announce half of the timeout, to tolerate a late heartbeat. [AMQP10 2.4.5]
            idle_timeout_millis: u32::try_from(idle).ok(),
            hostname: self.client.as_ref().and_then(|client| client.hostname()),
            ..Open::new(&self.limits.container_id)
        };
        Performative::Open(open).encode(0, &[], &mut self.out);
    }

    fn on_performative(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: Bytes,
    ) -> Result<(), ProtocolViolation> {
        let illegal_state = |text| Err(ProtocolViolation::new(Condition::IllegalState, text));
        let is_open = self.phase == Phase::Open;
        match performative {
            // A broker may refuse a connection without sending `open`.
            Performative::Close(error) if self.phase != Phase::AwaitingOpen => {
                self.close(None);
                self.events.push_back(Event::Closed(error));
                Ok(())
            }
            Performative::Open(_) if is_open => illegal_state("duplicate open frame"),
            Performative::Open(open) => self.on_open(open),
            _ if !is_open => illegal_state("the first frame must be open"),
            other if self.client.is_some() => self.on_broker_performative(channel, other, payload),
            Performative::Transfer(Transfer {
                delivery_tag: Some(tag),
                ..
            }) if tag.len() > Transfer::MAX_TAG_BYTES => {
                let description = "delivery-tag must not exceed 32 bytes";
                Err(ProtocolViolation::new(Condition::InvalidField, description))
            }
            Performative::Begin(begin) => {
                if channel > self.limits.channel_max {
                    let description = "channel number exceeds channel-max";
                    return Err(ProtocolViolation::new(Condition::FramingError, description));
                }
                if self.sessions.contains_key(&channel) || begin.remote_channel.is_some() {
                    let description =
                        "unexpected begin: the channel is in use or remote-channel is set";
                    return Err(ProtocolViolation::new(Condition::NotAllowed, description));
                }
                let mut session = Session::new(channel, &begin, &self.limits);
                session.init_window(self.window_bytes(None));
                session.write_begin(Some(channel), self.limits.handle_max, &mut self.out);
                self.sessions.insert(channel, session);
                Ok(())
            }
            other => self.on_session(channel, other, payload),
        }
    }

    fn on_open(&mut self, open: Open) -> Result<(), ProtocolViolation> {
        let idle = open.idle_timeout_millis.filter(|millis| *millis > 0);
        let idle = idle.map(|millis| Duration::from_millis(millis.into()));
        let invalid = |description| ProtocolViolation::new(Condition::InvalidField, description);
        if idle.is_some_and(|idle| idle < MIN_IDLE_TIMEOUT) {
            return Err(invalid("idle-time-out must be at least 100 ms"));
        }
        if open.container_id.len() > MAX_CONTAINER_ID {
            return Err(invalid("container-id must not exceed 1 KiB"));
        }
        if open.max_frame_size < MIN_MAX_FRAME_SIZE {
            return Err(invalid("max-frame-size must be at least 512 bytes"));
        }
        if let Some(client) = &mut self.client {
            client.on_open(&open);
        }
        self.peer_idle = idle;
        let max_bytes = open.max_frame_size.min(self.limits.max_frame_bytes);
        self.peer_frame_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        if self.phase == Phase::AwaitingOpen {
            self.send_open();
        }
        self.phase = Phase::Open;
        self.events.push_back(Event::Opened(open));
        Ok(())
    }

    fn on_session(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: Bytes,
    ) -> Result<(), ProtocolViolation> {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return Err(NO_SESSION);
        };
        if session.ending {
            if let Performative::End(_) = performative {
                self.sessions.remove(&channel);
                if self.client.is_some() {
                    self.events.push_back(Event::SessionEnded);
                }
            }
            return Ok(());
        }
        match performative {
            Performative::Attach(attach) => self.on_attach(channel, attach)?,
            Performative::Flow(flow) => self.on_flow(channel, &flow),
            Performative::Transfer(transfer) => self.on_transfer(channel, &transfer, payload),
            Performative::Disposition(disposition) => self.on_disposition(channel, disposition),
            Performative::Detach(detach) => self.on_detach(channel, detach),
            Performative::End(_) => {
                session.end(None, &mut self.out);
                self.remove_links(channel);
                self.sessions.remove(&channel);
            }
            Performative::Open(_) | Performative::Begin(_) | Performative::Close(_) => {}
        }
        Ok(())
    }

    /// Ends a session with an error. Other sessions are not affected.
    fn end_session(&mut self, channel: u16, condition: Condition, description: &str) {
        let error = Some(ErrorBody::new(condition, description));
        self.record_error(error.as_ref());
        if let Some(session) = self.sessions.get_mut(&channel) {
            session.end(error, &mut self.out);
        }
        self.remove_links(channel);
    }

    /// Ends a session on which the peer used a handle that is not attached.
    fn end_unattached(&mut self, channel: u16) {
        let description = "no link is attached to this handle";
        self.end_session(channel, Condition::UnattachedHandle, description);
    }

    /// Removes all links of a session, and reports them as detached.
    fn remove_links(&mut self, channel: u16) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        for (handle, link) in std::mem::take(&mut session.links) {
            // A pending attach from the peer is reported, because the caller is already handling
            // it. `on_client_session` reports the pending attaches that we sent.
            let is_pending = matches!(link, Link::Attaching { .. }) && self.client.is_none();
            if is_pending || matches!(link, Link::Receiver(_) | Link::Sender(_)) {
                let link = LinkId { channel, handle };
                self.events.push_back(Event::Detached(link));
            }
        }
        session.unsettled.clear();
    }
}
