//! Flow control, transfers and settlement in both directions. [AMQP10 2.6.7] [AMQP10 2.6.12]

use bytes::Bytes;

use super::{Connection, Event, LinkId};
use crate::amqp10::codec::{
    Condition, DeliveryState, Disposition, ErrorBody, Flow, Performative, Role, Transfer,
};
use crate::amqp10::state::link::{Delivery, DeliveryTag, Link, LinkError, SenderLink, is_terminal};
use crate::amqp10::state::session::Session;

impl Connection {
    pub(super) fn on_flow(&mut self, channel: u16, flow: &Flow) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        session.update_remote_window(flow);
        let Some(handle) = flow.handle else {
            if flow.echo {
                session.write(&Performative::Flow(session.flow()), &mut self.out);
            }
            return;
        };
        match session.links.get_mut(&handle) {
            None => return self.end_unattached(channel),
            Some(Link::Sender(link)) => {
                link.grant(flow);
                let link = LinkId { channel, handle };
                self.events.push_back(Event::Credit(link));
            }
            // Applied once the attach is accepted.
            Some(Link::Attaching { .. }) => {
                session.early_flows.insert(handle, flow.clone());
            }
            Some(Link::Receiver(_) | Link::Detaching) => {}
        }
        if flow.echo {
            // The response has no `echo` flag, which would cause a loop.
            session.write_link_flow(handle, &mut self.out);
        }
    }

    pub(super) fn on_transfer(&mut self, channel: u16, transfer: &Transfer, payload: Bytes) {
        let buffered: usize = self.partial_bytes();
        let other_bytes = self.window_bytes(Some(channel));
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        if !session.record_transfer(payload.len()) {
            let description = "transfer exceeds the session's incoming-window";
            return self.end_session(channel, Condition::WindowViolation, description);
        }
        if !self.is_full {
            session.reopen_window(other_bytes, &mut self.out);
        }
        let handle = transfer.handle;
        let link = LinkId { channel, handle };
        let result = match session.links.get_mut(&handle) {
            None => return self.end_unattached(channel),
            Some(other @ (Link::Detaching | Link::Attaching { .. } | Link::Sender(_))) => {
                // Discarded transfers still advance the delivery ID.
                let next = transfer.delivery_id.map(|id| id.wrapping_add(1));
                session.next_delivery = next.or(session.next_delivery);
                if matches!(other, Link::Detaching) {
                    return;
                }
                let description = "received a transfer on a link where the peer is the receiver";
                Err(LinkError(Condition::NotAllowed, description))
            }
            Some(Link::Receiver(incoming)) => {
                if incoming.is_between_deliveries()
                    && let Some(id) = transfer.delivery_id
                {
                    let expected = session.next_delivery.replace(id.wrapping_add(1));
                    if expected.is_some_and(|expected| expected != id) && self.client.is_none() {
                        let description = "delivery-id is not consecutive";
                        return self.end_session(channel, Condition::InvalidField, description);
                    }
                }
                if transfer.more
                    && buffered.saturating_add(payload.len()) > self.limits.max_partial_bytes
                {
                    let description = "incomplete multi-frame messages exceed the buffer limit";
                    Err(LinkError(Condition::ResourceLimitExceeded, description))
                } else {
                    incoming.on_transfer(transfer, payload)
                }
            }
        };
        match result {
            Ok(None) if transfer.aborted => {
                // The aborted delivery used credit, and will never be settled.
                if let Some(session) = self.sessions.get_mut(&channel)
                    && let Some(Link::Receiver(incoming)) = session.links.get_mut(&handle)
                    && incoming.replenish()
                {
                    session.write_link_flow(handle, &mut self.out);
                }
            }
            Ok(None) => {}
            Ok(Some(delivery)) => {
                self.events.push_back(Event::Delivered(link, delivery));
            }
            Err(LinkError(condition, description)) => {
                let error = ErrorBody::new(condition, description);
                if matches!(self.link(link), Some(Link::Attaching { .. })) {
                    self.record_error(Some(&error));
                    self.refuse(link, error);
                    self.events.push_back(Event::Detached(link));
                } else {
                    self.detach(link, Some(error));
                }
            }
        }
    }

    /// Returns the buffered size of the incomplete messages on all links.
    pub(crate) fn partial_bytes(&self) -> usize {
        let links = self
            .sessions
            .values()
            .flat_map(|session| session.links.values());
        links
            .map(|link| match link {
                Link::Receiver(link) => link.partial_bytes(),
                Link::Attaching { .. } | Link::Sender(_) | Link::Detaching => 0,
            })
            .sum()
    }

    /// Returns the bytes of the outgoing messages that wait for a session window.
    pub(crate) fn unsent_bytes(&self) -> usize {
        let links = self
            .sessions
            .values()
            .flat_map(|session| session.links.values());
        links
            .map(|link| match link {
                Link::Sender(link) => link.unsent_bytes(),
                Link::Attaching { .. } | Link::Receiver(_) | Link::Detaching => 0,
            })
            .sum()
    }

    pub(super) fn on_disposition(&mut self, channel: u16, disposition: Disposition) {
        let Some(session) = self.sessions.get_mut(&channel) else {
            return;
        };
        let last = disposition.last.unwrap_or(disposition.first);
        if disposition.role == Role::Sender {
            // After a consumer timeout, RabbitMQ 4.3 releases the deliveries itself, and sends the
            // link nothing until they are settled. Other dispositions need no action, because we
            // settle first.
            let is_released = disposition.state == Some(DeliveryState::Released);
            if is_released && !disposition.settled && self.client.is_some() && !session.ending {
                let state = DeliveryState::Released;
                session.write_disposition(
                    Role::Receiver,
                    disposition.first,
                    last,
                    state,
                    &mut self.out,
                );
            }
            return;
        }
        let has_outcome = disposition.state.as_ref().is_some_and(is_terminal);
        if !(has_outcome || disposition.settled) {
            return;
        }
        for (id, handle) in session.unsettled_between(disposition.first, last) {
            session.unsettled.remove(&id);
            if let Some(Link::Sender(link)) = session.links.get_mut(&handle) {
                link.unsettled = link.unsettled.saturating_sub(1);
            }
            if !disposition.settled
                && let Some(state) = disposition.state.clone()
            {
                // The receiver settles second, so it waits for us to settle.
                session.write_disposition(Role::Sender, id, id, state, &mut self.out);
            }
            let link = LinkId { channel, handle };
            let state = disposition.state.clone();
            self.events.push_back(Event::Settled(link, id, state));
        }
    }

    /// Settles an incoming delivery with `state`, and replenishes the link's credit.
    pub fn settle(&mut self, link: LinkId, delivery: &Delivery, state: DeliveryState) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        // If the link was detached, the peer has forgotten the delivery.
        let Some(Link::Receiver(incoming)) = session.links.get_mut(&link.handle) else {
            return;
        };
        let needs_flow = incoming.release();
        if !delivery.settled {
            session.settle(delivery.id, state, &mut self.out);
        }
        if needs_flow {
            session.write_link_flow(link.handle, &mut self.out);
        }
    }

    /// Delivers the messages on this link that exceed its `max-message-size` empty, instead of
    /// closing the link. Closing it would also lose the pre-settled messages behind them.
    pub fn discard_oversized(&mut self, link: LinkId) {
        if let Some(session) = self.sessions.get_mut(&link.channel)
            && let Some(Link::Receiver(incoming)) = session.links.get_mut(&link.handle)
        {
            incoming.discard_threshold = incoming.max_message_bytes;
            incoming.max_message_bytes = usize::MAX;
        }
    }

    /// Discards the content of messages on this link that exceed `bytes`. They are delivered empty,
    /// and must be settled like any other.
    ///
    /// This is for links from a broker, so it also tolerates a broker that overdraws its credit.
    pub fn discard_above(&mut self, link: LinkId, bytes: usize) {
        if let Some(session) = self.sessions.get_mut(&link.channel)
            && let Some(Link::Receiver(incoming)) = session.links.get_mut(&link.handle)
        {
            incoming.discard_threshold = bytes;
            incoming.tolerates_overdraft = true;
        }
    }

    /// Changes the maximum number of unsettled messages on a link from a broker.
    pub fn set_credit_window(&mut self, link: LinkId, window: u32) {
        if let Some(session) = self.sessions.get_mut(&link.channel)
            && !session.ending
            && let Some(Link::Receiver(incoming)) = session.links.get_mut(&link.handle)
            && incoming.set_window(window)
        {
            session.write_link_flow(link.handle, &mut self.out);
        }
    }

    /// Withdraws the credit of a receiving link. Transfers in flight are still accepted.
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
            && let Some(Link::Receiver(incoming)) = session.links.get_mut(&link.handle)
            && std::mem::replace(&mut incoming.paused, paused) != paused
        {
            incoming.replenish();
            session.write_link_flow(link.handle, &mut self.out);
        }
    }

    /// Returns the number of messages that can be sent on a link now.
    #[must_use]
    pub fn credit(&self, link: LinkId) -> u32 {
        let is_ready = |sender: &&SenderLink| {
            sender.unsettled < self.limits.max_unsettled && sender.sending.is_empty()
        };
        self.sender(link)
            .filter(is_ready)
            .map_or(0, |sender| sender.credit)
    }

    /// Sends a message and returns its delivery ID. Returns `None` if the link has no credit, or if
    /// the message exceeds its `max-message-size`.
    pub fn send(&mut self, link: LinkId, message: Bytes, settled: bool) -> Option<u32> {
        self.send_tagged(link, message, settled, None)
    }

    /// Like [`send`](Self::send), but with an explicit delivery tag, for a durable link.
    pub fn send_tagged(
        &mut self,
        link: LinkId,
        message: Bytes,
        settled: bool,
        tag: Option<DeliveryTag>,
    ) -> Option<u32> {
        if self.credit(link) == 0 || !self.fits(link, message.len()) {
            return None;
        }
        let session = self.sessions.get_mut(&link.channel)?;
        let id = session.send(link.handle, message, settled, tag);
        session.write_transfers(self.peer_frame_bytes, &mut self.out);
        id
    }

    /// Returns whether a message of `bytes` is within the link's `max-message-size`.
    #[must_use]
    pub fn fits(&self, link: LinkId, bytes: usize) -> bool {
        let max_bytes = self.sender(link).map(|sender| sender.max_message_bytes);
        max_bytes.is_some_and(|max_bytes| max_bytes == 0 || bytes as u64 <= max_bytes)
    }

    /// Returns whether the peer has requested a drain that can be completed now.
    #[must_use]
    pub fn drain_requested(&self, link: LinkId) -> bool {
        // Transfers that wait for the session window must be sent first.
        let is_flushed =
            |outgoing: &SenderLink| outgoing.sending.is_empty() && self.has_window(link);
        self.sender(link)
            .is_some_and(|sender| sender.drain && sender.credit > 0 && is_flushed(sender))
    }

    /// Returns whether the link's session window allows a transfer.
    #[must_use]
    pub fn has_window(&self, link: LinkId) -> bool {
        self.sessions
            .get(&link.channel)
            .is_some_and(Session::has_remote_window)
    }

    /// Completes a drain by using up the link's remaining credit.
    pub fn complete_drain(&mut self, link: LinkId) {
        let Some(session) = self.sessions.get_mut(&link.channel) else {
            return;
        };
        let Some(Link::Sender(outgoing)) = session.links.get_mut(&link.handle) else {
            return;
        };
        outgoing.delivery_count = outgoing.delivery_count.wrapping_add(outgoing.credit);
        outgoing.credit = 0;
        session.write_link_flow(link.handle, &mut self.out);
    }

    pub(super) fn sender(&self, link: LinkId) -> Option<&SenderLink> {
        match self.link(link)? {
            Link::Sender(sender) => Some(sender),
            _ => None,
        }
    }

    fn link(&self, link: LinkId) -> Option<&Link> {
        self.sessions.get(&link.channel)?.links.get(&link.handle)
    }
}
