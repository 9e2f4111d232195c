//! One connection of a client, from its first byte to the last. [AMQP10 2.4]

mod deliveries;
mod dial;
mod links;
mod login;
mod parts;

pub use dial::Calling;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use self::dial::Dialled;
use super::link::{Delivery, Link, Part};
use super::session::Session;
use super::terms::Terms;
use crate::amqp10::codec::{
    Attach, Close, Condition, DecodeError, Decoded, DeliveryState, End, ErrorBody, FrameKind, Open,
    Performative, SaslCode, SaslFrame, decode_frame, encode_empty,
};

/// Smallest frame that everybody has to take. [AMQP10 2.7.1]
const MIN_FRAME: u32 = 512;
/// Longest container-id. [amqp 10]
const MAX_CONTAINER_ID: usize = 1024;
/// A client that gives us up sooner wants to be flooded.
const MIN_IDLE: Duration = Duration::from_millis(100);

/// A link of this connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId {
    channel: u16,
    handle: u32,
}

/// What a client did.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// It logs in; answered by [`Connection::logged_in`].
    Login {
        /// How.
        mechanism: Box<str>,
        /// What it says.
        response: Bytes,
    },
    /// The connection is open.
    Opened(Open),
    /// It asks for a link; answered by [`Connection::accept`] or [`Connection::refuse`].
    Attached(LinkId, Box<Attach>),
    /// It sent a message; answered by [`Connection::settle`].
    Delivered(LinkId, Delivery),
    /// A message that it is sending is larger than is [watched for](Connection::watch_above). It is held until it is whole, unless
    /// this is answered by [`Connection::take_beginning`].
    Grown(LinkId),
    /// It sent more of a message whose beginning was taken.
    Part(LinkId, Part),
    /// It takes more messages, or wants to know that there are none.
    Credit(LinkId),
    /// It says what became of one of our messages; nothing where it only forgot it.
    Settled(LinkId, u32, Option<DeliveryState>),
    /// The link is gone.
    Detached(LinkId),
    /// A session that we had begun and ended is over for the broker too, and its channel is free.
    Left,
    /// The connection is over.
    Closed(Option<ErrorBody>),
}

/// Why a connection cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}: {why}", condition.as_str())]
pub struct Violation {
    /// What the client is told.
    pub condition: Condition,
    /// For people.
    pub why: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The first protocol header.
    Start,
    /// Mechanisms were offered.
    Offered,
    /// Somebody checks who it is; nothing is read until then.
    Checking,
    /// It logged in, and AMQP begins.
    LoggedIn,
    /// Both headers are exchanged.
    Opening,
    /// Both are open.
    Open,
    /// Over; only what is in the buffer still goes.
    Over,
    /// We called, and its header is awaited.
    Calling,
    /// Its mechanisms are awaited.
    Choosing,
    /// What it says of our login is awaited.
    Judged,
    /// We are in, and its second header is awaited.
    Greeting,
    /// Our open is sent, and its own awaited.
    Awaiting,
}

/// The state machine of one connection.
#[derive(Debug)]
pub struct Connection {
    terms: Terms,
    phase: Phase,
    out: BytesMut,
    events: VecDeque<Event>,
    sessions: BTreeMap<u16, Session>,
    /// Windows are not opened again.
    full: bool,
    /// Links that the client ended itself.
    ended: BTreeSet<LinkId>,
    /// Largest frame that the client takes.
    peer_frame_bytes: usize,
    peer_idle: Option<Duration>,
    heard_at: Instant,
    wrote_at: Instant,
    /// We opened it.
    dialled: Option<Box<Dialled>>,
}

impl Connection {
    /// A connection of which nothing has come yet.
    #[must_use]
    pub fn new(terms: Terms, now: Instant) -> Self {
        Self {
            terms,
            phase: Phase::Start,
            out: BytesMut::new(),
            events: VecDeque::new(),
            sessions: BTreeMap::new(),
            full: false,
            ended: BTreeSet::new(),
            peer_frame_bytes: MIN_FRAME as usize,
            peer_idle: None,
            heard_at: now,
            wrote_at: now,
            dialled: None,
        }
    }

    /// Takes what is at the front of `input` until something happened. `None`: more bytes are needed, or an answer to the
    /// last event.
    ///
    /// # Errors
    /// [`Violation`]: the connection is over, and the client is told why in [`output`](Self::output).
    pub fn receive(
        &mut self,
        input: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<Event>, Violation> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            let step = match self.phase {
                Phase::Checking | Phase::Over => return Ok(None),
                Phase::Start | Phase::LoggedIn => self.header(input),
                Phase::Calling | Phase::Greeting => self.header_back(input),
                Phase::Offered
                | Phase::Opening
                | Phase::Open
                | Phase::Choosing
                | Phase::Judged
                | Phase::Awaiting => self.frame(input, now),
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

    /// What is to be sent. Whoever takes it says so with [`wrote`](Self::wrote).
    pub fn output(&mut self) -> &mut BytesMut {
        for session in self.sessions.values_mut() {
            session.flush(&mut self.out);
            if !session.ending {
                session.pump(self.peer_frame_bytes, &mut self.out);
            }
        }
        &mut self.out
    }

    /// Something went out.
    pub fn wrote(&mut self, now: Instant) {
        self.wrote_at = now;
        if self.out.is_empty() {
            // An idle client keeps nothing of the burst before.
            self.out = BytesMut::new();
        }
    }

    /// We did not read until now, so that silence says nothing about the client.
    pub const fn excuse(&mut self, now: Instant) {
        self.heard_at = now;
    }

    /// Whether too much of what the client sent waits here. Then it may use up the windows of its sessions and no more; everything that
    /// is no message is taken as ever.
    pub fn set_full(&mut self, full: bool) {
        if std::mem::replace(&mut self.full, full) && !full {
            let channels: Vec<u16> = self.sessions.keys().copied().collect();
            for channel in channels {
                let beside = self.ahead_bytes(Some(channel));
                let session = self.sessions.get_mut(&channel);
                if let Some(session) = session.filter(|it| !it.ending) {
                    session.renew(beside, &mut self.out);
                }
            }
        }
    }

    /// Bytes of messages that the client may still send without another word of ours, on all sessions but this one.
    #[must_use]
    pub fn ahead_bytes(&self, but: Option<u16>) -> usize {
        let others = self.sessions.iter().filter(|(it, _)| Some(**it) != but);
        let live = others.filter(|(_, session)| !session.ending);
        // Where we alone ask for links, nothing comes on a session without one that reads.
        let brings = |session: &&Session| {
            let mut links = session.links.values();
            self.dialled.is_none() || links.any(|it| matches!(it, Link::In(_)))
        };
        let live = live.map(|(_, session)| session).filter(brings);
        live.map(Session::ahead_bytes).sum()
    }

    /// Largest frame that the client takes.
    #[must_use]
    pub const fn peer_frame_bytes(&self) -> usize {
        self.peer_frame_bytes
    }

    /// Tells the client that no more of its messages are wanted.
    pub fn stop(&mut self) {
        for session in self.sessions.values_mut().filter(|it| !it.ending) {
            let mut stopped = Vec::new();
            for (handle, link) in &mut session.links {
                if let Link::In(link) = link {
                    link.stop();
                    stopped.push(*handle);
                }
            }
            for handle in stopped {
                let flow = session.link_flow(handle);
                session.say(&Performative::Flow(flow), &mut self.out);
            }
        }
    }

    /// Whether nothing more is read, and the socket ends when the buffer is empty.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.phase == Phase::Over
    }

    /// When [`check_time`](Self::check_time) is due; never for a connection that is over.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        if self.phase == Phase::Over {
            return None;
        }
        let silent = self.heard_at + self.terms.idle_timeout;
        Some(self.sign_of_life().map_or(silent, |due| due.min(silent)))
    }

    /// When the client has to hear from us, unless it does not even read what waits for it.
    fn sign_of_life(&self) -> Option<Instant> {
        let idle = self.peer_idle.filter(|_| self.out.is_empty())?;
        Some(self.wrote_at + idle / 2)
    }

    /// Says that we are there, and gives up a client that does not.
    ///
    /// # Errors
    /// [`Violation`] when nothing came for too long.
    pub fn check_time(&mut self, now: Instant) -> Result<(), Violation> {
        if self.phase == Phase::Over {
            return Ok(());
        }
        if now >= self.heard_at + self.terms.idle_timeout {
            let silent = Violation {
                condition: Condition::ResourceLimitExceeded,
                why: "idle timeout expired",
            };
            self.fail(silent);
            return Err(silent);
        }
        if self.sign_of_life().is_some_and(|due| due <= now) {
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
            Performative::Close(Close { error }).encode(0, &[], &mut self.out);
        }
        self.phase = Phase::Over;
    }

    fn fail(&mut self, violation: Violation) {
        if self.phase == Phase::Opening {
            // An error can only be told on an open connection. [AMQP10 2.7.9]
            self.open();
            self.phase = Phase::Open;
        }
        self.close(Some(ErrorBody::new(violation.condition, violation.why)));
    }

    fn frame(&mut self, input: &mut BytesMut, now: Instant) -> Result<bool, Violation> {
        let most = match self.phase {
            Phase::Offered | Phase::Choosing | Phase::Judged => SaslFrame::MAX_BYTES,
            _ => self.terms.max_frame_bytes as usize,
        };
        let frame = match decode_frame(input, most) {
            Ok(Decoded::More(_)) => return Ok(false),
            Ok(Decoded::Frame(frame)) => frame,
            Err(_) if self.phase == Phase::Offered => return Ok(self.no_login(SaslCode::Sys)),
            Err(_) => {
                return Err(Violation {
                    condition: Condition::FramingError,
                    why: "frame is malformed or exceeds max-frame-size",
                });
            }
        };
        self.heard_at = now;
        match (self.phase, frame.kind) {
            (Phase::Offered, FrameKind::Sasl) => Ok(self.login(&frame)),
            (Phase::Offered, FrameKind::Amqp) => Ok(self.no_login(SaslCode::Sys)),
            (Phase::Choosing | Phase::Judged, _) => self.login_back(&frame),
            (_, FrameKind::Sasl) => Err(Violation {
                condition: Condition::FramingError,
                why: "unexpected SASL frame after authentication",
            }),
            (_, FrameKind::Amqp) if frame.body.is_empty() => Ok(true),
            (_, FrameKind::Amqp) => {
                let decoded = Performative::decode(&frame.body);
                let (performative, part) = decoded.map_err(|error: DecodeError| Violation {
                    condition: match error {
                        DecodeError::Missing { .. } | DecodeError::Invalid { .. } => {
                            Condition::InvalidField
                        }
                        _ => Condition::DecodeError,
                    },
                    why: "cannot decode frame",
                })?;
                self.perform(frame.channel, performative, part)?;
                Ok(true)
            }
        }
    }

    fn open(&mut self) {
        let idle = self.terms.idle_timeout.as_millis() / 2;
        let open = Open {
            max_frame_size: self.terms.max_frame_bytes,
            channel_max: self.terms.channel_max,
            // Half of it, so that one lost frame is no lost connection. [AMQP10 2.4.5]
            idle_timeout_millis: u32::try_from(idle).ok(),
            hostname: self.dialled.as_ref().and_then(|it| it.hostname()),
            ..Open::new(&self.terms.container_id)
        };
        Performative::Open(open).encode(0, &[], &mut self.out);
    }

    fn perform(
        &mut self,
        channel: u16,
        performative: Performative,
        part: Bytes,
    ) -> Result<(), Violation> {
        if self.dialled.is_some() {
            return self.heard(channel, performative, part);
        }
        if self.phase == Phase::Opening {
            let Performative::Open(open) = performative else {
                return Err(Violation {
                    condition: Condition::IllegalState,
                    why: "the first frame must be open",
                });
            };
            return self.on_open(open);
        }
        match performative {
            Performative::Open(_) => Err(Violation {
                condition: Condition::IllegalState,
                why: "duplicate open frame",
            }),
            Performative::Close(Close { error }) => {
                self.close(None);
                self.events.push_back(Event::Closed(error));
                Ok(())
            }
            Performative::Begin(begin) => {
                if channel > self.terms.channel_max {
                    return Err(Violation {
                        condition: Condition::FramingError,
                        why: "channel number exceeds channel-max",
                    });
                }
                if self.sessions.contains_key(&channel) || begin.remote_channel.is_some() {
                    return Err(Violation {
                        condition: Condition::NotAllowed,
                        why: "unexpected begin: the channel is in use or remote-channel is set",
                    });
                }
                let mut session = Session::new(channel, &begin, &self.terms);
                session.make_room(self.ahead_bytes(None));
                session.say(&session.begin(self.terms.handle_max), &mut self.out);
                self.sessions.insert(channel, session);
                Ok(())
            }
            other => self.on_session(channel, other, part),
        }
    }

    fn on_open(&mut self, open: Open) -> Result<(), Violation> {
        let idle = open.idle_timeout_millis.filter(|it| *it > 0);
        let idle = idle.map(|it| Duration::from_millis(it.into()));
        let invalid = |why| Violation {
            condition: Condition::InvalidField,
            why,
        };
        if idle.is_some_and(|idle| idle < MIN_IDLE) {
            return Err(invalid("idle-time-out must be at least 100 ms"));
        }
        if open.container_id.len() > MAX_CONTAINER_ID {
            return Err(invalid("container-id must not exceed 1 KiB"));
        }
        if open.max_frame_size < MIN_FRAME {
            return Err(invalid("max-frame-size must be at least 512 bytes"));
        }
        if let Some(dialled) = &mut self.dialled {
            dialled.opened(&open);
        }
        self.peer_idle = idle;
        let most = open.max_frame_size.min(self.terms.max_frame_bytes);
        self.peer_frame_bytes = usize::try_from(most).unwrap_or(usize::MAX);
        if self.phase == Phase::Opening {
            self.open();
        }
        self.phase = Phase::Open;
        self.events.push_back(Event::Opened(open));
        Ok(())
    }

    fn on_session(
        &mut self,
        channel: u16,
        performative: Performative,
        part: Bytes,
    ) -> Result<(), Violation> {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return Err(Violation {
                condition: Condition::NotAllowed,
                why: "received a frame on a channel that has no session",
            });
        };
        if session.ending {
            if let Performative::End(_) = performative {
                self.sessions.remove(&channel);
                if self.dialled.is_some() {
                    self.events.push_back(Event::Left);
                }
            }
            return Ok(());
        }
        match performative {
            Performative::Attach(attach) => self.on_attach(channel, attach)?,
            Performative::Flow(flow) => self.on_flow(channel, &flow),
            Performative::Transfer(transfer) => self.on_transfer(channel, &transfer, part),
            Performative::Disposition(disposition) => self.on_disposition(channel, disposition),
            Performative::Detach(detach) => self.on_detach(channel, detach),
            Performative::End(_) => {
                session.flush(&mut self.out);
                session.say(&Performative::End(End::default()), &mut self.out);
                self.forget(channel);
                self.sessions.remove(&channel);
            }
            Performative::Open(_) | Performative::Begin(_) | Performative::Close(_) => {}
        }
        Ok(())
    }

    /// Ends a session over what its client did. The others go on.
    fn end(&mut self, channel: u16, condition: Condition, why: &str) {
        let error = Some(ErrorBody::new(condition, why));
        self.remember(error.as_ref());
        if let Some(session) = self.sessions.get_mut(&channel) {
            session.flush(&mut self.out);
            session.say(&Performative::End(End { error }), &mut self.out);
            session.ending = true;
        }
        self.forget(channel);
    }

    /// The links of a session are gone.
    fn forget(&mut self, channel: u16) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        for (handle, link) in std::mem::take(&mut session.links) {
            // A link that is not answered is somebody's affair already, unless it is one of our own questions.
            let asked = matches!(link, Link::Asked { .. }) && self.dialled.is_none();
            if asked || matches!(link, Link::In(_) | Link::Out(_)) {
                let link = LinkId { channel, handle };
                self.events.push_back(Event::Detached(link));
            }
        }
        session.unsettled.clear();
    }
}
