//! Attaches and detaches links. [AMQP10 2.6]

use super::{Connection, Event, LinkId, ProtocolViolation};
use crate::amqp10::codec::{
    Attach, Condition, Detach, ErrorBody, Performative, ReceiverSettleMode, Role, Value,
};
use crate::amqp10::state::link::{Link, LinkParams, ReceiverLink, SenderLink};

impl Connection {
    pub(super) fn on_attach(
        &mut self,
        channel: u16,
        attach: Box<Attach>,
    ) -> Result<(), ProtocolViolation> {
        let handle = attach.handle;
        let link = LinkId { channel, handle };
        if handle > self.limits.handle_max {
            let description = "handle exceeds handle-max";
            return Err(ProtocolViolation::new(Condition::FramingError, description));
        }
        let Some(session) = self.sessions.get_mut(&channel) else {
            return Ok(());
        };
        if session.links.contains_key(&handle) {
            self.end_session(channel, Condition::HandleInUse, "handle is already in use");
            return Ok(());
        }
        if handle > session.peer_handle_max {
            let description = "handle exceeds the handle-max in your begin frame";
            self.end_session(channel, Condition::NotAllowed, description);
            return Ok(());
        }
        // Name and direction identify a link, and a newer attach steals it. [AMQP10 2.6.1]
        let same = |link: &Link| match link {
            Link::Receiver(link) => attach.role == Role::Sender && link.name == attach.name,
            Link::Sender(link) => attach.role == Role::Receiver && link.name == attach.name,
            Link::Attaching { .. } | Link::Detaching => false,
        };
        let older = session.links.iter().find(|(_, link)| same(link));
        if let Some(handle) = older.map(|(handle, _)| *handle) {
            let older = LinkId { channel, handle };
            let description = "link was taken over by another attach with the same name";
            self.detach(older, Some(ErrorBody::new(Condition::Stolen, description)));
        }
        let pending = Link::Attaching {
            name: attach.name.clone(),
            role: attach.role,
            max_message_bytes: attach.max_message_size.unwrap_or(0),
            delivery_count: attach.initial_delivery_count.unwrap_or(0),
        };
        self.closed_links.remove(&link);
        if let Some(session) = self.sessions.get_mut(&channel) {
            session.links.insert(handle, pending);
            session.early_flows.remove(&handle);
        }
        self.events.push_back(Event::Attached(link, attach));
        Ok(())
    }

    /// Accepts a pending attach.
    pub fn accept(&mut self, link: LinkId, params: LinkParams) {
        self.accept_resumed(link, params, None, false);
    }

    /// Accepts a pending attach with resumption state. `unsettled` is the local `unsettled` map,
    /// and `incomplete` is set if it was truncated.
    pub fn accept_resumed(
        &mut self,
        link: LinkId,
        params: LinkParams,
        unsettled: Option<Value>,
        incomplete: bool,
    ) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(&Link::Attaching {
            ref name,
            role,
            max_message_bytes,
            delivery_count: count,
        }) = session.links.get(&link.handle)
        else {
            return;
        };
        let name = name.clone();

        let max_bytes = u64::try_from(params.max_message_bytes).unwrap_or(u64::MAX);
        let attach = Attach {
            snd_settle_mode: params.snd_settle_mode,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: params.source.clone(),
            target: params.target.clone(),
            max_message_size: Some(max_bytes).filter(|bytes| *bytes > 0),
            unsettled,
            incomplete_unsettled: incomplete,
            ..Attach::new(&name, link.handle, role.opposite())
        };
        session.write(&Performative::Attach(Box::new(attach)), &mut self.out);
        let attached = match role {
            Role::Sender => Link::Receiver(ReceiverLink::new(name, count, &params)),
            Role::Receiver => Link::Sender(SenderLink::new(name, max_message_bytes)),
        };
        session.links.insert(link.handle, attached);
        if role == Role::Sender {
            session.write_link_flow(link.handle, &mut self.out);
        }
        let early_flow = session.early_flows.remove(&link.handle);
        if let (Some(flow), Some(Link::Sender(sender))) =
            (early_flow, session.links.get_mut(&link.handle))
        {
            sender.grant(&flow);
            self.events.push_back(Event::Credit(link));
        }
    }

    /// Returns whether the peer closed the last link with this handle permanently, instead of only
    /// detaching it.
    #[must_use]
    pub fn is_link_closed(&self, link: LinkId) -> bool {
        self.closed_links.contains(&link)
    }

    /// Rejects a pending attach: responds with null termini, then detaches with `error`.
    /// [AMQP10 2.6.3]
    pub fn refuse(&mut self, link: LinkId, error: ErrorBody) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(Link::Attaching { name, role, .. }) = session.links.get(&link.handle) else {
            return;
        };

        let attach = Attach::new(name, link.handle, role.opposite());
        session.write(&Performative::Attach(Box::new(attach)), &mut self.out);
        session.detach(link.handle, true, Some(error), &mut self.out);
        session.links.insert(link.handle, Link::Detaching);
    }

    /// Closes a link permanently. If we opened the connection, an `error` only detaches the link,
    /// because closing it would delete a durable subscription.
    pub fn detach(&mut self, link: LinkId, error: Option<ErrorBody>) {
        self.record_error(error.as_ref());
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let live = matches!(
            session.links.get(&link.handle),
            Some(Link::Receiver(_) | Link::Sender(_))
        );
        if !live {
            return;
        }
        let closed = error.is_none() || self.client.is_none();
        session.detach(link.handle, closed, error, &mut self.out);
        session.links.insert(link.handle, Link::Detaching);
        self.events.push_back(Event::Detached(link));
    }

    pub(super) fn on_detach(&mut self, channel: u16, detach: Detach) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        let handle = detach.handle;
        match session.links.remove(&handle) {
            None => self.end_unattached(channel),
            Some(Link::Detaching) => {}
            Some(_) => {
                session.detach(handle, detach.closed, None, &mut self.out);
                let link = LinkId { channel, handle };
                if detach.closed {
                    self.closed_links.insert(link);
                }
                self.events.push_back(Event::Detached(link));
            }
        }
    }
}
