//! Incoming QoS 2 exchanges. Each packet identifier is delivered once, however often the client
//! resends it.

use weida_engine::metrics::{RefusedCause, RefusedOp};

use super::super::acks::PendingAck;
use super::super::rejection::ConnectRejection;
use super::{CloseReason, ConnectionDriver};
use crate::broker::session::{JournalToken, Qos2State};
use crate::broker::verdict::{PublishRejection, PublishVerdict};
use crate::codec::{Packet, PacketId, QoS, ReasonCode};
use crate::metrics::CloseCause;

/// Classification of an incoming QoS 2 PUBLISH.
pub(super) enum Qos2Arrival {
    /// The first copy, which goes to all recipients.
    First,
    /// A duplicate whose routes had no definite result. It goes to the routes again, but not to the
    /// subscribers.
    RetryRoutes,
    /// A duplicate that has been delivered, with its result if known.
    Duplicate(Option<PublishVerdict>),
}

impl ConnectionDriver {
    pub(super) fn begin_exchange(&self, packet_id: PacketId) -> Result<Qos2Arrival, CloseReason> {
        let max = if self.is_v5() {
            self.server.mqtt().receive_maximum.get()
        } else {
            // MQTT 3.1.1 has no Receive Maximum. Open exchanges are charged to the memory budget
            // instead.
            usize::from(u16::MAX)
        };
        let previous = self.session.inbound_qos2().begin(packet_id, max);
        Ok(match previous {
            Ok(None) => Qos2Arrival::First,
            Ok(Some(Qos2State::Unconfirmed)) => Qos2Arrival::RetryRoutes,
            Ok(Some(Qos2State::Pending)) => Qos2Arrival::Duplicate(None),
            Ok(Some(state)) => Qos2Arrival::Duplicate(Some(verdict_of(state))),
            Err(_) => {
                // A client that never sends PUBREL must not exhaust memory.
                let reason = ReasonCode::ReceiveMaximumExceeded;
                self.server
                    .metrics
                    .refused(RefusedOp::Publish, RefusedCause::Limit)
                    .add(1);
                let rejection = ConnectRejection::new(reason, RefusedCause::Limit);
                self.server.record_rejection(
                    &self.client_handle,
                    RefusedOp::Publish,
                    rejection,
                    None,
                );
                return Err(CloseReason::with_code(CloseCause::ReceiveMaximum, reason));
            }
        })
    }

    /// Returns the next acknowledgement that is due, after settling any duplicates whose result is
    /// now known.
    pub(super) fn next_ack(&mut self) -> Option<PendingAck> {
        if !self.pending_duplicates.is_empty() {
            self.settle_repeated();
        }
        self.acks.queue.pop()
    }

    /// Settles duplicates whose first copy now has a result, from this connection or an earlier
    /// one.
    fn settle_repeated(&mut self) {
        let mut received = self.session.inbound_qos2();
        let acks = &mut self.acks.queue;
        self.pending_duplicates.retain(|(packet_id, serial)| {
            let state = received.take_result(*packet_id);
            if let Some(state) = state {
                acks.settle(*serial, verdict_of(state));
            }
            state.is_none()
        });
    }

    /// Builds the acknowledgement of a publish, and returns it with the commit that it must wait
    /// for.
    pub(super) fn acknowledgement(
        &mut self,
        packet_id: PacketId,
        qos: QoS,
        code: ReasonCode,
    ) -> (JournalToken, Packet) {
        if qos != QoS::ExactlyOnce {
            return (
                JournalToken::COMMITTED,
                self.connection.puback(packet_id, code),
            );
        }
        let accepted = (!code.is_error()).then_some(Qos2State::Accepted(code));
        let mut received = self.session.inbound_qos2();
        received.resolve(packet_id, accepted);
        let token = received.last_commit();
        drop(received);
        (token, self.connection.pubrec(packet_id, code))
    }

    pub(super) fn on_released(&mut self, packet_id: PacketId) -> Result<(), CloseReason> {
        let mut received = self.session.inbound_qos2();
        let is_known = received.release(packet_id);
        let token = received.last_commit();
        drop(received);
        let pubcomp = self.connection.pubcomp(packet_id, is_known);
        self.send_after_commit(token, pubcomp)
    }
}

fn verdict_of(state: Qos2State) -> PublishVerdict {
    match state {
        Qos2State::Accepted(ReasonCode::NoMatchingSubscribers) => PublishVerdict::NoSubscribers,
        Qos2State::Accepted(_) => PublishVerdict::Accepted,
        Qos2State::Pending | Qos2State::Unconfirmed => PublishVerdict::Withheld,
        Qos2State::Rejected(code) => {
            let cause = match code {
                ReasonCode::NotAuthorized => RefusedCause::NotAuthorized,
                ReasonCode::TopicNameInvalid => RefusedCause::BadName,
                _ => RefusedCause::Limit,
            };
            PublishVerdict::Refused(PublishRejection::new(code, cause))
        }
    }
}
