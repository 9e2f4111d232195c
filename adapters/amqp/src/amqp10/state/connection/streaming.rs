//! Receives and sends messages frame by frame, without buffering them whole. [AMQP10 2.6.14]

use bytes::Bytes;

use super::{Connection, LinkId};
use crate::amqp10::state::link::{Continuation, Delivery, Link, MessagePart, PendingTransfer};

impl Connection {
    /// Enables [`Event::LargeMessage`](super::Event::LargeMessage) for incomplete messages on this
    /// link that exceed `bytes`.
    pub fn stream_above(&mut self, link: LinkId, bytes: usize) {
        if let Some(Link::Receiver(incoming)) = self.link_mut(link) {
            incoming.stream_threshold = bytes;
        }
    }

    /// Discards the content of messages on this link that exceed `bytes`. They are delivered empty,
    /// and must be settled like any other.
    ///
    /// This is for links from a broker, so it also tolerates a broker that overdraws its credit.
    pub fn discard_above(&mut self, link: LinkId, bytes: usize) {
        if let Some(Link::Receiver(incoming)) = self.link_mut(link) {
            incoming.discard_threshold = bytes;
            incoming.tolerates_overdraft = true;
        }
    }

    /// Takes the buffered start of a large message. The rest arrives as
    /// [`Event::Part`](super::Event::Part).
    ///
    /// The delivery must be settled even if it is aborted. Its disposition is deferred until the
    /// last frame has arrived.
    pub fn start_receiving_stream(&mut self, link: LinkId) -> Option<Delivery> {
        match self.link_mut(link)? {
            Link::Receiver(incoming) => incoming.start_stream(),
            Link::Attaching { .. } | Link::Sender(_) | Link::Detaching => None,
        }
    }

    /// Like [`send`](Self::send), but more [parts](Self::send_part) follow. The link sends no other
    /// message until the last part.
    pub fn start_sending_stream(
        &mut self,
        link: LinkId,
        first_part: Bytes,
        settled: bool,
    ) -> Option<u32> {
        if self.credit(link) == 0 {
            return None;
        }
        let session = self.sessions.get_mut(&link.channel)?;
        let id = session.send(link.handle, first_part, settled, None)?;
        self.sending(link)?.continuation = Continuation::More;
        // Encode the first frame now, because delivery IDs must appear in order.
        self.output();
        Some(id)
    }

    /// Returns whether all queued parts of the link's streamed message have been sent.
    #[must_use]
    pub fn needs_part(&self, link: LinkId) -> bool {
        let is_flushed = |transfer: &PendingTransfer| {
            transfer.continuation == Continuation::More && transfer.remaining.is_empty()
        };
        let transfer = self.sender(link).and_then(|sender| sender.sending.front());
        transfer.is_some_and(is_flushed)
    }

    /// Continues a streamed message. Call this only if it [needs a part](Self::needs_part), or to
    /// abort.
    pub fn send_part(&mut self, link: LinkId, part: MessagePart) {
        let Some(sending) = self.sending(link) else {
            return;
        };
        (sending.remaining, sending.continuation) = (part.bytes, part.continuation);
        let id = sending.id;
        // An aborted delivery is implicitly settled. [AMQP10 2.7.5]
        if part.continuation == Continuation::Abort
            && let Some(session) = self.sessions.get_mut(&link.channel)
            && session.unsettled.remove(&id).is_some()
            && let Some(Link::Sender(outgoing)) = session.links.get_mut(&link.handle)
        {
            outgoing.unsettled = outgoing.unsettled.saturating_sub(1);
        }
    }

    fn sending(&mut self, link: LinkId) -> Option<&mut PendingTransfer> {
        match self.link_mut(link)? {
            Link::Sender(outgoing) => outgoing.sending.front_mut(),
            Link::Attaching { .. } | Link::Receiver(_) | Link::Detaching => None,
        }
    }

    fn link_mut(&mut self, link: LinkId) -> Option<&mut Link> {
        let session = self.sessions.get_mut(&link.channel)?;
        session.links.get_mut(&link.handle)
    }
}
