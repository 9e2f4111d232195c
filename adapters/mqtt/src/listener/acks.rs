//! Queue of pending acknowledgements, in the order in which their publishes arrived. [MQTT5 4.6]

use std::collections::VecDeque;

use crate::broker::session::JournalToken;
use crate::broker::verdict::PublishVerdict;
use crate::codec::{PacketId, QoS};

/// The unacknowledged publishes of a connection.
#[derive(Debug, Default)]
pub(crate) struct AckQueue {
    entries: VecDeque<QueuedAck>,
    /// Serial number of the front entry.
    first: u64,
}

#[derive(Debug)]
struct QueuedAck {
    ack: PendingAck,
    pending: u32,
}

/// An acknowledgement to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingAck {
    pub(crate) packet_id: PacketId,
    pub(crate) qos: QoS,
    pub(crate) verdict: PublishVerdict,
    /// The store commit that the acknowledgement must wait for.
    pub(crate) commit: JournalToken,
}

impl AckQueue {
    /// Appends a publish that waits for one [`settle`](Self::settle), and returns its serial
    /// number.
    pub(crate) fn push(&mut self, packet_id: PacketId, qos: QoS) -> u64 {
        self.entries.push_back(QueuedAck {
            ack: PendingAck {
                packet_id,
                qos,
                verdict: PublishVerdict::NoSubscribers,
                commit: JournalToken::COMMITTED,
            },
            pending: 1,
        });
        self.first + self.entries.len() as u64 - 1
    }

    /// Makes a publish wait for `count` more results.
    pub(crate) fn expect(&mut self, serial: u64, count: u32) {
        if let Some(entry) = self.entry(serial) {
            entry.pending += count;
        }
    }

    /// Makes the acknowledgement also wait until `token` is committed.
    pub(crate) fn wait_for_commit(&mut self, serial: u64, token: JournalToken) {
        if token != JournalToken::COMMITTED
            && let Some(entry) = self.entry(serial)
        {
            entry.ack.commit = entry.ack.commit.max(token);
        }
    }

    pub(crate) fn settle(&mut self, serial: u64, verdict: PublishVerdict) {
        if let Some(entry) = self.entry(serial) {
            entry.ack.verdict = entry.ack.verdict.max(verdict);
            entry.pending = entry.pending.saturating_sub(1);
        }
    }

    /// Removes the oldest publish if all of its results have arrived.
    pub(crate) fn pop(&mut self) -> Option<PendingAck> {
        let settled = self.entries.front().is_some_and(|entry| entry.pending == 0);
        let entry = settled.then(|| self.entries.pop_front()).flatten()?;
        self.first += 1;
        Some(entry.ack)
    }

    /// Removes all entries, settled or not.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = PendingAck> {
        self.entries.drain(..).map(|entry| entry.ack)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn entry(&mut self, serial: u64) -> Option<&mut QueuedAck> {
        let index = usize::try_from(serial.checked_sub(self.first)?).ok()?;
        self.entries.get_mut(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::verdict::PublishRejection;
    use crate::codec::ReasonCode;
    use weida_engine::metrics::RefusedCause;

    fn id(value: u16) -> PacketId {
        PacketId::new(value).unwrap()
    }

    fn push(queue: &mut AckQueue, value: u16) -> u64 {
        queue.push(id(value), QoS::AtLeastOnce)
    }

    fn pop(queue: &mut AckQueue) -> Option<(PacketId, PublishVerdict)> {
        queue.pop().map(|ack| (ack.packet_id, ack.verdict))
    }

    #[test]
    fn acks_are_sent_in_receipt_order() {
        let mut queue = AckQueue::default();
        let a = push(&mut queue, 1);
        let b = push(&mut queue, 2);
        let c = push(&mut queue, 3);
        queue.settle(b, PublishVerdict::Accepted);
        queue.settle(c, PublishVerdict::NoSubscribers);
        assert_eq!(pop(&mut queue), None, "the first one is not settled");
        queue.settle(a, PublishVerdict::Accepted);
        assert_eq!(pop(&mut queue), Some((id(1), PublishVerdict::Accepted)));
        assert_eq!(pop(&mut queue), Some((id(2), PublishVerdict::Accepted)));
        assert_eq!(
            pop(&mut queue),
            Some((id(3), PublishVerdict::NoSubscribers))
        );
        assert_eq!((pop(&mut queue), queue.len()), (None, 0));
    }

    #[test]
    fn most_severe_result_applies() {
        let quota = PublishRejection::new(ReasonCode::QuotaExceeded, RefusedCause::Limit);
        let mut queue = AckQueue::default();
        let a = push(&mut queue, 1);
        queue.expect(a, 2);
        queue.settle(a, PublishVerdict::NoSubscribers);
        queue.settle(a, PublishVerdict::Refused(quota));
        queue.settle(a, PublishVerdict::Accepted);
        assert_eq!(
            pop(&mut queue),
            Some((id(1), PublishVerdict::Refused(quota)))
        );
        let b = push(&mut queue, 2);
        queue.expect(b, 1);
        queue.settle(b, PublishVerdict::Withheld);
        queue.settle(b, PublishVerdict::Refused(quota));
        assert_eq!(pop(&mut queue), Some((id(2), PublishVerdict::Withheld)));
    }
}
