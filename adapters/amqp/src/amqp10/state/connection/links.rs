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
            return Err(ProtocolViolation {
                condition: Condition::FramingError,
                description: "handle exceeds handle-max",
            });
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
            count: attach.initial_delivery_count.unwrap_or(0),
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
    pub fn accept(&mut self, link: LinkId, accepted: LinkParams) {
        self.accept_resumed(link, accepted, None, false);
    }

    /// Accepts a pending attach with resumption state. `unsettled` is the local `unsettled` map,
    /// and `incomplete` is set if it was truncated.
    pub fn accept_resumed(
        &mut self,
        link: LinkId,
        accepted: LinkParams,
        unsettled: Option<Value>,
        incomplete: bool,
    ) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(Link::Attaching {
            name,
            role,
            max_message_bytes,
            count,
        }) = session.links.remove(&link.handle)
        else {
            return;
        };
        let own_role = match role {
            Role::Sender => Role::Receiver,
            Role::Receiver => Role::Sender,
        };
        let max_bytes = u64::try_from(accepted.max_message_bytes).unwrap_or(u64::MAX);
        let attach = Attach {
            snd_settle_mode: accepted.snd_settle_mode,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: accepted.source.clone(),
            target: accepted.target.clone(),
            max_message_size: Some(max_bytes).filter(|bytes| *bytes > 0),
            unsettled,
            incomplete_unsettled: incomplete,
            ..Attach::new(&name, link.handle, own_role)
        };
        session.write(&Performative::Attach(Box::new(attach)), &mut self.out);
        let attached = match role {
            Role::Sender => {
                let mut link = ReceiverLink::new(name, &accepted);
                link.count = count;
                Link::Receiver(link)
            }
            Role::Receiver => Link::Sender(SenderLink::new(name, max_message_bytes)),
        };
        session.links.insert(link.handle, attached);
        if role == Role::Sender {
            let flow = session.link_flow(link.handle);
            session.write(&Performative::Flow(flow), &mut self.out);
        }
        let early_flow = session.early_flows.remove(&link.handle);
        if let (Some(flow), Some(Link::Sender(out))) =
            (early_flow, session.links.get_mut(&link.handle))
        {
            let credit = flow.link_credit.unwrap_or(0);
            out.grant(flow.delivery_count, credit, flow.drain);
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
        let own_role = match role {
            Role::Sender => Role::Receiver,
            Role::Receiver => Role::Sender,
        };
        let attach = Attach::new(name, link.handle, own_role);
        session.write(&Performative::Attach(Box::new(attach)), &mut self.out);
        let detach = Detach {
            handle: link.handle,
            closed: true,
            error: Some(error),
        };
        session.write(&Performative::Detach(detach), &mut self.out);
        session.links.insert(link.handle, Link::Detaching);
    }

    /// Closes a link permanently.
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
        session.flush(&mut self.out);
        let detach = Detach {
            handle: link.handle,
            closed: true,
            error,
        };
        session.write(&Performative::Detach(detach), &mut self.out);
        session.links.insert(link.handle, Link::Detaching);
        session.unsettled.retain(|_, handle| *handle != link.handle);
        self.events.push_back(Event::Detached(link));
    }

    pub(super) fn on_detach(&mut self, channel: u16, detach: Detach) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        let handle = detach.handle;
        match session.links.remove(&handle) {
            None => self.end_session(
                channel,
                Condition::UnattachedHandle,
                "no link is attached to this handle",
            ),
            Some(Link::Detaching) => {}
            Some(_) => {
                session.flush(&mut self.out);
                let response = Detach {
                    handle,
                    closed: detach.closed,
                    error: None,
                };
                session.write(&Performative::Detach(response), &mut self.out);
                session
                    .unsettled
                    .retain(|_, link_handle| *link_handle != handle);
                let link = LinkId { channel, handle };
                if detach.closed {
                    self.closed_links.insert(link);
                }
                self.events.push_back(Event::Detached(link));
            }
        }
    }
}
