//! Tracks a client's unacknowledged publishes, during its connection and after it.

use std::sync::Arc;

use super::super::acks::{AckQueue, PendingAck};
use crate::broker::session::{Qos2State, Session};
use crate::broker::verdict::PublishVerdict;
use crate::codec::{QoS, ReasonCode};
use crate::metrics::ListenerMetrics;

/// The unacknowledged publishes of a client. They outlive the connection until the last route has
/// reported, because a QoS 2 client resends them with the same identifier.
pub(crate) struct UnackedPublishes {
    pub(super) queue: AckQueue,
    session: Arc<Session>,
    metrics: Arc<ListenerMetrics>,
    /// The count that was last reported to the listener's gauge.
    reported: usize,
}

impl UnackedPublishes {
    pub(super) fn new(session: &Arc<Session>, metrics: &Arc<ListenerMetrics>) -> Self {
        Self {
            queue: AckQueue::default(),
            session: Arc::clone(session),
            metrics: Arc::clone(metrics),
            reported: 0,
        }
    }

    /// Updates the gauge.
    pub(super) fn report(&mut self) {
        let before = std::mem::replace(&mut self.reported, self.queue.len());
        let gauge = &self.metrics.inflight;
        gauge.add(self.reported.saturating_sub(before) as u64);
        gauge.sub(before.saturating_sub(self.reported) as u64);
    }

    /// Records a result that arrived after the connection ended.
    pub(crate) fn settle(&mut self, serial: u64, verdict: PublishVerdict) {
        self.queue.settle(serial, verdict);
        if self.record_settled() {
            // The client may have reconnected and resent the message.
            self.session.waker().wake();
        }
    }

    /// Records settled QoS 2 results in the session instead of sending them. Returns whether there
    /// were any.
    fn record_settled(&mut self) -> bool {
        let mut any_recorded = false;
        while let Some(PendingAck {
            packet_id,
            qos,
            verdict,
            ..
        }) = self.queue.pop()
        {
            if qos == QoS::ExactlyOnce {
                let state = match verdict {
                    PublishVerdict::Accepted => Qos2State::Accepted(ReasonCode::Success),
                    PublishVerdict::NoSubscribers => {
                        Qos2State::Accepted(ReasonCode::NoMatchingSubscribers)
                    }
                    PublishVerdict::Refused(refused) => Qos2State::Rejected(refused.code),
                    PublishVerdict::Withheld => Qos2State::Unconfirmed,
                };
                self.session.inbound_qos2().resolve_late(packet_id, state);
                any_recorded = true;
            }
        }
        self.report();
        any_recorded
    }
}

impl Drop for UnackedPublishes {
    fn drop(&mut self) {
        self.record_settled();
        for ack in self.queue.drain() {
            if ack.qos == QoS::ExactlyOnce {
                self.session.inbound_qos2().abandon(ack.packet_id);
            }
        }
        self.report();
    }
}
