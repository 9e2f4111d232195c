//! Messages in both directions, and what becomes of them. [AMQP10 2.6.7] [AMQP10 2.6.12]

use bytes::Bytes;

use super::{Connection, Event, LinkId};
use crate::amqp10::codec::{
    Condition, DeliveryState, Disposition, ErrorBody, Flow, Performative, Role, Transfer,
};
use crate::amqp10::state::link::{Broken, Delivery, Link, Outgoing, Tag, Taken, is_terminal};
use crate::amqp10::state::session::Session;

impl Connection {
    pub(super) fn on_flow(&mut self, channel: u16, flow: &Flow) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        session.window(flow);
        let Some(handle) = flow.handle else {
            if flow.echo {
                session.say(&Performative::Flow(session.flow()), &mut self.out);
            }
            return;
        };
        match session.links.get_mut(&handle) {
            None => {
                self.end(
                    channel,
                    Condition::UnattachedHandle,
                    "no link is attached to this handle",
                );
                return;
            }
            Some(Link::Out(link)) => {
                link.grant(
                    flow.delivery_count,
                    flow.link_credit.unwrap_or(0),
                    flow.drain,
                );
                let link = LinkId { channel, handle };
                self.events.push_back(Event::Credit(link));
            }
            // It holds as soon as the link is answered. [amqp 20 B-17]
            Some(Link::Asked { .. }) => {
                session.early.insert(handle, flow.clone());
            }
            Some(Link::In(_) | Link::Ending) => {}
        }
        if flow.echo {
            // Without an echo of its own: nobody answers an answer.
            let flow = session.link_flow(handle);
            session.say(&Performative::Flow(flow), &mut self.out);
        }
    }

    pub(super) fn on_transfer(&mut self, channel: u16, transfer: &Transfer, part: Bytes) {
        let held: usize = self.partial_bytes();
        let beside = self.ahead_bytes(Some(channel));
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        if !session.transferred(part.len()) {
            let why = "transfer exceeds the session's incoming-window";
            return self.end(channel, Condition::WindowViolation, why);
        }
        if !self.full {
            session.renew(beside, &mut self.out);
        }
        let handle = transfer.handle;
        let link = LinkId { channel, handle };
        let taken = match session.links.get_mut(&handle) {
            None => {
                let why = "no link is attached to this handle";
                return self.end(channel, Condition::UnattachedHandle, why);
            }
            Some(other @ (Link::Ending | Link::Asked { .. } | Link::Out(_))) => {
                // Numbers go on through what is passed over.
                let next = transfer.delivery_id.map(|id| id.wrapping_add(1));
                session.next_delivery = next.or(session.next_delivery);
                if matches!(other, Link::Ending) {
                    return;
                }
                let why = "received a transfer on a link where the peer is the receiver";
                Err(Broken(Condition::NotAllowed, why))
            }
            Some(Link::In(incoming)) => {
                if incoming.is_between()
                    && let Some(id) = transfer.delivery_id
                {
                    let expected = session.next_delivery.replace(id.wrapping_add(1));
                    if expected.is_some_and(|expected| expected != id) {
                        let why = "delivery-id is not consecutive";
                        return self.end(channel, Condition::InvalidField, why);
                    }
                }
                if transfer.more && held.saturating_add(part.len()) > self.terms.max_partial_bytes {
                    let why = "incomplete multi-frame messages exceed the buffer limit";
                    Err(Broken(Condition::ResourceLimitExceeded, why))
                } else {
                    incoming.take(transfer, part)
                }
            }
        };
        match taken {
            Ok(Taken::Nothing) if transfer.aborted => {
                // It used up credit, and nobody will settle it.
                if let Some(session) = self.sessions.get_mut(&channel)
                    && let Some(Link::In(incoming)) = session.links.get_mut(&handle)
                    && incoming.renew()
                {
                    let flow = session.link_flow(handle);
                    session.say(&Performative::Flow(flow), &mut self.out);
                }
            }
            Ok(Taken::Nothing) => {}
            Ok(Taken::Grown) => self.events.push_back(Event::Grown(link)),
            Ok(Taken::Part(part, outcome)) => {
                self.events.push_back(Event::Part(link, part));
                if let Some((id, state)) = outcome {
                    self.settle_number(link, id, false, state);
                }
            }
            Ok(Taken::Whole(delivery)) => {
                self.events.push_back(Event::Delivered(link, delivery));
            }
            Err(Broken(condition, why)) => {
                self.detach(link, Some(ErrorBody::new(condition, why)));
                // One that was not answered yet has nothing to detach.
                if let Some(session) = self.sessions.get_mut(&channel)
                    && matches!(session.links.get(&handle), Some(Link::Asked { .. }))
                {
                    self.refuse(link, ErrorBody::new(condition, why));
                }
            }
        }
    }

    pub(super) fn partial_bytes(&self) -> usize {
        let links = self.sessions.values().flat_map(|it| it.links.values());
        links
            .map(|link| match link {
                Link::In(link) => link.partial_bytes(),
                Link::Asked { .. } | Link::Out(_) | Link::Ending => 0,
            })
            .sum()
    }

    pub(super) fn on_disposition(&mut self, channel: u16, disposition: Disposition) {
        // What a sender forgets of its own deliveries changes nothing here: we settle first.
        if disposition.role == Role::Sender {
            return;
        }
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        let ends = disposition.state.as_ref().is_some_and(is_terminal);
        if !(ends || disposition.settled) {
            return;
        }
        let last = disposition.last.unwrap_or(disposition.first);
        for (id, handle) in session.unsettled_between(disposition.first, last) {
            session.unsettled.remove(&id);
            if let Some(Link::Out(link)) = session.links.get_mut(&handle) {
                link.unsettled = link.unsettled.saturating_sub(1);
            }
            if let Some(state) = disposition.state.clone().filter(|_| !disposition.settled) {
                // It waits for us to forget the delivery first.
                session.dispose(Role::Sender, id, id, state, &mut self.out);
            }
            let link = LinkId { channel, handle };
            let state = disposition.state.clone();
            self.events.push_back(Event::Settled(link, id, state));
        }
    }

    /// Says what became of a delivery, and gives its place free.
    pub fn settle(&mut self, link: LinkId, delivery: &Delivery, state: DeliveryState) {
        self.settle_number(link, delivery.id, delivery.settled, state);
    }

    fn settle_number(&mut self, link: LinkId, id: u32, settled: bool, state: DeliveryState) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        // A link that is gone, or another one under its handle: the client has forgotten the delivery.
        let Some(Link::In(incoming)) = session.links.get_mut(&link.handle) else {
            return;
        };
        if let Some(outcome) = incoming.early_outcome(id) {
            *outcome = Some(state);
            return;
        }
        let free = incoming.release();
        if !incoming.take_forgotten(id) && !settled {
            session.settle(id, state, &mut self.out);
        }
        if free {
            let flow = session.link_flow(link.handle);
            session.say(&Performative::Flow(flow), &mut self.out);
        }
    }

    /// Withdraws the credit of a receiving link. Transfers that are under way are still taken.
    pub fn withdraw_credit(&mut self, link: LinkId) {
        self.set_paused(link, true);
    }

    /// Grants credit again after [`withdraw_credit`](Self::withdraw_credit).
    pub fn restore_credit(&mut self, link: LinkId) {
        self.set_paused(link, false);
    }

    fn set_paused(&mut self, link: LinkId, paused: bool) {
        if let Some(session) = self.sessions.get_mut(&link.channel)
            && !session.ending
            && let Some(Link::In(incoming)) = session.links.get_mut(&link.handle)
            && std::mem::replace(&mut incoming.paused, paused) != paused
        {
            incoming.renew();
            let flow = session.link_flow(link.handle);
            session.say(&Performative::Flow(flow), &mut self.out);
        }
    }

    /// How many messages a link takes now.
    #[must_use]
    pub fn credit(&self, link: LinkId) -> u32 {
        match self.link(link) {
            Some(Link::Out(it))
                if it.unsettled < self.terms.max_unsettled && it.sending.is_empty() =>
            {
                it.credit
            }
            _ => 0,
        }
    }

    /// Sends a message on a link with credit, and gives its number. `None`: there is no credit, or the message is larger than
    /// the link takes.
    pub fn send(&mut self, link: LinkId, message: Bytes, settled: bool) -> Option<u32> {
        self.send_as(link, message, settled, None)
    }

    /// The same, under a name that outlives the link.
    pub fn send_as(
        &mut self,
        link: LinkId,
        message: Bytes,
        settled: bool,
        tag: Option<Tag>,
    ) -> Option<u32> {
        if self.credit(link) == 0 || !self.fits(link, message.len()) {
            return None;
        }
        let session = self.sessions.get_mut(&link.channel)?;
        let id = session.send(link.handle, message, settled, tag);
        session.pump(self.peer_frame_bytes, &mut self.out);
        id
    }

    /// Whether the client takes messages of this size on a link.
    #[must_use]
    pub fn fits(&self, link: LinkId, bytes: usize) -> bool {
        match self.link(link) {
            Some(Link::Out(it)) => {
                it.max_message_bytes == 0 || bytes as u64 <= it.max_message_bytes
            }
            _ => false,
        }
    }

    /// Whether a link's client waits to hear that there is nothing more.
    #[must_use]
    pub fn drains(&self, link: LinkId) -> bool {
        // What waits for the window of the session has to go first.
        let goes = |it: &Outgoing| it.sending.is_empty() && self.is_open(link);
        matches!(self.link(link), Some(Link::Out(it)) if it.drain && it.credit > 0 && goes(it))
    }

    /// Whether the session of a link takes a frame of a message now.
    #[must_use]
    pub fn is_open(&self, link: LinkId) -> bool {
        self.sessions
            .get(&link.channel)
            .is_some_and(Session::is_open)
    }

    /// There is nothing more for a client that wants to know: its credit is used up.
    pub fn drained(&mut self, link: LinkId) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(Link::Out(outgoing)) = session.links.get_mut(&link.handle) else {
            return;
        };
        outgoing.count = outgoing.count.wrapping_add(outgoing.credit);
        outgoing.credit = 0;
        let flow = session.link_flow(link.handle);
        session.say(&Performative::Flow(flow), &mut self.out);
    }

    pub(super) fn link(&self, link: LinkId) -> Option<&Link> {
        self.sessions.get(&link.channel)?.links.get(&link.handle)
    }
}
