//! A connection that we open: header, login, open, a session, and the links that we ask for. [AMQP10 2.4.1] [AMQP10 2.5.1]
//!
//! ```text
//!  header ──> mechanisms ──> outcome ──> header ──> open ──> begin ──> attach ──> the rest as with everybody
//! ```
//!
//! Each side numbers its channels and handles itself. What the broker says is put under our numbers here, and the rest of the
//! machine knows no others.

use std::collections::BTreeMap;
use std::fmt;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{Connection, Event, LinkId, Phase, Violation};
use crate::amqp10::codec::{
    Attach, Begin, Condition, End, ErrorBody, Frame, Header, Open, Performative,
    ReceiverSettleMode, Role, SaslCode, SaslFrame,
};
use crate::amqp10::state::Terms;
use crate::amqp10::state::link::{Accepted, Incoming, Link, Outgoing};
use crate::amqp10::state::session::Session;

/// How we get in, and where.
pub struct Calling {
    /// The one way to log in; no other is taken instead.
    pub mechanism: Box<str>,
    /// What it says.
    pub response: Zeroizing<Vec<u8>>,
    /// Whom we want to talk to.
    pub hostname: Option<Box<str>>,
}

impl fmt::Debug for Calling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Calling")
            .field("mechanism", &self.mechanism)
            .field("hostname", &self.hostname)
            .finish_non_exhaustive()
    }
}

/// What only a connection of ours knows.
#[derive(Debug)]
pub(super) struct Dialled {
    calling: Calling,
    /// Highest channel that the broker takes.
    channel_max: u16,
    /// Where the next session is looked for a place.
    next: u16,
    /// By our channel.
    sessions: BTreeMap<u16, Ours>,
    /// Why the last link or session ended.
    reason: Option<ErrorBody>,
}

/// The broker's half of a session that we began.
#[derive(Debug, Default)]
struct Ours {
    /// Its channel.
    channel: Option<u16>,
    /// Its handles, and ours for the same links.
    handles: BTreeMap<u32, u32>,
    /// On what terms we asked for links that it has not answered.
    asked: BTreeMap<u32, Accepted>,
}

impl Ours {
    /// Our handle for one of the broker's. One that is nowhere attached stays so.
    fn handle(&self, theirs: u32) -> u32 {
        self.handles.get(&theirs).copied().unwrap_or(u32::MAX)
    }
}

impl Dialled {
    /// Whom we want to talk to.
    pub(super) fn hostname(&self) -> Option<Box<str>> {
        self.calling.hostname.clone()
    }

    /// What the broker says of itself.
    pub(super) const fn opened(&mut self, open: &Open) {
        self.channel_max = open.channel_max;
    }
}

impl Connection {
    /// A connection that we open, with the first bytes ready to go.
    #[must_use]
    pub fn dial(terms: Terms, calling: Calling, now: Instant) -> Self {
        let mut made = Self::new(terms, now);
        made.out.extend_from_slice(Header::Sasl.as_bytes());
        made.phase = Phase::Calling;
        made.dialled = Some(Box::new(Dialled {
            calling,
            channel_max: 0,
            next: 0,
            sessions: BTreeMap::new(),
            reason: None,
        }));
        made
    }

    /// The next channel without a session, of those that both sides take.
    fn free_channel(&self) -> Option<u16> {
        let dialled = self.dialled.as_ref()?;
        let most = dialled.channel_max.min(self.terms.channel_max);
        // In turn: what was said of the last session there may not be heard yet.
        let mut all = (dialled.next..=most).chain(0..=most);
        all.find(|it| !self.sessions.contains_key(it))
    }

    /// Whether there may be another session. One that we ended counts until [`Event::Left`].
    #[must_use]
    pub fn can_begin(&self) -> bool {
        self.free_channel().is_some()
    }

    /// Begins a session, and gives its channel; `None` while there [can](Self::can_begin) be no other one.
    pub fn begin(&mut self) -> Option<u16> {
        let channel = self.free_channel()?;
        let unknown = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: 0,
            outgoing_window: 0,
            handle_max: u32::MAX,
        };
        let beside = self.ahead_bytes(None);
        let mut session = Session::new(channel, &unknown, &self.terms);
        session.make_room(beside);
        let mut begin = session.begin(self.terms.handle_max);
        if let Performative::Begin(begin) = &mut begin {
            begin.remote_channel = None;
        }
        session.say(&begin, &mut self.out);
        self.sessions.insert(channel, session);
        if let Some(dialled) = &mut self.dialled {
            dialled.next = channel.saturating_add(1);
            dialled.sessions.insert(channel, Ours::default());
        }
        Some(channel)
    }

    /// Asks for a link on a session of ours, under a handle that is free. The answer is [`Event::Attached`], or
    /// [`Event::Detached`] with a [`reason`](Self::reason). `None` when there is no session, or it has no room for a link.
    pub fn attach(&mut self, channel: u16, mut attach: Attach, credit: u32) -> Option<LinkId> {
        let ours = self.dialled.as_mut()?.sessions.get_mut(&channel)?;
        let session = self.sessions.get_mut(&channel).filter(|it| !it.ending)?;
        let most = session.peer_handle_max.min(self.terms.handle_max);
        let handle = (0..=most).find(|it| !session.links.contains_key(it))?;
        attach.handle = handle;
        session.receiver_first &= attach.rcv_settle_mode == ReceiverSettleMode::First;
        // Without a bound of its own a message has that of all that have not come whole.
        let most = attach.max_message_size.unwrap_or(u64::MAX);
        let terms = Accepted {
            source: None,
            target: None,
            max_message_bytes: usize::try_from(most).unwrap_or(usize::MAX),
            credit,
            snd_settle_mode: attach.snd_settle_mode,
        };
        ours.asked.insert(handle, terms);
        let asked = Link::Asked {
            name: attach.name.clone(),
            role: other(attach.role),
            max_message_bytes: 0,
            count: 0,
        };
        session.links.insert(handle, asked);
        session.say(&Performative::Attach(Box::new(attach)), &mut self.out);
        Some(LinkId { channel, handle })
    }

    /// Why the last link, or the session with it, ended.
    pub fn reason(&mut self) -> Option<ErrorBody> {
        self.dialled.as_mut()?.reason.take()
    }

    /// Ends every session: what was said on it is heard before the end.
    pub fn leave(&mut self) {
        let channels: Vec<u16> = self.sessions.keys().copied().collect();
        for channel in channels {
            self.leave_session(channel);
        }
    }

    /// Ends one of them.
    pub fn leave_session(&mut self, channel: u16) {
        let session = self.sessions.get_mut(&channel);
        if let Some(session) = session.filter(|it| !it.ending) {
            session.flush(&mut self.out);
            session.say(&Performative::End(End::default()), &mut self.out);
            session.ending = true;
        }
    }

    /// Whether a session that we ended has yet to be [`Event::Left`].
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.sessions.values().any(|it| it.ending)
    }

    /// Whether every session is over.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.is_over() || self.sessions.is_empty()
    }

    /// The broker's half of a header.
    pub(super) fn header_back(&mut self, input: &mut BytesMut) -> Result<bool, Violation> {
        let (wanted, next) = match self.phase {
            Phase::Calling => (Header::Sasl, Phase::Choosing),
            _ => (Header::Amqp, Phase::Awaiting),
        };
        match Header::take(input) {
            Ok(None) => return Ok(false),
            Ok(Some(header)) if header == wanted => {}
            Ok(Some(_)) | Err(_) => {
                return Err(Violation {
                    condition: Condition::FramingError,
                    why: "the broker does not support AMQP 1.0 with SASL",
                });
            }
        }
        self.phase = next;
        if next == Phase::Awaiting {
            self.open();
        }
        Ok(true)
    }

    /// The broker's half of the login.
    pub(super) fn login_back(&mut self, frame: &Frame) -> Result<bool, Violation> {
        let strange = Violation {
            condition: Condition::FramingError,
            why: "unexpected SASL frame; challenges are not supported",
        };
        let said = SaslFrame::decode(&frame.body).map_err(|_| strange)?;
        let Some(dialled) = &mut self.dialled else {
            return Err(strange);
        };
        let calling = &mut dialled.calling;
        let (condition, why) = match (self.phase, said) {
            (Phase::Choosing, SaslFrame::Mechanisms(offered)) => {
                if offered.contains(&calling.mechanism) {
                    let response = std::mem::take(&mut calling.response);
                    let init = SaslFrame::Init {
                        mechanism: calling.mechanism.clone(),
                        response: Some(Bytes::copy_from_slice(&response)),
                    };
                    init.encode(&mut self.out);
                    self.phase = Phase::Judged;
                    return Ok(true);
                }
                let why = "the broker does not offer the configured SASL mechanism";
                (Condition::UnauthorizedAccess, why)
            }
            (Phase::Judged, SaslFrame::Outcome(SaslCode::Ok)) => {
                self.out.extend_from_slice(Header::Amqp.as_bytes());
                self.phase = Phase::Greeting;
                return Ok(true);
            }
            (Phase::Judged, SaslFrame::Outcome(SaslCode::Auth)) => {
                let why = "the broker rejected the credentials";
                (Condition::UnauthorizedAccess, why)
            }
            (Phase::Judged, SaslFrame::Outcome(_)) => (
                Condition::InternalError,
                "authentication failed with a system error on the broker",
            ),
            _ => return Err(strange),
        };
        self.phase = Phase::Over;
        let error = Some(ErrorBody::new(condition, why));
        self.events.push_back(Event::Closed(error));
        Ok(true)
    }

    /// What the broker says on an open connection, or to open it.
    pub(super) fn heard(
        &mut self,
        channel: u16,
        performative: Performative,
        part: Bytes,
    ) -> Result<(), Violation> {
        let not_now = |why| Violation {
            condition: Condition::IllegalState,
            why,
        };
        match (self.phase, performative) {
            (_, Performative::Close(close)) => {
                self.close(None);
                self.events.push_back(Event::Closed(close.error));
                Ok(())
            }
            (Phase::Awaiting, Performative::Open(open)) => self.on_open(open),
            (Phase::Awaiting, _) => Err(not_now("the first frame must be open")),
            (_, Performative::Open(_)) => Err(not_now("duplicate open frame")),
            (_, Performative::Begin(begin)) => {
                let asked = begin.remote_channel.unwrap_or(u16::MAX);
                let dialled = self.dialled.as_mut();
                let ours = dialled.and_then(|it| it.sessions.get_mut(&asked));
                let ours = ours.filter(|it| it.channel.is_none());
                let (Some(ours), Some(session)) = (ours, self.sessions.get_mut(&asked)) else {
                    return Err(not_now(
                        "received begin for a session that was not requested",
                    ));
                };
                ours.channel = Some(channel);
                session.answered(&begin);
                Ok(())
            }
            (_, other) => {
                let mut ours = self.dialled.iter().flat_map(|it| &it.sessions);
                let ours = ours.find(|(_, ours)| ours.channel == Some(channel));
                let Some(ours) = ours.map(|(channel, _)| *channel) else {
                    return Err(Violation {
                        condition: Condition::NotAllowed,
                        why: "received a frame on a channel that has no session",
                    });
                };
                self.on_our_session(ours, other, part)
            }
        }
    }

    /// Puts our handle in place of the broker's, and remembers why something ended.
    fn on_our_session(
        &mut self,
        channel: u16,
        performative: Performative,
        part: Bytes,
    ) -> Result<(), Violation> {
        let mut performative = match performative {
            Performative::Attach(attach) => {
                self.on_answer(channel, attach);
                return Ok(());
            }
            other => other,
        };
        let Some(dialled) = &mut self.dialled else {
            return Ok(());
        };
        let Some(ours) = dialled.sessions.get_mut(&channel) else {
            return Ok(());
        };
        let mut unanswered = Vec::new();
        match &mut performative {
            Performative::Flow(flow) => {
                flow.handle = flow.handle.map(|it| ours.handle(it));
            }
            Performative::Transfer(transfer) => {
                transfer.handle = ours.handle(transfer.handle);
            }
            Performative::Detach(detach) => {
                let handle = ours.handle(detach.handle);
                ours.handles.remove(&detach.handle);
                ours.asked.remove(&handle);
                dialled.reason = detach.error.clone();
                detach.handle = handle;
            }
            Performative::End(end) => {
                dialled.reason = end.error.clone();
                unanswered.extend(std::mem::take(&mut ours.asked).into_keys());
                dialled.sessions.remove(&channel);
            }
            _ => {}
        }
        // Some brokers end the whole session over a link that they will not have. [amqp 4]
        // Told before `Left`, after which the channel may be that of another link.
        for handle in unanswered {
            let link = LinkId { channel, handle };
            self.events.push_back(Event::Detached(link));
        }
        self.on_session(channel, performative, part)
    }

    /// The broker answers one of our links.
    fn on_answer(&mut self, channel: u16, attach: Box<Attach>) {
        let dialled = self.dialled.as_mut();
        let ours = dialled.and_then(|it| it.sessions.get_mut(&channel));
        let (Some(ours), Some(session)) = (ours, self.sessions.get_mut(&channel)) else {
            return;
        };
        if session.ending {
            return;
        }
        let asked = session.links.iter().find(|(_, link)| {
            matches!(link, Link::Asked { name, role, .. }
                if *name == attach.name && *role == attach.role)
        });
        let Some(handle) = asked.map(|(handle, _)| *handle) else {
            let why = "received attach for a link that was not requested";
            return self.end(channel, Condition::NotAllowed, why);
        };
        ours.handles.retain(|_, it| *it != handle);
        ours.handles.insert(attach.handle, handle);
        let refused = match attach.role {
            Role::Sender => attach.source.is_none(),
            Role::Receiver => attach.target.is_none(),
        };
        if refused {
            // Why comes with the detach that follows. [AMQP10 2.6.3]
            return;
        }
        let Some(terms) = ours.asked.remove(&handle) else {
            return;
        };
        let made = match attach.role {
            Role::Sender => {
                let mut link = Incoming::new(attach.name.clone(), &terms);
                link.count = attach.initial_delivery_count.unwrap_or(0);
                Link::In(link)
            }
            Role::Receiver => Link::Out(Outgoing::new(
                attach.name.clone(),
                attach.max_message_size.unwrap_or(0),
            )),
        };
        session.links.insert(handle, made);
        if attach.role == Role::Sender {
            let flow = session.link_flow(handle);
            session.say(&Performative::Flow(flow), &mut self.out);
        }
        let link = LinkId { channel, handle };
        self.events.push_back(Event::Attached(link, attach));
    }

    /// Keeps the reason of an end that we bring about ourselves.
    pub(super) fn remember(&mut self, error: Option<&ErrorBody>) {
        if let (Some(dialled), Some(error)) = (&mut self.dialled, error) {
            dialled.reason = Some(error.clone());
        }
    }
}

const fn other(role: Role) -> Role {
    match role {
        Role::Sender => Role::Receiver,
        Role::Receiver => Role::Sender,
    }
}
