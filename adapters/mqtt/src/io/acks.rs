//! Acknowledgements we owe, in the order their publishes came. [MQTT5 4.6]

use std::collections::VecDeque;

use crate::codec::{PacketId, QoS, ReasonCode};
use crate::session::Token;

/// What a publisher of QoS 1 or 2 is told. Later ones win over earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// Nobody wanted it: 0x10.
    Nobody,
    /// Taken by everybody who was asked: 0x00.
    Done,
    /// Refused with this code.
    Refused(RefusedPublish),
    /// The end is unknown, or the destination will still be asked: no PUBACK at all.
    Withheld,
}

/// A definite no for one publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RefusedPublish {
    pub(crate) code: ReasonCode,
    pub(crate) cause: crate::metrics::Cause,
    /// What the code alone would not tell its reader; a constant, never what was sent.
    pub(crate) why: Option<&'static str>,
}

impl RefusedPublish {
    pub(crate) const fn new(code: ReasonCode, cause: crate::metrics::Cause) -> Self {
        Self {
            code,
            cause,
            why: None,
        }
    }

    pub(crate) const fn because(self, why: &'static str) -> Self {
        Self {
            why: Some(why),
            ..self
        }
    }
}

impl PartialOrd for RefusedPublish {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for RefusedPublish {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.code.code().cmp(&other.code.code())
    }
}

/// The line of unacknowledged publishes.
#[derive(Debug, Default)]
pub(crate) struct AckLine {
    entries: VecDeque<Entry>,
    /// Serial of the front entry.
    first: u64,
}

#[derive(Debug)]
struct Entry {
    owed: Owed,
    pending: u32,
}

/// An acknowledgement whose turn has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owed {
    pub(crate) packet_id: PacketId,
    pub(crate) qos: QoS,
    pub(crate) verdict: Verdict,
    /// What has to be kept before it is told.
    pub(crate) kept: Token,
}

impl AckLine {
    /// Takes a publish into the line; it waits for one [`settle`](Self::settle) at least.
    pub(crate) fn open(&mut self, packet_id: PacketId, qos: QoS) -> u64 {
        self.entries.push_back(Entry {
            owed: Owed {
                packet_id,
                qos,
                verdict: Verdict::Nobody,
                kept: Token::KEPT,
            },
            pending: 1,
        });
        self.first + self.entries.len() as u64 - 1
    }

    /// The publish waits for so many answers more.
    pub(crate) fn expect(&mut self, serial: u64, answers: u32) {
        if let Some(entry) = self.entry(serial) {
            entry.pending += answers;
        }
    }

    /// The acknowledgement waits until `token` is kept, whoever else is waited for.
    pub(crate) fn keep(&mut self, serial: u64, token: Token) {
        if token != Token::KEPT
            && let Some(entry) = self.entry(serial)
        {
            entry.owed.kept = entry.owed.kept.max(token);
        }
    }

    pub(crate) fn settle(&mut self, serial: u64, verdict: Verdict) {
        if let Some(entry) = self.entry(serial) {
            entry.owed.verdict = entry.owed.verdict.max(verdict);
            entry.pending = entry.pending.saturating_sub(1);
        }
    }

    /// The oldest publish, once all its answers are there.
    pub(crate) fn pop(&mut self) -> Option<Owed> {
        let settled = self.entries.front().is_some_and(|entry| entry.pending == 0);
        let entry = settled.then(|| self.entries.pop_front()).flatten()?;
        self.first += 1;
        Some(entry.owed)
    }

    /// What is left of the line, settled or not.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Owed> {
        self.entries.drain(..).map(|entry| entry.owed)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn entry(&mut self, serial: u64) -> Option<&mut Entry> {
        let at = usize::try_from(serial.checked_sub(self.first)?).ok()?;
        self.entries.get_mut(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Cause;

    fn id(value: u16) -> PacketId {
        PacketId::new(value).unwrap()
    }

    fn open(line: &mut AckLine, value: u16) -> u64 {
        line.open(id(value), QoS::AtLeastOnce)
    }

    fn pop(line: &mut AckLine) -> Option<(PacketId, Verdict)> {
        line.pop().map(|owed| (owed.packet_id, owed.verdict))
    }

    #[test]
    fn mqtt_4_6_acks_leave_in_receipt_order() {
        let mut line = AckLine::default();
        let (a, b, c) = (open(&mut line, 1), open(&mut line, 2), open(&mut line, 3));
        line.settle(b, Verdict::Done);
        line.settle(c, Verdict::Nobody);
        assert_eq!(pop(&mut line), None, "the first one is not settled");
        line.settle(a, Verdict::Done);
        assert_eq!(pop(&mut line), Some((id(1), Verdict::Done)));
        assert_eq!(pop(&mut line), Some((id(2), Verdict::Done)));
        assert_eq!(pop(&mut line), Some((id(3), Verdict::Nobody)));
        assert_eq!((pop(&mut line), line.len()), (None, 0));
    }

    /// The most serious answer of several decides.
    #[test]
    fn answers_fold_to_the_most_serious() {
        let quota = RefusedPublish::new(ReasonCode::QuotaExceeded, Cause::Limit);
        let mut line = AckLine::default();
        let a = open(&mut line, 1);
        line.expect(a, 2);
        line.settle(a, Verdict::Nobody);
        line.settle(a, Verdict::Refused(quota));
        line.settle(a, Verdict::Done);
        assert_eq!(pop(&mut line), Some((id(1), Verdict::Refused(quota))));
        let b = open(&mut line, 2);
        line.expect(b, 1);
        line.settle(b, Verdict::Withheld);
        line.settle(b, Verdict::Refused(quota));
        assert_eq!(pop(&mut line), Some((id(2), Verdict::Withheld)));
    }
}
