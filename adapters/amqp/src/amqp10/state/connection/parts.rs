//! Messages that are handed on, or sent, before their last frame is there. [AMQP10 2.6.14]

use bytes::Bytes;

use super::{Connection, LinkId};
use crate::amqp10::state::link::{Delivery, Link, Part, Sending, Then};

impl Connection {
    /// Asks for [`Event::Grown`](super::Event::Grown) of messages on this link that have more than so many bytes.
    pub fn watch_above(&mut self, link: LinkId, bytes: usize) {
        if let Some(Link::In(incoming)) = self.link_mut(link) {
            incoming.watched_above = bytes;
        }
    }

    /// Messages on this link that have more than so many bytes are delivered without them, to be settled like any other.
    ///
    /// This is for links from a broker, so it also tolerates a broker that overdraws its credit.
    pub fn pass_over_above(&mut self, link: LinkId, bytes: usize) {
        if let Some(Link::In(incoming)) = self.link_mut(link) {
            incoming.max_held_bytes = bytes;
            incoming.tolerates_overdraft = true;
        }
    }

    /// What there is of the message that has grown; the rest comes as [`Event::Part`](super::Event::Part). It is settled like any
    /// other, however it ends, and its sender hears that after its last frame.
    pub fn take_beginning(&mut self, link: LinkId) -> Option<Delivery> {
        match self.link_mut(link)? {
            Link::In(incoming) => incoming.take_beginning(),
            Link::Asked { .. } | Link::Out(_) | Link::Ending => None,
        }
    }

    /// As [`send`](Self::send), of a message whose other [parts](Self::send_part) follow. Until the last one the link takes no other.
    pub fn send_beginning(&mut self, link: LinkId, head: Bytes, settled: bool) -> Option<u32> {
        if self.credit(link) == 0 {
            return None;
        }
        let session = self.sessions.get_mut(&link.channel)?;
        let id = session.send(link.handle, head, settled, None)?;
        self.sending(link)?.then = Then::More;
        // Numbers have to appear in their order.
        self.output();
        Some(id)
    }

    /// Whether the client has had room for everything that there is of the message begun on this link.
    #[must_use]
    pub fn wants_part(&self, link: LinkId) -> bool {
        let wants = |it: &Sending| it.then == Then::More && it.rest.is_empty();
        matches!(self.link(link), Some(Link::Out(it)) if it.sending.front().is_some_and(wants))
    }

    /// Goes on with that message, when it [wants](Self::wants_part) that; it can be aborted at any time.
    pub fn send_part(&mut self, link: LinkId, part: Part) {
        let Some(sending) = self.sending(link) else {
            return;
        };
        (sending.rest, sending.then) = (part.bytes, part.then);
        let id = sending.id;
        // That settles it. [AMQP10 2.7.5]
        if part.then == Then::Abort
            && let Some(session) = self.sessions.get_mut(&link.channel)
            && session.unsettled.remove(&id).is_some()
            && let Some(Link::Out(outgoing)) = session.links.get_mut(&link.handle)
        {
            outgoing.unsettled = outgoing.unsettled.saturating_sub(1);
        }
    }

    fn sending(&mut self, link: LinkId) -> Option<&mut Sending> {
        match self.link_mut(link)? {
            Link::Out(outgoing) => outgoing.sending.front_mut(),
            Link::Asked { .. } | Link::In(_) | Link::Ending => None,
        }
    }

    fn link_mut(&mut self, link: LinkId) -> Option<&mut Link> {
        let session = self.sessions.get_mut(&link.channel)?;
        session.links.get_mut(&link.handle)
    }
}
