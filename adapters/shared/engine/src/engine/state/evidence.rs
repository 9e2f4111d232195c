//! Decides whether a failure is the fault of the message, its ordering key or the destination.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::order::Overtaking;

/// How long the first message of a key fails before later ones are sent as probes.
pub(super) const PROBE_AFTER: Duration = Duration::from_secs(30);
/// Replaces [`PROBE_AFTER`] for [`KEY_FAULT_AFTER`] after a message was at fault, so that a topic
/// with frequent bad messages keeps up.
const PROBE_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Every fourth probe is the newest message, in case a long run of bad messages has ended.
const NEWEST_EVERY: u32 = 4;
/// How long the success of a later message counts against the earlier ones.
const EVIDENCE_LASTS: Duration = Duration::from_secs(10);
/// How long a key must fail while others succeed before it is at fault.
const KEY_FAULT_AFTER: Duration = Duration::from_secs(600);
/// A key that has filled the route keeps others from succeeding. Its time then counts until another
/// key fails, if others have succeeded between this many of its failures.
const ISOLATED_AFTER: u32 = 3;
/// The most time that one success of another key counts against a key.
const MAX_INTERVAL: Duration = Duration::from_secs(120);
/// The mean time between retries while nothing succeeds, however many keys are waiting.
const OUTAGE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The most keys that are remembered as being at fault.
const MAX_FAULTY_KEYS: usize = 16_384;
/// A message that was in flight at this many connection losses is sent alone.
pub(super) const SUSPECT_AFTER: u32 = 2;
/// A message needs evidence once this many connections were lost with it in flight, the last time alone.
const POISON_AFTER: u32 = 4;
/// A connection loss this soon after a denial does not count against the messages in flight.
const CLOSE_AFTER_DENIAL: Duration = Duration::from_millis(500);

/// The recent successes and failures of a route, which show the cause of the next failure.
///
/// An [uncertain](crate::Outcome::Uncertain) failure, such as HTTP 500, does not name its cause:
///
/// | Evidence | At fault | The route |
/// | --- | --- | --- |
/// | nothing succeeds | the destination | waits, and probes with the first message of each key |
/// | a later message of the key succeeds | the message | dead-letters it when it fails again |
/// | other keys succeed for ten minutes | the key | dead-letters its messages until one succeeds |
///
/// A key's later messages wait behind the failing one, so they produce no evidence by themselves.
/// After a while, the route therefore sends one of them as a *probe* each time the first has
/// failed. [`order`](super::order) restores the order if the first is accepted after all.
///
/// A lost connection does not name its cause either. A message that was in flight at several losses
/// is a *suspect*, and is sent alone. If the connection still ends, the message waits, and a later one
/// of its key is sent as a probe at once. Each success has one suspect retried, which is a *poison
/// message* if the connection ends then. A destination that closes at every message is only down.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    deliveries: u64,
    successes: Successes,
    /// Whether a key has begun to fail since the last delivery, which suggests an outage.
    has_new_failing_key: bool,
    /// The time up to which retries have been scheduled since the last delivery.
    scheduled_until: Option<Instant>,
    /// When a message was last at fault.
    last_fault: Option<Instant>,
    faulty_keys: BTreeSet<u64>,
    /// Whether a message has been delivered since the last connection loss.
    has_delivered_since_loss: bool,
    /// When the destination last denied a topic.
    denied_at: Option<Instant>,
}

/// The newest deliveries of a route.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Successes {
    /// The highest sequence number that has been delivered.
    newest_seq: u64,
    /// The serial number of the newest delivery that succeeded for a key without recent failures.
    healthy_serial: Option<u64>,
}

/// The uncertain failures of one key since its last success. The key stores this.
#[derive(Debug)]
pub(super) struct KeyEvidence {
    since: Instant,
    /// The route's number of deliveries at the key's last failure.
    deliveries: u64,
    /// How long the key has failed while other keys succeeded.
    isolated_for: Duration,
    counted_until: Instant,
    /// The failures that came after a success of another key.
    isolated_failures: u32,
    pub(super) probes: Probes,
}

/// The position of a key's probes among its messages.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Probes {
    count: u32,
    /// The sequence number of the last probe that was chosen in order.
    last: u64,
}

/// What a connection loss shows about a message that was in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LossVerdict {
    /// It may be chance.
    Resend,
    /// Either the message is poison, or the destination closes the connection at every message.
    NeedsEvidence,
    Poison,
}

/// An attempt that ended with an uncertain failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct UncertainFailure {
    pub(super) key: u64,
    pub(super) seq: u64,
    pub(super) sent_at: Instant,
    /// Whether this message has had such a failure before.
    pub(super) is_repeated: bool,
    /// The latest success of a message that was sent ahead of earlier ones of the key.
    pub(super) overtaken: Option<Overtaking>,
    pub(super) others: OtherKeys,
}

/// Whether other keys still get the chance to succeed while a key fails.
#[derive(Debug, Clone, Copy)]
pub(super) enum OtherKeys {
    HaveRoom,
    /// The buffer, the sender's share or the key's room in the spool is used up.
    HaveNoRoom,
    /// The rows of waiting keys have stopped the spool's reader.
    AreNotRead,
}

/// The cause of an uncertain failure, other than the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Message,
    Key,
}

impl Evidence {
    /// Records a success. `is_healthy` is whether the key had no recent failures.
    pub(super) fn record_delivery(&mut self, key: u64, seq: u64, serial: u64, is_healthy: bool) {
        self.deliveries += 1;
        self.has_new_failing_key = false;
        self.has_delivered_since_loss = true;
        let successes = &mut self.successes;
        successes.newest_seq = successes.newest_seq.max(seq);
        if is_healthy {
            successes.healthy_serial = successes.healthy_serial.max(Some(serial));
        }
        if !self.faulty_keys.is_empty() {
            self.faulty_keys.remove(&key);
        }
    }

    pub(super) const fn successes(&self) -> Successes {
        self.successes
    }

    /// Returns whether a key is known to be at fault, so that its failures need no more evidence.
    pub(super) fn is_key_at_fault(&self, key: u64) -> bool {
        self.faulty_keys.contains(&key)
    }

    /// Records a failure here and in `of_key`, and returns what is at fault if that is now known.
    pub(super) fn record_failure(
        &mut self,
        failure: UncertainFailure,
        of_key: &mut Option<KeyEvidence>,
        now: Instant,
    ) -> Option<Fault> {
        if self.count_against_key(of_key, failure.others, now) >= KEY_FAULT_AFTER {
            if self.faulty_keys.len() < MAX_FAULTY_KEYS {
                self.faulty_keys.insert(failure.key);
            }
            return Some(Fault::Key);
        }
        // The attempt must have begun soon after the success. Otherwise the destination may have
        // been down for it.
        let is_overtaken = failure.overtaken.is_some_and(|later| {
            let period = later.at..later.at + EVIDENCE_LASTS;
            failure.seq < later.seq && period.contains(&failure.sent_at)
        });
        // A first failure may be chance, so the message always gets a second attempt.
        if !(failure.is_repeated && is_overtaken) {
            return None;
        }
        *of_key = None;
        self.last_fault = Some(now);
        Some(Fault::Message)
    }

    /// Returns how long a key has failed while others succeeded, or zero if this failure does not
    /// count against it.
    fn count_against_key(
        &mut self,
        of_key: &mut Option<KeyEvidence>,
        others: OtherKeys,
        now: Instant,
    ) -> Duration {
        let Some(key) = of_key else {
            *of_key = Some(KeyEvidence {
                since: now,
                counted_until: now,
                deliveries: self.deliveries,
                isolated_for: Duration::ZERO,
                isolated_failures: 0,
                probes: Probes::default(),
            });
            self.has_new_failing_key = true;
            return Duration::ZERO;
        };
        let isolated_after = match others {
            OtherKeys::HaveRoom => u32::MAX,
            OtherKeys::HaveNoRoom => ISOLATED_AFTER,
            // After an outage, the spool's reader can get this far within a few retries.
            OtherKeys::AreNotRead => 1,
        };
        let has_other_succeeded = key.deliveries < self.deliveries;
        key.deliveries = self.deliveries;
        if has_other_succeeded {
            key.isolated_failures = key.isolated_failures.saturating_add(1);
        } else if key.isolated_failures < isolated_after || self.has_new_failing_key {
            return Duration::ZERO;
        }
        // The limit keeps one success after a long outage from counting all of that outage.
        key.isolated_for += (now - key.counted_until).min(MAX_INTERVAL);
        key.counted_until = now;
        key.isolated_for
    }

    /// Returns whether a key has failed for long enough to send a probe.
    pub(super) fn is_probe_due(&self, key: &KeyEvidence, now: Instant) -> bool {
        let delay = match self.last_fault {
            Some(at) if now < at + KEY_FAULT_AFTER => PROBE_AGAIN_AFTER,
            Some(_) | None => PROBE_AFTER,
        };
        key.since + delay <= now
    }

    /// Returns the earliest time for the next retry after an uncertain failure.
    pub(super) fn schedule_retry(&mut self, now: Instant) -> Instant {
        let at = self.scheduled_until.map_or(now, |until| until.max(now));
        self.scheduled_until = Some(at + OUTAGE_RETRY_INTERVAL);
        at
    }

    /// Ends the spacing of retries, and returns the time up to which it has scheduled them.
    pub(super) const fn end_schedule(&mut self) -> Option<Instant> {
        self.scheduled_until.take()
    }

    pub(super) const fn record_denial(&mut self, now: Instant) {
        self.denied_at = Some(now);
    }

    /// Returns whether a denial explains a connection loss, which then counts against no message.
    pub(super) fn follows_denial(&self, now: Instant) -> bool {
        self.denied_at
            .is_some_and(|at| now < at + CLOSE_AFTER_DENIAL)
    }

    /// Records the connection loss number `losses` of a message.
    pub(super) fn record_loss(&mut self, losses: u32, was_alone: bool) -> LossVerdict {
        let follows_delivery = std::mem::take(&mut self.has_delivered_since_loss);
        // With other messages in flight, any of them may have ended the connection.
        if !was_alone || losses < POISON_AFTER {
            LossVerdict::Resend
        } else if follows_delivery {
            LossVerdict::Poison
        } else {
            LossVerdict::NeedsEvidence
        }
    }

    /// Forgets what the uncertain failures have shown, because the destination may have changed.
    pub(super) fn forget_destination(&mut self) {
        self.successes.healthy_serial = None;
        *self = Self {
            successes: self.successes,
            denied_at: self.denied_at,
            ..Self::default()
        };
    }

    /// Forgets which messages were overtaken, because the rows have been renumbered.
    pub(super) const fn forget_sequence_numbers(&mut self) {
        self.successes.newest_seq = 0;
    }
}

impl Successes {
    /// Returns whether a healthy key has succeeded with this delivery or a later one.
    pub(super) fn has_healthy_since(self, serial: u64) -> bool {
        self.healthy_serial >= Some(serial)
    }

    /// Returns whether a message that was admitted after this one has been delivered.
    pub(super) const fn has_later_than(self, seq: u64) -> bool {
        seq < self.newest_seq
    }
}

impl Probes {
    /// Returns the probe that follows a failure of the key's first message, `failed`. `newest` is
    /// the key's last message, and `after` returns the one that follows a sequence number.
    pub(super) fn next_after(
        &mut self,
        failed: u64,
        newest: Option<u64>,
        after: impl Fn(u64) -> Option<u64>,
    ) -> Option<u64> {
        self.count = self.count.wrapping_add(1);
        if self.count.is_multiple_of(NEWEST_EVERY) {
            return newest.filter(|newest| *newest > failed);
        }
        let next = after(self.last.max(failed)).or_else(|| after(failed));
        self.last = next.unwrap_or(failed);
        next
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng};

    use super::*;

    const fn failure(key: u64, others: OtherKeys, now: Instant) -> UncertainFailure {
        UncertainFailure {
            key,
            seq: 1,
            sent_at: now,
            is_repeated: true,
            overtaken: None,
            others,
        }
    }

    /// Fails key 0 every ten seconds for an hour, while another key succeeds before the first
    /// `successes` failures. Returns the second at which key 0 is at fault.
    fn time_to_fault(successes: u64, others: OtherKeys) -> Option<u64> {
        let start = Instant::now();
        let mut evidence = Evidence::default();
        let mut of_key = None;
        (0..3600).step_by(10).find(|second| {
            let now = start + Duration::from_secs(*second);
            if second / 10 < successes {
                evidence.record_delivery(1, 0, 0, true);
            }
            let fault = evidence.record_failure(failure(0, others, now), &mut of_key, now);
            assert_eq!(evidence.is_key_at_fault(0), fault.is_some());
            fault == Some(Fault::Key)
        })
    }

    #[test]
    fn key_is_at_fault_after_ten_minutes_in_which_others_succeed_or_cannot() {
        assert_eq!(time_to_fault(u64::MAX, OtherKeys::HaveRoom), Some(600));
        assert_eq!(time_to_fault(50, OtherKeys::HaveRoom), None);
        assert_eq!(time_to_fault(4, OtherKeys::HaveNoRoom), Some(600));
        assert_eq!(time_to_fault(3, OtherKeys::HaveNoRoom), None);
        assert_eq!(time_to_fault(2, OtherKeys::AreNotRead), Some(600));
    }

    #[test]
    fn outage_is_never_the_fault_of_a_message_or_a_key() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut now = Instant::now();
            let mut evidence = Evidence::default();
            let mut keys: [Option<KeyEvidence>; 4] = Default::default();
            evidence.record_delivery(0, 0, 0, true);
            for _ in 0..500 {
                now += Duration::from_secs(random.random_range(0..200));
                let key = random.random_range(0..keys.len());
                let others = [OtherKeys::HaveNoRoom, OtherKeys::AreNotRead][key % 2];
                let failure = failure(key as u64, others, now);
                let fault = evidence.record_failure(failure, &mut keys[key], now);
                assert_eq!(fault, None, "seed {seed}");
            }
        }
    }

    #[test]
    fn message_is_at_fault_if_it_fails_again_soon_after_a_later_one_succeeded() {
        let at = Instant::now();
        let fault = |seq, is_repeated, sent_at| {
            let failure = UncertainFailure {
                is_repeated,
                overtaken: Some(Overtaking { seq, at }),
                ..failure(0, OtherKeys::HaveRoom, sent_at)
            };
            Evidence::default().record_failure(failure, &mut None, sent_at)
        };
        assert_eq!(fault(2, true, at), Some(Fault::Message));
        assert_eq!(fault(2, false, at), None);
        assert_eq!(fault(0, true, at), None);
        assert_eq!(fault(2, true, at + EVIDENCE_LASTS), None);
    }

    #[test]
    fn probes_walk_through_the_key_and_every_fourth_is_the_newest() {
        let now = Instant::now();
        let mut evidence = Evidence::default();
        let mut of_key = None;
        evidence.record_failure(failure(0, OtherKeys::HaveRoom, now), &mut of_key, now);
        let mut key = of_key.unwrap();
        assert!(!evidence.is_probe_due(&key, now + PROBE_AGAIN_AFTER));
        assert!(evidence.is_probe_due(&key, now + PROBE_AFTER));
        let after = |seq| (seq < 6).then_some(seq + 1);
        let probes = [(); 7].map(|()| key.probes.next_after(1, Some(6), after).unwrap());
        assert_eq!(probes, [2, 3, 4, 6, 5, 6, 2]);
    }

    #[test]
    fn message_is_poison_only_if_it_ends_a_connection_directly_after_a_delivery() {
        use LossVerdict::{NeedsEvidence, Poison, Resend};

        for (losses, was_alone, expected) in [
            (3, true, [Resend, Resend]),
            (99, false, [Resend, Resend]),
            (4, true, [Poison, NeedsEvidence]),
        ] {
            let mut evidence = Evidence::default();
            evidence.record_delivery(0, 0, 0, true);
            let verdicts = [(); 2].map(|()| evidence.record_loss(losses, was_alone));
            assert_eq!(verdicts, expected);
        }
    }
}
