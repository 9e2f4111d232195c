//! Links: asked for, answered, taken over, gone. [AMQP10 2.6]

use super::{Connection, Event, LinkId, Violation};
use crate::amqp10::codec::{
    Attach, Condition, Detach, ErrorBody, Performative, ReceiverSettleMode, Role, Value,
};
use crate::amqp10::state::link::{Accepted, Incoming, Link, Outgoing};

impl Connection {
    pub(super) fn on_attach(&mut self, channel: u16, attach: Box<Attach>) -> Result<(), Violation> {
        let handle = attach.handle;
        let link = LinkId { channel, handle };
        if handle > self.terms.handle_max {
            return Err(Violation {
                condition: Condition::FramingError,
                why: "handle exceeds handle-max",
            });
        }
        let Some(session) = self.sessions.get_mut(&channel) else {
            return Ok(());
        };
        if session.links.contains_key(&handle) {
            self.end(channel, Condition::HandleInUse, "handle is already in use");
            return Ok(());
        }
        if handle > session.peer_handle_max {
            let why = "handle exceeds the handle-max in your begin frame";
            self.end(channel, Condition::NotAllowed, why);
            return Ok(());
        }
        // A link is its name and its direction: the newer attachment has it. [AMQP10 2.6.1]
        let same = |link: &Link| match link {
            Link::In(link) => attach.role == Role::Sender && link.name == attach.name,
            Link::Out(link) => attach.role == Role::Receiver && link.name == attach.name,
            Link::Asked { .. } | Link::Ending => false,
        };
        let older = session.links.iter().find(|(_, link)| same(link));
        if let Some(handle) = older.map(|(handle, _)| *handle) {
            let older = LinkId { channel, handle };
            let why = "link was taken over by another attach with the same name";
            self.detach(older, Some(ErrorBody::new(Condition::Stolen, why)));
        }
        let asked = Link::Asked {
            name: attach.name.clone(),
            role: attach.role,
            max_message_bytes: attach.max_message_size.unwrap_or(0),
            count: attach.initial_delivery_count.unwrap_or(0),
        };
        self.ended.remove(&link);
        if let Some(session) = self.sessions.get_mut(&channel) {
            session.links.insert(handle, asked);
            session.early.remove(&handle);
        }
        self.events.push_back(Event::Attached(link, attach));
        Ok(())
    }

    /// Accepts a link that was asked for.
    pub fn accept(&mut self, link: LinkId, accepted: Accepted) {
        self.accept_again(link, accepted, None, false);
    }

    /// Accepts a link whose earlier life goes on. `unsettled` are our deliveries of that life, for a client that asked for them;
    /// `incomplete`: there are more.
    pub fn accept_again(
        &mut self,
        link: LinkId,
        accepted: Accepted,
        unsettled: Option<Value>,
        incomplete: bool,
    ) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(Link::Asked {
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
        let most = u64::try_from(accepted.max_message_bytes).unwrap_or(u64::MAX);
        let attach = Attach {
            snd_settle_mode: accepted.snd_settle_mode,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: accepted.source.clone(),
            target: accepted.target.clone(),
            max_message_size: Some(most).filter(|it| *it > 0),
            unsettled,
            incomplete_unsettled: incomplete,
            ..Attach::new(&name, link.handle, own_role)
        };
        session.say(&Performative::Attach(Box::new(attach)), &mut self.out);
        let made = match role {
            Role::Sender => {
                let mut link = Incoming::new(name, &accepted);
                link.count = count;
                Link::In(link)
            }
            Role::Receiver => Link::Out(Outgoing::new(name, max_message_bytes)),
        };
        session.links.insert(link.handle, made);
        if role == Role::Sender {
            let flow = session.link_flow(link.handle);
            session.say(&Performative::Flow(flow), &mut self.out);
        }
        let early = session.early.remove(&link.handle);
        if let (Some(flow), Some(Link::Out(out))) = (early, session.links.get_mut(&link.handle)) {
            let credit = flow.link_credit.unwrap_or(0);
            out.grant(flow.delivery_count, credit, flow.drain);
            self.events.push_back(Event::Credit(link));
        }
    }

    /// Whether the client ended the last link under this handle itself, and not only this attachment of it.
    #[must_use]
    pub fn is_ended(&self, link: LinkId) -> bool {
        self.ended.contains(&link)
    }

    /// Refuses a link that was asked for: attached to nothing, and detached with the reason. [AMQP10 2.6.3]
    pub fn refuse(&mut self, link: LinkId, error: ErrorBody) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(Link::Asked { name, role, .. }) = session.links.get(&link.handle) else {
            return;
        };
        let own_role = match role {
            Role::Sender => Role::Receiver,
            Role::Receiver => Role::Sender,
        };
        let attach = Attach::new(name, link.handle, own_role);
        session.say(&Performative::Attach(Box::new(attach)), &mut self.out);
        let detach = Detach {
            handle: link.handle,
            closed: true,
            error: Some(error),
        };
        session.say(&Performative::Detach(detach), &mut self.out);
        session.links.insert(link.handle, Link::Ending);
    }

    /// Detaches a link for good.
    pub fn detach(&mut self, link: LinkId, error: Option<ErrorBody>) {
        self.remember(error.as_ref());
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let live = matches!(
            session.links.get(&link.handle),
            Some(Link::In(_) | Link::Out(_))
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
        session.say(&Performative::Detach(detach), &mut self.out);
        session.links.insert(link.handle, Link::Ending);
        session.unsettled.retain(|_, handle| *handle != link.handle);
        self.events.push_back(Event::Detached(link));
    }

    pub(super) fn on_detach(&mut self, channel: u16, detach: Detach) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        let handle = detach.handle;
        match session.links.remove(&handle) {
            None => self.end(
                channel,
                Condition::UnattachedHandle,
                "no link is attached to this handle",
            ),
            Some(Link::Ending) => {}
            Some(_) => {
                session.flush(&mut self.out);
                let answer = Detach {
                    handle,
                    closed: detach.closed,
                    error: None,
                };
                session.say(&Performative::Detach(answer), &mut self.out);
                session.unsettled.retain(|_, it| *it != handle);
                let link = LinkId { channel, handle };
                if detach.closed {
                    self.ended.insert(link);
                }
                self.events.push_back(Event::Detached(link));
            }
        }
    }
}
