//! Eligibility of a shared subscription's members for a message.

use crate::broker::session::{
    EnqueueResult, JournalToken, MessageCopy, OutboundQueue, ReceiverLimits, Subscription,
};
use crate::codec::{Encoder, PacketId, PublishRef, QoS, SubscriptionIds};

/// The readiness that a member needs in order to receive a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The message can be sent immediately.
    Now,
    /// The client is connected. The message may wait in its queue.
    Connected,
}

/// Offers a copy to each member in turn, starting at `first`. Returns the index of the member that
/// accepted it and the commit token, or the copy if none did.
#[expect(clippy::result_large_err, reason = "returns the argument")]
pub(super) fn offer(
    members: &[Subscription],
    first: usize,
    mut copy: MessageCopy,
    ready: Readiness,
) -> Result<(usize, JournalToken), MessageCopy> {
    for step in 0..members.len() {
        let index = (first + step) % members.len();
        match members[index].offer(copy, ready) {
            Ok(commit) => return Ok((index, commit)),
            Err(returned) => copy = returned,
        }
    }
    Err(copy)
}

/// Returns whether any member is connected.
pub(super) fn is_connected(members: &[Subscription]) -> bool {
    let mut members = members.iter();
    members.any(|member| member.session.outbound().receiver().is_some())
}

/// Returns whether there are connected members and the message exceeds the Maximum Packet Size of
/// each.
pub(super) fn is_too_large(members: &[Subscription], copy: &MessageCopy) -> bool {
    let receivers = members.iter().filter_map(|member| {
        let receiver = member.session.outbound().receiver()?;
        Some((member, receiver))
    });
    let mut receivers = receivers.peekable();
    receivers.peek().is_some() && receivers.all(|(member, receiver)| !member.fits(copy, receiver))
}

impl Subscription {
    /// Queues the copy for this member or returns it. The check and the push are atomic.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn offer(
        &self,
        copy: MessageCopy,
        ready: Readiness,
    ) -> Result<JournalToken, MessageCopy> {
        self.hand_over(copy, |copy| {
            self.session.try_enqueue(copy, |outbound, copy| {
                self.has_capacity(outbound, copy, ready)
            })
        })
    }

    /// Queues the copy for this member if its session is stored, even if its client is absent.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn store(
        &self,
        copy: MessageCopy,
        sender_waits: bool,
    ) -> Result<(EnqueueResult, JournalToken), MessageCopy> {
        if !self.is_durable() || !self.session.is_persistent() || !self.is_eligible(&copy) {
            return Err(copy);
        }
        self.hand_over(copy, |copy| self.session.try_store(copy, sender_waits))
    }

    /// Applies this member's options to the copy, and passes it to `enqueue`.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn hand_over<T>(
        &self,
        mut copy: MessageCopy,
        enqueue: impl FnOnce(MessageCopy) -> Result<T, MessageCopy>,
    ) -> Result<T, MessageCopy> {
        if !self.is_authorized(&copy) {
            return Err(copy);
        }
        let publish = copy.message.publish();
        let qos = publish.qos;
        copy.retain = publish.retain && self.options.retain_as_published;
        copy.qos = qos.min(self.options.max_qos);
        copy.subscription_ids = self.id.into_iter().collect();
        enqueue(copy).map_err(|mut copy| {
            // Reset this member's options before the copy is offered to the next one.
            copy.qos = qos;
            copy.retain = false;
            copy.subscription_ids = SubscriptionIds::default();
            copy
        })
    }

    /// Returns whether the member would accept the message.
    pub(super) fn is_ready(&self, copy: &MessageCopy, ready: Readiness) -> bool {
        self.is_authorized(copy) && self.has_capacity(&self.session.outbound(), copy, ready)
    }

    fn is_authorized(&self, copy: &MessageCopy) -> bool {
        self.session
            .may_deliver(self.filtered, copy.message.topic())
    }

    fn has_capacity(&self, outbound: &OutboundQueue, copy: &MessageCopy, ready: Readiness) -> bool {
        let Some(receiver) = outbound.receiver() else {
            return false;
        };
        let qos = copy.message.publish().qos.min(self.options.max_qos);
        let has_space =
            ready == Readiness::Connected || outbound.can_send_now(qos, copy.message.cost());
        has_space && self.fits(copy, receiver)
    }

    /// Returns whether the member is authorized for the message and accepts its size.
    pub(super) fn is_eligible(&self, copy: &MessageCopy) -> bool {
        let receiver = self.session.outbound().receiver();
        self.is_authorized(copy) && receiver.is_none_or(|receiver| self.fits(copy, receiver))
    }

    /// Returns whether the encoded message fits the client's Maximum Packet Size.
    fn fits(&self, copy: &MessageCopy, receiver: ReceiverLimits) -> bool {
        let message = &copy.message;
        // The cost is an upper bound on the packet size.
        if message.cost() <= receiver.max_packet_bytes {
            return true;
        }
        let publish = message.publish();
        let qos = publish.qos.min(self.options.max_qos);
        let outgoing = PublishRef {
            qos,
            packet_id: match qos {
                QoS::AtMostOnce => None,
                QoS::AtLeastOnce | QoS::ExactlyOnce => PacketId::new(1),
            },
            subscription_ids: &self.id.into_iter().collect(),
            message_expiry_secs: message.expires_at().map(|_| 1),
            ..PublishRef::from(publish)
        };
        Encoder::new(receiver.version).publish_len(outgoing) <= receiver.max_packet_bytes
    }
}
