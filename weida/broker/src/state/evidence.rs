//! Tells a job that fails from a worker that cannot work
//! (`docs/guides/delivery.md#uncertain-failures`).
//!
//! A requeue does not say whether the message or the consumer is at fault. It counts as an attempt
//! only if another message has succeeded since the previous one. To get that evidence, a consumer
//! that has returned all its messages is sent one other message, a *probe*, while it backs off. If
//! the consumer ends instead, as a program does that returns the error from `main`, the next
//! consumer starts with that probe.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::QueueLimits;
use super::backoff::MAX_BACKOFF;
use super::group::{Group, Requeues};
use super::log::Log;
use crate::codec::Codec;

/// How long a message fails before later ones of its topic may overtake it as probes.
pub(super) const SAME_TOPIC_AFTER: Duration = Duration::from_secs(30);
/// How long after a requeue the next consumer still starts with a probe. Kubernetes waits up to five
/// minutes before it restarts a program.
pub(super) const RESTART_WITHIN: Duration = Duration::from_mins(6);
/// How long a message must have failed while others succeeded, before it is dead-lettered.
pub(super) const MIN_FAILING_TIME: Duration = Duration::from_mins(10);
/// The most that one attempt adds to that time. In a longer interval, no other message has succeeded
/// for a while.
const MAX_ATTEMPT_INTERVAL: Duration = Duration::from_secs(60);
/// A message is poison once this many connections were lost with it in flight: the last time alone,
/// and after the success of another.
const POISON_AFTER: u32 = 4;
/// Number of waiting messages among which a probe is chosen.
const MAX_CANDIDATES: usize = 1024;

/// The probing of one consumer since its last success.
#[derive(Debug, Default)]
pub(super) struct Probing {
    /// Set by a requeue, until a probe is sent or the consumer is no longer paused.
    due: Option<DueProbe>,
    /// The probe that the last requeue called for, until a probe has a result.
    unanswered: Option<DueProbe>,
    requeued_at: Option<Instant>,
    /// The probe that the consumer holds.
    sent: Option<u64>,
    /// The probes so far, so that the next one is another message.
    tried: BTreeSet<u64>,
    /// When the message that has failed for the longest time may be overtaken in its topic.
    same_topic_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct DueProbe {
    /// The highest sequence number that the consumer has returned.
    after: u64,
    /// Whether the probe may overtake a message of its topic.
    may_overtake: bool,
}

impl Group {
    /// Records a requeue, and starts the message's backoff. Returns the number of attempts instead if
    /// the message must be dead-lettered.
    pub(super) fn record_requeue(
        &mut self,
        seq: u64,
        probing: &mut Probing,
        limits: &QueueLimits,
        now: Instant,
    ) -> Option<u32> {
        let successes = self.successes;
        let is_passed = seq < self.processed_end;
        let requeues = self.requeues(seq, now);
        if std::mem::replace(&mut requeues.successes, successes) != successes {
            requeues.attempts = requeues.attempts.saturating_add(1);
            requeues.failing_for += (now - requeues.attempted_at).min(MAX_ATTEMPT_INTERVAL);
            requeues.attempted_at = now;
            requeues.is_overtaken |= is_passed;
            let is_lowered = limits.max_attempts < QueueLimits::DEFAULT_MAX_ATTEMPTS;
            if requeues.attempts >= limits.max_attempts
                && (is_lowered || requeues.failing_for >= MIN_FAILING_TIME)
            {
                return Some(requeues.attempts);
            }
        }
        let same_topic_at = requeues.first_at + SAME_TOPIC_AFTER;
        self.start_backoff(seq, limits, now);
        probing.on_requeue(seq, same_topic_at, now);
        None
    }

    /// Records that a consumer has died with a message. Returns the number of such deaths if the
    /// message must be dead-lettered.
    ///
    /// As with a requeue, the consumer may be unable to handle any message. To find out, a message
    /// that it held alone lets the others go first, also those of its topic.
    pub(super) fn record_loss(
        &mut self,
        seq: u64,
        was_alone: bool,
        limits: &QueueLimits,
        now: Instant,
    ) -> Option<u32> {
        let failures = self.failures.entry(seq).or_default();
        failures.losses = failures.losses.saturating_add(1);
        let is_evidence = failures.successes_at_loss != self.successes;
        failures.successes_at_loss = self.successes;
        if !was_alone {
            return None;
        }
        if is_evidence && failures.losses >= POISON_AFTER.min(limits.max_attempts) {
            return Some(failures.losses);
        }
        self.requeues(seq, now).is_overtaken = true;
        self.start_backoff(seq, limits, now);
        self.has_just_retried = true;
        None
    }

    fn requeues(&mut self, seq: u64, now: Instant) -> &mut Requeues {
        let failures = self.failures.entry(seq).or_default();
        failures.requeues.get_or_insert(Requeues {
            attempts: 1,
            successes: self.successes,
            first_at: now,
            attempted_at: now,
            failing_for: Duration::ZERO,
            backoff: Duration::ZERO,
            retry_at: now,
            is_overtaken: false,
        })
    }

    fn start_backoff(&mut self, seq: u64, limits: &QueueLimits, now: Instant) {
        let (first, longest) = limits.backoff;
        let requeues = self.requeues(seq, now);
        requeues.backoff = (requeues.backoff * 2)
            .max(first)
            .min(longest)
            .min(MAX_BACKOFF);
        let backoff = requeues.backoff;
        self.retry_after(seq, backoff, now);
    }

    /// Holds a message back for `delay`, in place of any earlier backoff.
    pub(super) fn retry_after(&mut self, seq: u64, delay: Duration, now: Instant) {
        self.end_backoff(seq);
        let retry_at = now + delay.min(MAX_BACKOFF);
        self.requeues(seq, now).retry_at = retry_at;
        self.retries.insert((retry_at, seq));
        self.retry_clock = now;
    }
}

impl Probing {
    fn on_requeue(&mut self, seq: u64, same_topic_at: Instant, now: Instant) {
        self.requeued_at = Some(now);
        // A probe that fails is followed by the backoff, not by another probe.
        if self.sent.take() == Some(seq) {
            self.unanswered = None;
            return;
        }
        let earliest = self
            .same_topic_at
            .unwrap_or(same_topic_at)
            .min(same_topic_at);
        self.same_topic_at = Some(earliest);
        self.due = Some(DueProbe {
            after: self.due.map_or(seq, |due| due.after.max(seq)),
            may_overtake: now >= earliest,
        });
        self.unanswered = self.due;
    }

    /// Returns the state with which the next consumer starts, if this one has had a failure since
    /// its last success.
    pub(super) fn for_successor(self) -> Option<Self> {
        self.requeued_at?;
        Some(Self {
            due: self.unanswered,
            sent: None,
            ..self
        })
    }

    /// Returns whether a consumer that starts `now` may be the restart after the last requeue.
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.requeued_at.is_some_and(|at| now < at + RESTART_WITHIN)
    }

    /// Ends the wait for a probe, because the consumer gets messages in their order again.
    pub(super) fn on_resume(&mut self) {
        self.due = None;
        self.sent = None;
    }

    pub(super) const fn is_due(&self) -> bool {
        self.due.is_some()
    }

    /// Returns the time at which the consumer's next failure allows another kind of probe.
    pub(super) const fn same_topic_at(&self) -> Option<Instant> {
        self.same_topic_at
    }

    /// Chooses the probe that is due, and leaves it in the group's `ready`.
    pub(super) fn choose(
        &mut self,
        group: &mut Group,
        log: &Log<impl Codec>,
        filter: &str,
        mut from: u64,
    ) -> Option<u64> {
        let due = self.due.as_mut()?;
        let mut topics = HashSet::<Arc<str>>::new();
        let mut firsts = Vec::new();
        let mut followers = Vec::new();
        let mut scanned = 0;
        while scanned < MAX_CANDIDATES
            && let Some(seq) = group.peek(log, filter, &mut from)
        {
            scanned += 1;
            from = seq + 1;
            let row = log.row(seq);
            let is_first = row.is_some_and(|row| topics.insert(Arc::clone(&row.topic)));
            if seq <= due.after || group.is_backing_off(seq) {
                continue;
            }
            if is_first {
                firsts.push(seq);
            } else if due.may_overtake {
                followers.push(seq);
            }
        }
        let mut candidates = firsts.into_iter().chain(followers).peekable();
        let Some(&first) = candidates.peek() else {
            // A message that arrives later would not directly follow a failure. If the outage has
            // ended by then, it must not overtake its topic.
            due.may_overtake = false;
            self.unanswered = Some(*due);
            if scanned == MAX_CANDIDATES {
                self.due = None;
            }
            return None;
        };
        let untried = candidates.find(|seq| !self.tried.contains(seq));
        if untried.is_none() || self.tried.len() >= MAX_CANDIDATES {
            self.tried.clear();
        }
        let seq = untried.unwrap_or(first);
        self.tried.insert(seq);
        self.due = None;
        self.sent = Some(seq);
        Some(seq)
    }
}
