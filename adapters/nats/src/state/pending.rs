//! The messages of a consumer, from delivery until the server confirms their acknowledgement.
//!
//! ```text
//! insert ──> Routed ──acknowledge──> Acking ──confirmed──> (removed)
//!               │                     ^  │
//!               │                     └──┘ no confirmation: sent again
//!               └──mark_returned──> Returned ──take_returned──> (removed)
//! ```
//!
//! The table is kept across reconnects, because an acknowledgement can be sent on any connection.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use super::ack::{AckKind, AckSubject};
use crate::codec::Subject;

/// Maximum number of times that an unconfirmed acknowledgement is sent.
const MAX_ACK_ATTEMPTS: u32 = 3;
/// How many confirmed acknowledgements are remembered.
const MAX_CONFIRMED: usize = 1024;

/// The messages of one consumer, by stream sequence.
#[derive(Debug, Default)]
pub(crate) struct PendingAcks {
    entries: BTreeMap<u64, Entry>,
    /// The number of entries that are `Returned`.
    returned: usize,
    /// Messages whose acknowledgement has to be sent.
    unsent: VecDeque<u64>,
    /// The deadline, sequence and attempt number of each sent acknowledgement, oldest first.
    unconfirmed: VecDeque<(Instant, u64, u32)>,
    /// The sequence, timestamp and acknowledgement kind of recently confirmed messages. They can
    /// still be redelivered: a redelivery can race with the acknowledgement, and a server that
    /// crashes loses its most recent acknowledgements.
    confirmed: VecDeque<(u64, u64, AckKind)>,
}

#[derive(Debug)]
struct Entry {
    ack_subject: AckSubject,
    state: State,
    /// Whether the server lost its record of this delivery, as in a crash. It ignores
    /// acknowledgements until it delivers the message again.
    is_unknown_to_server: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Routed,
    Returned,
    Acking { kind: AckKind, attempts: u32 },
}

impl PendingAcks {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn contains(&self, seq: u64) -> bool {
        self.entries.contains_key(&seq)
    }

    /// Returns whether the server has recently confirmed this message's acknowledgement.
    pub(crate) fn was_confirmed(&self, seq: u64) -> bool {
        self.confirmed.iter().any(|(other, ..)| *other == seq)
    }

    /// Returns how many more messages fit below `limit`.
    pub(crate) fn capacity(&self, limit: u32) -> u32 {
        let held = self.entries.len();
        limit.saturating_sub(u32::try_from(held).unwrap_or(u32::MAX))
    }

    /// Returns whether a different message is held under this sequence, which means that the stream
    /// was deleted and created again.
    pub(crate) fn conflicts_with(&self, ack_subject: &AckSubject) -> bool {
        self.entries
            .get(&ack_subject.stream_seq)
            .is_some_and(|entry| {
                let old = entry.ack_subject.timestamp;
                let new = ack_subject.timestamp;
                old != new && old != 0 && new != 0
            })
    }

    /// Records a delivery. Returns `false` for the redelivery of a message that is already held or
    /// was recently acknowledged.
    pub(crate) fn insert(&mut self, ack_subject: AckSubject) -> bool {
        let seq = ack_subject.stream_seq;
        let existing = self.entries.get(&seq).map(|entry| entry.state);
        let existing = existing.or_else(|| {
            // A first delivery comes from a consumer that was reset in order to replay the stream.
            if ack_subject.delivered == 1 {
                return None;
            }
            let mut confirmed = self.confirmed.iter();
            let &(.., kind) =
                confirmed.rfind(|old| (old.0, old.1) == (seq, ack_subject.timestamp))?;
            Some(State::Acking { kind, attempts: 0 })
        });
        let state = existing.unwrap_or(State::Routed);
        if matches!(state, State::Acking { .. }) {
            self.unsent.push_back(seq);
        }
        let entry = Entry {
            ack_subject,
            state,
            is_unknown_to_server: false,
        };
        self.entries.insert(seq, entry);
        existing.is_none()
    }

    /// Returns the messages that the server has delivered and that are not acknowledged, in stream
    /// order.
    pub(crate) fn unacked(&self) -> impl Iterator<Item = &AckSubject> {
        self.entries.values().filter_map(|entry| match entry.state {
            State::Routed | State::Returned => {
                (!entry.is_unknown_to_server).then_some(&entry.ack_subject)
            }
            State::Acking { .. } => None,
        })
    }

    /// Returns the sequences of the messages that the route has not finished.
    pub(crate) fn routed(&self) -> Vec<u64> {
        let entries = self.entries.iter();
        let routed = entries.filter(|(_, entry)| entry.state == State::Routed);
        routed.map(|(seq, _)| *seq).collect()
    }

    /// Queues the final acknowledgement of a message.
    pub(crate) fn acknowledge(&mut self, seq: u64, kind: AckKind) {
        if let Some(entry) = self.entries.get_mut(&seq) {
            if entry.state == State::Returned {
                self.returned -= 1;
            }
            if entry.is_unknown_to_server {
                self.entries.remove(&seq);
                return;
            }
            entry.state = State::Acking { kind, attempts: 0 };
            self.unsent.push_back(seq);
        }
    }

    /// Marks a message to be returned to the consumer.
    pub(crate) fn mark_returned(&mut self, seq: u64) {
        if let Some(entry) = self.entries.get_mut(&seq)
            && entry.state == State::Routed
        {
            entry.state = State::Returned;
            self.returned += 1;
        }
    }

    pub(crate) const fn has_returned(&self) -> bool {
        self.returned > 0
    }

    /// Removes the messages that are to be returned, in stream order.
    pub(crate) fn take_returned(&mut self) -> Vec<AckSubject> {
        self.returned = 0;
        let returned = self
            .entries
            .extract_if(.., |_, entry| entry.state == State::Returned);
        returned.map(|(_, entry)| entry.ack_subject).collect()
    }

    /// Returns the next acknowledgement to send, and expects its confirmation by `deadline`.
    pub(crate) fn next_ack(&mut self, deadline: Instant) -> Option<(u64, Subject, AckKind)> {
        loop {
            let seq = self.unsent.pop_front()?;
            if let Some(entry) = self.entries.get_mut(&seq)
                && let State::Acking { kind, attempts } = &mut entry.state
            {
                *attempts += 1;
                self.unconfirmed.push_back((deadline, seq, *attempts));
                return Some((seq, entry.ack_subject.subject.clone(), *kind));
            }
        }
    }

    /// Removes an acknowledged message and returns how it was acknowledged.
    pub(crate) fn confirm(&mut self, seq: u64) -> Option<AckKind> {
        let State::Acking { kind, .. } = self.entries.get(&seq)?.state else {
            return None;
        };
        let timestamp = self.entries.remove(&seq)?.ack_subject.timestamp;
        if self.confirmed.len() == MAX_CONFIRMED {
            self.confirmed.pop_front();
        }
        self.confirmed.push_back((seq, timestamp, kind));
        while let Some(&(_, seq, attempts)) = self.unconfirmed.front()
            && !self.is_current_attempt(seq, attempts)
        {
            self.unconfirmed.pop_front();
        }
        Some(kind)
    }

    fn is_current_attempt(&self, seq: u64, expected: u32) -> bool {
        let state = self.entries.get(&seq).map(|entry| entry.state);
        matches!(state, Some(State::Acking { attempts, .. }) if attempts == expected)
    }

    /// Returns when [`expire`](Self::expire) has to be called.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.unconfirmed.front().map(|(deadline, ..)| *deadline)
    }

    /// Expects no confirmation before `deadline`, because they wait behind a large message.
    pub(crate) fn extend_deadlines(&mut self, deadline: Instant) {
        for (due, ..) in &mut self.unconfirmed {
            *due = deadline.max(*due);
        }
    }

    /// Queues overdue acknowledgements again. Returns the sequences of the messages that reached
    /// `MAX_ACK_ATTEMPTS`.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<u64> {
        let mut abandoned = Vec::new();
        while let Some(&(deadline, seq, attempts)) = self.unconfirmed.front()
            && deadline <= now
        {
            self.unconfirmed.pop_front();
            if !self.is_current_attempt(seq, attempts) {
                continue;
            }
            if attempts < MAX_ACK_ATTEMPTS {
                self.unsent.push_back(seq);
            } else {
                self.entries.remove(&seq);
                abandoned.push(seq);
            }
        }
        abandoned
    }

    /// Queues all unconfirmed acknowledgements for a new connection.
    ///
    /// The server has no record of deliveries after `last_delivered`, and will repeat them. Such
    /// messages are removed from `buffered`, where they would overtake earlier ones.
    pub(crate) fn reconnected<T>(&mut self, last_delivered: u64, buffered: &mut Vec<(u64, T)>) {
        for (seq, _) in buffered.extract_if(.., |(seq, _)| *seq > last_delivered) {
            self.entries.remove(&seq);
        }
        self.entries.retain(|seq, entry| {
            entry.is_unknown_to_server |= *seq > last_delivered;
            !(entry.is_unknown_to_server && matches!(entry.state, State::Acking { .. }))
        });
        self.confirmed.retain(|(seq, ..)| *seq <= last_delivered);
        self.resend_unconfirmed();
    }

    /// Queues all unconfirmed acknowledgements again, without waiting for their deadlines.
    pub(crate) fn resend_unconfirmed(&mut self) {
        self.unconfirmed.clear();
        let entries = self.entries.iter();
        let acking = entries.filter(|(_, entry)| matches!(entry.state, State::Acking { .. }));
        self.unsent = acking.map(|(seq, _)| *seq).collect();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn ack_subject(seq: u64, delivered: u64, timestamp: u64) -> AckSubject {
        AckSubject::parse(&format!(
            "$JS.ACK.S.C.{delivered}.{seq}.{seq}.{timestamp}.0"
        ))
        .unwrap()
    }

    fn pending(messages: u64) -> (PendingAcks, Instant) {
        let mut pending = PendingAcks::default();
        for seq in 1..=messages {
            assert!(pending.insert(ack_subject(seq, 1, 7)));
        }
        (pending, Instant::now())
    }

    #[test]
    fn acknowledgement_is_repeated_until_confirmed() {
        let (mut pending, now) = pending(2);
        pending.acknowledge(1, AckKind::Ack);
        for round in 1..=MAX_ACK_ATTEMPTS {
            let deadline = now + Duration::from_secs(round.into());
            assert_eq!(pending.next_ack(deadline).map(|ack| ack.0), Some(1));
            assert_eq!(pending.next_ack(deadline), None);
            assert_eq!(pending.next_deadline(), Some(deadline));
            assert_eq!(
                pending.expire(deadline).is_empty(),
                round < MAX_ACK_ATTEMPTS
            );
        }
        assert_eq!((pending.capacity(5), pending.confirm(2)), (4, None));
        pending.acknowledge(2, AckKind::Term);
        pending.next_ack(now);
        assert_eq!(pending.confirm(2), Some(AckKind::Term));
        assert!(pending.is_empty() && pending.next_deadline().is_none());
    }

    #[test]
    fn acknowledgement_is_repeated_after_a_reconnect_or_redelivery() {
        let (mut pending, now) = pending(2);
        pending.acknowledge(1, AckKind::Ack);
        pending.next_ack(now);
        pending.reconnected::<()>(2, &mut Vec::new());
        assert_eq!(pending.next_ack(now).map(|ack| ack.0), Some(1));
        assert_eq!(pending.next_ack(now), None);
        assert!(!pending.insert(ack_subject(1, 2, 7)));
        assert_eq!(
            pending.next_ack(now).unwrap().1,
            ack_subject(1, 2, 7).subject
        );
    }

    #[test]
    fn delivery_unknown_to_the_server_is_not_acknowledged_until_redelivered() {
        let (mut pending, now) = pending(5);
        pending.acknowledge(2, AckKind::Ack);
        let mut buffered = vec![(5, ())];
        pending.reconnected(1, &mut buffered);
        assert!(buffered.is_empty());
        assert!(pending.unacked().eq([&ack_subject(1, 1, 7)]));
        pending.acknowledge(3, AckKind::Ack);
        assert_eq!(pending.next_ack(now), None);
        let is_new = [2, 3, 4, 5].map(|seq| pending.insert(ack_subject(seq, 1, 7)));
        assert_eq!(is_new, [true, true, false, true]);
        assert_eq!(pending.unacked().count(), 5);
    }

    #[test]
    fn redelivery_of_an_acknowledged_message_is_only_acknowledged_again() {
        let (mut pending, now) = pending(3);
        for seq in 1..=3 {
            pending.acknowledge(seq, AckKind::Term);
            pending.next_ack(now);
            pending.confirm(seq);
        }
        assert!(!pending.insert(ack_subject(1, 2, 7)));
        assert_eq!(pending.next_ack(now).unwrap().2, AckKind::Term);
        assert!(pending.insert(ack_subject(2, 1, 7)), "replayed");
        assert!(pending.insert(ack_subject(3, 2, 8)), "another message");
    }

    #[test]
    fn messages_are_returned_once_in_stream_order() {
        let (mut pending, _) = pending(4);
        for seq in [3, 1, 4, 3] {
            pending.mark_returned(seq);
        }
        pending.acknowledge(4, AckKind::Ack);
        let returned = pending.take_returned();
        assert_eq!(returned, [ack_subject(1, 1, 7), ack_subject(3, 1, 7)]);
        assert!(!pending.has_returned());
        assert_eq!(pending.routed(), [2]);
    }

    #[test]
    fn recreated_stream_is_distinguished_from_a_redelivery() {
        let (pending, _) = pending(1);
        assert!(!pending.conflicts_with(&ack_subject(1, 2, 7)));
        assert!(pending.conflicts_with(&ack_subject(1, 1, 8)));
    }
}
