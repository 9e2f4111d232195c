//! Tracks QoS 1 and 2 messages from the broker until they are acknowledged.
//!
//! Acknowledgements leave in the order in which the messages arrived (MQTT 5.0 §4.6). A message
//! stays in its routes when its connection ends. If the broker redelivers it, the redelivery waits
//! for the result of the first copy, so that a reconnect neither duplicates nor reorders messages.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use rustc_hash::{FxBuildHasher, FxHashMap};
use weida_engine::AckTag;

use crate::broker::session::{InboundQos2, JournalToken, Persister, Qos2State};
use crate::codec::{PacketId, Publish, QoS, ReasonCode};
use crate::routes::client::Disposition;

/// Unacknowledged messages of the current connection and of earlier ones.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    messages: FxHashMap<PacketId, Unacked>,
    /// The messages that arrived on the current connection, oldest first.
    order: VecDeque<PacketId>,
    arrivals: u64,
    /// QoS 2 identifiers between PUBREC and PUBREL. They survive a restart.
    received: InboundQos2,
}

#[derive(Debug)]
struct Unacked {
    /// The arrival count in the upper bits, and the packet identifier in the lower 16 bits.
    tag: AckTag,
    qos: QoS,
    /// A hash of topic and payload, in case the broker has forgotten the message and reuses its
    /// identifier.
    digest: u64,
    /// The number of results that are still to come.
    pending: u32,
    disposition: Disposition,
}

impl Inbox {
    /// Starts persisting QoS 2 identifiers, and restores the `ids` of an earlier run.
    pub(super) fn restore(&mut self, persister: Persister, ids: &[PacketId]) {
        let mut received = InboundQos2::for_broker(persister);
        received.restore(ids);
        for &packet_id in ids {
            received.resolve(packet_id, Some(Qos2State::Accepted(ReasonCode::Success)));
        }
        self.received = received;
    }

    /// Starts a new connection.
    pub(super) fn connect(&mut self, session_present: bool) {
        self.order.clear();
        if !session_present {
            self.messages.clear();
            self.received.end();
        }
    }

    /// Records a message. Returns its tag, or `None` if the routes already have it.
    ///
    /// If a tag is returned, the caller must dispatch the message and then call
    /// [`routed`](Self::routed).
    pub(super) fn insert(&mut self, packet_id: PacketId, publish: &Publish) -> Option<AckTag> {
        let qos = publish.qos;
        let digest = FxBuildHasher.hash_one((publish.topic.as_bytes(), &publish.payload[..]));
        self.order.push_back(packet_id);
        if (publish.dup || qos == QoS::ExactlyOnce)
            && let Some(first) = self.messages.get(&packet_id)
            && (first.qos, first.digest) == (qos, digest)
            && first.disposition != Disposition::Requeue
        {
            return None;
        }
        let is_duplicate = qos == QoS::ExactlyOnce
            && matches!(
                self.received.begin(packet_id, usize::MAX),
                Ok(Some(Qos2State::Accepted(_)))
            );
        self.arrivals += 1;
        let tag = self.arrivals << 16 | u64::from(packet_id.get());
        let message = Unacked {
            tag,
            qos,
            digest,
            pending: 0,
            disposition: Disposition::Accepted,
        };
        self.messages.insert(packet_id, message);
        (!is_duplicate).then_some(tag)
    }

    /// Records how many routes will report a result later, and the combined result of the other
    /// routes.
    pub(super) fn routed(&mut self, tag: AckTag, pending: u32, disposition: Disposition) {
        if let Some(message) = self.find(tag) {
            message.pending = pending;
            message.disposition = disposition;
        }
    }

    /// Records the result of one route.
    pub(super) fn settle(&mut self, tag: AckTag, disposition: Disposition) {
        if let Some(message) = self.find(tag) {
            message.pending = message.pending.saturating_sub(1);
            message.disposition = message.disposition.max(disposition);
        }
    }

    fn find(&mut self, tag: AckTag) -> Option<&mut Unacked> {
        let packet_id = PacketId::new(u16::try_from(tag & 0xffff).ok()?)?;
        let message = self.messages.get_mut(&packet_id)?;
        (message.tag == tag).then_some(message)
    }

    /// Removes the oldest message if all of its routes have reported.
    pub(super) fn pop(&mut self) -> Option<(PacketId, QoS, Disposition)> {
        let packet_id = *self.order.front()?;
        if self.messages.get(&packet_id)?.pending > 0 {
            return None;
        }
        self.order.pop_front();
        let message = self.messages.remove(&packet_id)?;
        Some((packet_id, message.qos, message.disposition))
    }

    /// Records that PUBREC is about to be sent, and returns the store write that it must wait for.
    pub(super) fn pubrec(&mut self, packet_id: PacketId, pubrel_follows: bool) -> JournalToken {
        let accepted = pubrel_follows.then_some(Qos2State::Accepted(ReasonCode::Success));
        self.received.resolve(packet_id, accepted);
        if pubrel_follows && !self.received.is_persisted(packet_id) {
            self.received.persist(packet_id)
        } else {
            self.received.last_commit()
        }
    }

    /// Handles a QoS 2 message that arrived twice on one connection. If PUBREC is due again,
    /// returns the store write that it must wait for.
    pub(super) fn repeated(&mut self, packet_id: PacketId) -> Option<JournalToken> {
        let accepted = matches!(
            self.received.take_result(packet_id),
            Some(Qos2State::Accepted(_))
        );
        accepted.then(|| self.received.last_commit())
    }

    /// Handles PUBREL. Returns whether the identifier was known, and the store write that PUBCOMP
    /// must wait for.
    pub(super) fn release(&mut self, packet_id: PacketId) -> (bool, JournalToken) {
        (
            self.received.release(packet_id),
            self.received.last_commit(),
        )
    }

    /// Returns the number of unacknowledged messages of the current connection.
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }
}
