//! Decides whether an [uncertain](crate::Outcome::Uncertain) failure is the fault of the message, of
//! its ordering key or of the destination.
//!
//! | Evidence | At fault | The route |
//! | --- | --- | --- |
//! | nothing succeeds | the destination | waits, and probes with the first message of each key |
//! | a later message of the key succeeds | the message | dead-letters it when it fails again |
//! | other keys succeed for ten minutes | the key | dead-letters its messages until one succeeds |
//!
//! A key's later messages wait behind the failing one, so they produce no evidence by themselves.
//! After a while, the route therefore sends one of them as a *probe* each time the first has failed.
//! [`order`](super::order) restores the order if the first is accepted after all.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::RouteCore;
use super::key_state::Wait;
use super::keys::Key;
use super::sender::Sender;
use crate::engine::settings::DeadLetterTarget;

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

/// The cause of an uncertain failure, other than the destination.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Message,
    Key,
}

/// The recent successes and uncertain failures of a route.
#[derive(Debug, Default)]
pub(super) struct RouteEvidence {
    deliveries: u64,
    /// Whether a key has begun to fail since the last delivery.
    is_spreading: bool,
    /// The serial number of the newest delivery that succeeded for a key without recent failures.
    healthy_serial: Option<u64>,
    /// The time up to which retries have been scheduled since the last delivery.
    scheduled_until: Option<Instant>,
    last_fault: Option<Instant>,
    faulty_keys: BTreeSet<u64>,
}

impl RouteEvidence {
    /// Returns whether another key has succeeded with a message that was sent during this wait.
    pub(super) fn singles_out(&self, wait: &Wait) -> bool {
        self.healthy_serial >= Some(wait.first_serial)
    }

    /// Returns the earliest time for the next retry after an uncertain failure.
    pub(super) fn schedule_retry(&mut self, now: Instant) -> Instant {
        let at = self.scheduled_until.map_or(now, |until| until.max(now));
        self.scheduled_until = Some(at + OUTAGE_RETRY_INTERVAL);
        at
    }
}

/// The uncertain failures of a key since its last success.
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
    probes: u32,
    /// The sequence number of the last probe that was chosen in order.
    probed: u64,
}

impl RouteCore {
    /// Records that the delivery with this serial number has succeeded.
    pub(super) fn record_success(&mut self, key_id: u64, serial: u64, now: Instant) {
        let evidence = &mut self.evidence;
        evidence.deliveries += 1;
        evidence.is_spreading = false;
        let key = self.keys.table.get_mut(&key_id);
        if !key.as_deref().is_some_and(Key::is_delayed) {
            self.keys.other_keys_delivering = true;
            evidence.healthy_serial = evidence.healthy_serial.max(Some(serial));
        }
        if let Some(key) = key {
            key.evidence = None;
        }
        if !evidence.faulty_keys.is_empty() {
            evidence.faulty_keys.remove(&key_id);
        }
        let longest = self.settings.backoff.1;
        if evidence
            .scheduled_until
            .take()
            .is_some_and(|at| at > now + longest)
        {
            self.shorten_waits(longest, now);
        }
    }

    /// Forgets all evidence, because the destination may have changed.
    pub(super) fn reset_evidence(&mut self) {
        self.evidence = RouteEvidence::default();
        for key in self.keys.table.values_mut() {
            key.evidence = None;
        }
    }

    /// Records an uncertain failure, and returns what is at fault if that is now known.
    pub(super) fn find_fault(&mut self, index: usize, now: Instant) -> Option<Fault> {
        let entry = &mut self.entries[index];
        let failed_before = std::mem::replace(&mut entry.has_failed_uncertainly, true);
        let key_id = entry.key;
        let seq = entry.seq;
        let sender = entry.sender;
        let sent_at = entry.sent_at.unwrap_or(now);
        if self.evidence.faulty_keys.contains(&key_id) || self.is_key_at_fault(key_id, sender, now)
        {
            return Some(Fault::Key);
        }
        let key = self.key_mut(key_id);
        let is_overtaken = key.overtaken.is_some_and(|later| {
            seq < later.seq && (later.at..later.at + EVIDENCE_LASTS).contains(&sent_at)
        });
        if !(failed_before && is_overtaken) {
            return None;
        }
        key.evidence = None;
        self.evidence.last_fault = Some(now);
        Some(Fault::Message)
    }

    /// Counts the time for which a key has failed while other keys succeeded.
    fn is_key_at_fault(&mut self, key_id: u64, sender: Sender, now: Instant) -> bool {
        let deliveries = self.evidence.deliveries;
        let is_spreading = self.evidence.is_spreading;
        let key = self.keys.table.get(&key_id);
        let isolated_after = if self.spool.is_reader_stopped() {
            // After an outage, the spool's reader can get this far within a few retries.
            1
        } else if self.is_full()
            || self.shares.exceeds_share(sender, self.usage())
            || key.is_some_and(|key| !self.may_spool_key(key))
        {
            ISOLATED_AFTER
        } else {
            u32::MAX
        };
        let key = self.key_mut(key_id);
        let Some(evidence) = &mut key.evidence else {
            key.evidence = Some(KeyEvidence {
                since: now,
                counted_until: now,
                deliveries,
                isolated_for: Duration::ZERO,
                isolated_failures: 0,
                probes: 0,
                probed: 0,
            });
            self.evidence.is_spreading = true;
            return false;
        };
        if std::mem::replace(&mut evidence.deliveries, deliveries) < deliveries {
            evidence.isolated_failures = evidence.isolated_failures.saturating_add(1);
        } else if evidence.isolated_failures < isolated_after || is_spreading {
            return false;
        }
        let interval = now - std::mem::replace(&mut evidence.counted_until, now);
        evidence.isolated_for += interval.min(MAX_INTERVAL);
        if evidence.isolated_for < KEY_FAULT_AFTER {
            return false;
        }
        if self.evidence.faulty_keys.len() < MAX_FAULTY_KEYS {
            self.evidence.faulty_keys.insert(key_id);
        }
        true
    }

    /// Chooses the probe that follows an uncertain failure of the message `seq`, if one is due.
    pub(super) fn choose_probe(&mut self, key_id: u64, seq: u64, now: Instant) {
        // A route that stops at an undeliverable message must never pass one.
        if self.settings.dead_letter == DeadLetterTarget::Stop {
            return;
        }
        let delay = match self.evidence.last_fault {
            Some(at) if now < at + KEY_FAULT_AFTER => PROBE_AGAIN_AFTER,
            Some(_) | None => PROBE_AFTER,
        };
        let Some(key) = self.keys.table.get_mut(&key_id) else {
            return;
        };
        let is_due = |evidence: &KeyEvidence| evidence.since + delay <= now;
        let Some(mut evidence) = key.evidence.take_if(|evidence| is_due(evidence)) else {
            return;
        };
        if key.first_seq() == Some(seq) {
            let skipped = self.spool.skipped(key_id);
            evidence.probes = evidence.probes.wrapping_add(1);
            let probe = if evidence.probes % NEWEST_EVERY == 0 {
                key.last_seq(skipped).filter(|last| *last > seq)
            } else {
                let next = key.seq_after(evidence.probed.max(seq), skipped);
                let next = next.or_else(|| key.seq_after(seq, skipped));
                evidence.probed = next.unwrap_or(seq);
                next
            };
            key.set_probe(probe);
        }
        key.evidence = Some(evidence);
    }
}
