//! The client side of a connection: SASL, `open`, and the sessions and links that we initiate.
//! [AMQP10 2.4.1] [AMQP10 2.5.1]
//!
//! ```text
//!  SASL header --> mechanisms --> outcome --> AMQP header --> open --> begin --> attach
//! ```
//!
//! Each peer chooses its own channel and handle numbers. This module translates the broker's
//! numbers to the local ones, which the rest of the state machine uses.

use std::collections::BTreeMap;
use std::fmt;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{Connection, Event, LinkId, NO_SESSION, Phase, ProtocolViolation};
use crate::amqp10::codec::{
    Attach, Begin, Condition, ErrorBody, Frame, Open, Performative, ProtocolHeader, Role, SaslCode,
    SaslFrame,
};
use crate::amqp10::state::ConnectionLimits;
use crate::amqp10::state::link::{Link, LinkParams, ReceiverLink, SenderLink};
use crate::amqp10::state::session::Session;

/// The credentials and the host name for a connection to a broker.
pub struct ClientLogin {
    /// The SASL mechanism. There is no fallback to another one.
    pub mechanism: Box<str>,
    /// The initial SASL response.
    pub response: Zeroizing<Vec<u8>>,
    /// The `hostname` for `open`.
    pub hostname: Option<Box<str>>,
}

impl fmt::Debug for ClientLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientLogin")
            .field("mechanism", &self.mechanism)
            .field("hostname", &self.hostname)
            .finish_non_exhaustive()
    }
}

/// The additional state of a connection that we opened.
#[derive(Debug)]
pub(super) struct ClientState {
    login: ClientLogin,
    /// The broker's `channel-max`.
    channel_max: u16,
    /// The channel at which the search for a free one starts.
    next_channel: u16,
    /// The broker's side of each session, by local channel.
    sessions: BTreeMap<u16, RemoteSession>,
    /// The error that ended the last link or session.
    last_error: Option<ErrorBody>,
    /// Whether we sent `last_error`.
    is_own_error: bool,
}

/// The broker's side of a session that we began.
#[derive(Debug, Default)]
struct RemoteSession {
    /// The broker's channel.
    channel: Option<u16>,
    /// The local handle for each of the broker's handles.
    handles: BTreeMap<u32, u32>,
    /// The parameters of the links whose `attach` the broker has not responded to.
    pending: BTreeMap<u32, LinkParams>,
}

impl RemoteSession {
    /// Translates a broker's handle. An unknown one maps to a handle that is never attached.
    fn handle(&self, remote_handle: u32) -> u32 {
        self.handles
            .get(&remote_handle)
            .copied()
            .unwrap_or(u32::MAX)
    }
}

impl ClientState {
    /// Returns the `hostname` for `open`.
    pub(super) fn hostname(&self) -> Option<Box<str>> {
        self.login.hostname.clone()
    }

    /// Records the limits from the broker's `open`.
    pub(super) const fn on_open(&mut self, open: &Open) {
        self.channel_max = open.channel_max;
    }
}

impl Connection {
    /// Creates the client side of a new connection, and queues the SASL header.
    #[must_use]
    pub fn dial(limits: ConnectionLimits, login: ClientLogin, now: Instant) -> Self {
        let mut connection = Self::new(limits, now);
        connection
            .out
            .extend_from_slice(ProtocolHeader::Sasl.as_bytes());
        connection.phase = Phase::AwaitingSaslHeader;
        connection.client = Some(Box::new(ClientState {
            login,
            channel_max: 0,
            next_channel: 0,
            sessions: BTreeMap::new(),
            last_error: None,
            is_own_error: false,
        }));
        connection
    }

    /// Returns the next unused channel within both peers' `channel-max`.
    fn free_channel(&self) -> Option<u16> {
        let client = self.client.as_ref()?;
        let max = client.channel_max.min(self.limits.channel_max);
        // Rotate through the channels, because events of a channel's last session may still be
        // queued.
        let mut channels = (client.next_channel..=max).chain(0..=max);
        channels.find(|channel| !self.sessions.contains_key(channel))
    }

    /// Returns whether another session can begin. A session that we ended counts until
    /// [`Event::SessionEnded`].
    #[must_use]
    pub fn can_begin_session(&self) -> bool {
        self.free_channel().is_some()
    }

    /// Begins a session and returns its channel. Returns `None` if no channel
    /// [is free](Self::can_begin_session).
    pub fn begin_session(&mut self) -> Option<u16> {
        let channel = self.free_channel()?;
        let placeholder = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: 0,
            outgoing_window: 0,
            handle_max: u32::MAX,
        };
        let other_bytes = self.window_bytes(None);
        let mut session = Session::new(channel, &placeholder, &self.limits);
        session.init_window(other_bytes);
        session.write_begin(None, self.limits.handle_max, &mut self.out);
        self.sessions.insert(channel, session);
        if let Some(client) = &mut self.client {
            client.next_channel = channel.saturating_add(1);
            client.sessions.insert(channel, RemoteSession::default());
        }
        Some(channel)
    }

    /// Attaches a link with a free handle. The result is [`Event::Attached`], or
    /// [`Event::Detached`] with an [error](Self::take_error). Returns `None` if the session does
    /// not exist or has no free handle.
    pub fn attach(&mut self, channel: u16, mut attach: Attach, credit: u32) -> Option<LinkId> {
        let remote = self.client.as_mut()?.sessions.get_mut(&channel)?;
        let session = self
            .sessions
            .get_mut(&channel)
            .filter(|session| !session.ending)?;
        let max = session.peer_handle_max.min(self.limits.handle_max);
        let handle = (0..=max).find(|handle| !session.links.contains_key(handle))?;
        attach.handle = handle;
        // Without a `max-message-size`, only `max_partial_bytes` limits a message.
        let max = attach.max_message_size.unwrap_or(u64::MAX);
        let params = LinkParams {
            source: None,
            target: None,
            max_message_bytes: usize::try_from(max).unwrap_or(usize::MAX),
            credit,
            snd_settle_mode: attach.snd_settle_mode,
        };
        remote.pending.insert(handle, params);
        let pending = Link::Attaching {
            name: attach.name.clone(),
            role: attach.role.opposite(),
            max_message_bytes: 0,
            delivery_count: 0,
        };
        session.links.insert(handle, pending);
        session.write(&Performative::Attach(Box::new(attach)), &mut self.out);
        Some(LinkId { channel, handle })
    }

    /// Takes the error that ended the last link or session.
    pub fn take_error(&mut self) -> Option<ErrorBody> {
        self.client.as_mut()?.last_error.take()
    }

    /// Returns whether we, and not the broker, ended the last link or session with an error.
    #[must_use]
    pub fn is_own_error(&self) -> bool {
        self.client.iter().any(|client| client.is_own_error)
    }

    /// Ends all sessions. The broker processes earlier frames before it confirms the end.
    pub fn end_sessions(&mut self) {
        let channels: Vec<u16> = self.sessions.keys().copied().collect();
        for channel in channels {
            self.close_session(channel);
        }
    }

    /// Ends one session.
    pub fn close_session(&mut self, channel: u16) {
        let session = self.sessions.get_mut(&channel);
        if let Some(session) = session.filter(|session| !session.ending) {
            session.end(None, &mut self.out);
        }
    }

    /// Returns whether an [`Event::SessionEnded`] is outstanding for a session that we ended.
    #[must_use]
    pub fn has_ending_sessions(&self) -> bool {
        self.sessions.values().any(|session| session.ending)
    }

    /// Returns whether all sessions have ended.
    #[must_use]
    pub fn sessions_ended(&self) -> bool {
        self.is_closed() || self.sessions.is_empty()
    }

    /// Reads the broker's protocol header.
    pub(super) fn read_broker_header(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<bool, ProtocolViolation> {
        let (expected, next) = match self.phase {
            Phase::AwaitingSaslHeader => (ProtocolHeader::Sasl, Phase::AwaitingMechanisms),
            _ => (ProtocolHeader::Amqp, Phase::AwaitingBrokerOpen),
        };
        if input.starts_with(b"AMQP\0\0\x09\x01") {
            let description = "the broker speaks AMQP 0-9-1, not 1.0; set `protocol = \"amqp091\"` \
                               in its `[[broker]]` table";
            return Err(ProtocolViolation::new(Condition::FramingError, description));
        }
        match ProtocolHeader::take(input) {
            Ok(None) => return Ok(false),
            Ok(Some(header)) if header == expected => {}
            Ok(Some(_)) | Err(_) => {
                let description = "the broker does not support AMQP 1.0 with SASL";
                return Err(ProtocolViolation::new(Condition::FramingError, description));
            }
        }
        self.phase = next;
        if next == Phase::AwaitingBrokerOpen {
            self.send_open();
        }
        Ok(true)
    }

    /// Handles a SASL frame from the broker.
    pub(super) fn on_broker_sasl(&mut self, frame: &Frame) -> Result<bool, ProtocolViolation> {
        let unexpected = ProtocolViolation {
            condition: Condition::FramingError,
            description: "unexpected SASL frame; challenges are not supported",
        };
        let sasl = SaslFrame::decode(&frame.body).map_err(|_| unexpected)?;
        let Some(client) = &mut self.client else {
            return Err(unexpected);
        };
        let login = &mut client.login;
        let (condition, description) = match (self.phase, sasl) {
            (Phase::AwaitingMechanisms, SaslFrame::Mechanisms(offered)) => {
                if offered.contains(&login.mechanism) {
                    let response = std::mem::take(&mut login.response);
                    let init = SaslFrame::Init {
                        mechanism: login.mechanism.clone(),
                        response: Some(Bytes::copy_from_slice(&response)),
                    };
                    init.encode(&mut self.out);
                    self.phase = Phase::AwaitingSaslOutcome;
                    return Ok(true);
                }
                let description = "the broker does not offer the configured SASL mechanism";
                (Condition::UnauthorizedAccess, description)
            }
            (Phase::AwaitingSaslOutcome, SaslFrame::Outcome(SaslCode::Ok)) => {
                self.out.extend_from_slice(ProtocolHeader::Amqp.as_bytes());
                self.phase = Phase::AwaitingAmqpHeader;
                return Ok(true);
            }
            (Phase::AwaitingSaslOutcome, SaslFrame::Outcome(SaslCode::Auth)) => {
                let description = "the broker rejected the credentials";
                (Condition::UnauthorizedAccess, description)
            }
            (Phase::AwaitingSaslOutcome, SaslFrame::Outcome(_)) => (
                Condition::InternalError,
                "authentication failed with a system error on the broker",
            ),
            _ => return Err(unexpected),
        };
        self.phase = Phase::Closed;
        let error = Some(ErrorBody::new(condition, description));
        self.events.push_back(Event::Closed(error));
        Ok(true)
    }

    /// Handles a performative from the broker on an open connection.
    pub(super) fn on_broker_performative(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: Bytes,
    ) -> Result<(), ProtocolViolation> {
        match performative {
            Performative::Begin(begin) => {
                let local_channel = begin.remote_channel.unwrap_or(u16::MAX);
                let client = self.client.as_mut();
                let remote = client.and_then(|client| client.sessions.get_mut(&local_channel));
                let remote = remote.filter(|remote| remote.channel.is_none());
                let (Some(remote), Some(session)) = (remote, self.sessions.get_mut(&local_channel))
                else {
                    let description = "received begin for a session that was not requested";
                    return Err(ProtocolViolation::new(Condition::IllegalState, description));
                };
                remote.channel = Some(channel);
                session.on_begin(&begin);
                Ok(())
            }
            other => {
                let mut remote = self.client.iter().flat_map(|client| &client.sessions);
                let remote = remote.find(|(_, remote)| remote.channel == Some(channel));
                let Some(local_channel) = remote.map(|(channel, _)| *channel) else {
                    return Err(NO_SESSION);
                };
                self.on_client_session(local_channel, other, payload)
            }
        }
    }

    /// Translates the broker's handle to the local one, and records the error of a `detach` or
    /// `end`.
    fn on_client_session(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: Bytes,
    ) -> Result<(), ProtocolViolation> {
        let mut performative = match performative {
            Performative::Attach(attach) => {
                self.on_attach_response(channel, attach);
                return Ok(());
            }
            other => other,
        };
        let Some(client) = &mut self.client else {
            return Ok(());
        };
        let Some(remote) = client.sessions.get_mut(&channel) else {
            return Ok(());
        };
        let mut pending_handles = Vec::new();
        match &mut performative {
            Performative::Flow(flow) => {
                flow.handle = flow.handle.map(|handle| remote.handle(handle));
            }
            Performative::Transfer(transfer) => {
                transfer.handle = remote.handle(transfer.handle);
                // Neither field is needed to settle the message. Ending the link over one of them
                // would only make the broker send the message again.
                transfer.delivery_tag.get_or_insert_default();
                transfer.resume = false;
            }
            Performative::Detach(detach) => {
                let handle = remote.handle(detach.handle);
                remote.handles.remove(&detach.handle);
                remote.pending.remove(&handle);
                client.last_error = detach.error.clone();
                client.is_own_error = false;
                detach.handle = handle;
            }
            Performative::End(error) => {
                client.last_error = error.clone();
                client.is_own_error = false;
                pending_handles.extend(std::mem::take(&mut remote.pending).into_keys());
                client.sessions.remove(&channel);
            }
            _ => {}
        }
        // Some brokers end the whole session to reject a link. Report these links before
        // `SessionEnded`, after which the channel may be reused.
        for handle in pending_handles {
            let link = LinkId { channel, handle };
            self.events.push_back(Event::Detached(link));
        }
        self.on_session(channel, performative, payload)
    }

    /// Handles the broker's response to our `attach`.
    fn on_attach_response(&mut self, channel: u16, attach: Box<Attach>) {
        let client = self.client.as_mut();
        let remote = client.and_then(|client| client.sessions.get_mut(&channel));
        let (Some(remote), Some(session)) = (remote, self.sessions.get_mut(&channel)) else {
            return;
        };
        if session.ending {
            return;
        }
        let pending = session.links.iter().find(|(_, link)| {
            matches!(link, Link::Attaching { name, role, .. }
                if *name == attach.name && *role == attach.role)
        });
        let Some(handle) = pending.map(|(handle, _)| *handle) else {
            let description = "received attach for a link that was not requested";
            return self.end_session(channel, Condition::NotAllowed, description);
        };
        remote.handles.retain(|_, local| *local != handle);
        remote.handles.insert(attach.handle, handle);
        let is_refused = match attach.role {
            Role::Sender => attach.source.is_none(),
            Role::Receiver => attach.target.is_none(),
        };
        if is_refused {
            // The error follows in a `detach`. [AMQP10 2.6.3]
            return;
        }
        let Some(params) = remote.pending.remove(&handle) else {
            return;
        };
        let link = match attach.role {
            Role::Sender => {
                let count = attach.initial_delivery_count.unwrap_or(0);
                Link::Receiver(ReceiverLink::new(attach.name.clone(), count, &params))
            }
            Role::Receiver => Link::Sender(SenderLink::new(
                attach.name.clone(),
                attach.max_message_size.unwrap_or(0),
            )),
        };
        session.links.insert(handle, link);
        if attach.role == Role::Sender && params.credit > 0 {
            session.write_link_flow(handle, &mut self.out);
        }
        let link = LinkId { channel, handle };
        self.events.push_back(Event::Attached(link, attach));
    }

    /// Records the error with which we end a link or session.
    pub(super) fn record_error(&mut self, error: Option<&ErrorBody>) {
        if let (Some(client), Some(error)) = (&mut self.client, error) {
            client.last_error = Some(error.clone());
            client.is_own_error = true;
        }
    }
}
