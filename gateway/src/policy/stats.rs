//! Counters of one route that the conservation row does not hold: latency, attempts, retries, copies.
//!
//! Atomics only: a message touches no lock and allocates nothing for a metric (`gateway.md` 13.3 rule 5).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use weida_bridge::metrics::RefusedCause;
pub use weida_bridge::metrics::{Histogram, RetryCause};

/// Why a message was taken for a loop: label `how` of `loop_suppressed_total`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum LoopKind {
    /// Our own id stands in its `via` list.
    Via,
    /// Its `via` list is longer than `max_hops`.
    Hops,
    /// It came back unchanged.
    Echo,
}

impl LoopKind {
    /// Every kind, in the order of the enum.
    pub const ALL: [Self; 3] = [Self::Via, Self::Hops, Self::Echo];

    /// The metric label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Via => "via",
            Self::Hops => "hops",
            Self::Echo => "echo",
        }
    }
}

/// What a destination refuses that is no verdict about one message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Refusing {
    /// Nobody serves the path.
    Unroutable = 1,
    /// Whoever serves it declines everything.
    Rejected = 2,
}

impl Refusing {
    /// In the words of `status`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unroutable => "the destination has no matching path, queue or stream",
            Self::Rejected => "the destination is rejecting messages",
        }
    }
}

/// How long a path that nobody serves is believed to be one, whatever receipts say: a transport gives a receipt for a short
/// transfer before anybody looks at its path.
const UNROUTABLE_HOLDS: Duration = Duration::from_secs(30);
/// Messages in a row whose rejection is no verdict about them any more [gateway 14].
const REJECTED_IN_A_ROW: u64 = 20;

/// Counters of one route.
#[derive(Debug, Default)]
pub struct RouteStats {
    latency: Histogram,
    attempts: Histogram,
    /// Microseconds.
    usual_attempt: AtomicU64,
    retries: [AtomicU64; RetryCause::ALL.len()],
    loops: [AtomicU64; LoopKind::ALL.len()],
    budget_exhausted: AtomicU64,
    duplicates_possible: AtomicU64,
    duplicates_suppressed: AtomicU64,
    reserved_names: AtomicU64,
    respelled: AtomicU64,
    refused: [AtomicU64; RefusedCause::ALL.len()],
    /// Times the destination was reached; the first one is no redial.
    reached: AtomicU64,
    /// Messages that wait between two attempts, now.
    retrying: AtomicUsize,
    /// Sources held at the door, now.
    blocked: AtomicUsize,
    /// Milliseconds since the route was built at which the last message ended well, plus one; 0 = never.
    last_success: AtomicU64,
    /// The same of the last attempt that was cut without an answer.
    last_silence: AtomicU64,
    /// The same of the last refusal, times four, plus which one.
    last_refusal: AtomicU64,
    /// Messages that were rejected since the last one that ended well.
    rejected: AtomicU64,
}

/// Milliseconds plus one, so that 0 says never.
fn stamp(since_start: Duration) -> u64 {
    u64::try_from(since_start.as_millis()).unwrap_or(u64::MAX / 8) + 1
}

impl RouteStats {
    /// A message ended after this time in the gateway.
    pub fn ended(&self, took: Duration) {
        self.latency.record(took);
    }

    /// An attempt ended.
    pub fn attempt(&self, took: Duration) {
        self.attempts.record(took);
    }

    /// The destination answered so long after it had the message.
    pub fn answered(&self, took: Duration) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX) / 4;
        let before = self.usual_attempt.load(Ordering::Relaxed);
        let usual = (before - before / 4).saturating_add(took);
        self.usual_attempt.store(usual, Ordering::Relaxed);
    }

    /// The time of a message was over in the middle of its first attempt: those take longer than was thought.
    pub fn attempt_cut(&self) {
        let before = self.usual_attempt.load(Ordering::Relaxed);
        let usual = before.saturating_mul(2).clamp(1000, 1 << 40);
        self.usual_attempt.store(usual, Ordering::Relaxed);
    }

    /// How long a destination that has a message takes to answer lately.
    #[must_use]
    pub fn usual_attempt(&self) -> Duration {
        Duration::from_micros(self.usual_attempt.load(Ordering::Relaxed))
    }

    /// A message is sent again.
    pub fn retry(&self, cause: RetryCause) {
        self.retries[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// A message is sent again although the destination may have it.
    pub fn duplicate_possible(&self) {
        self.duplicates_possible.fetch_add(1, Ordering::Relaxed);
    }

    /// A message was left out because its id was delivered before.
    pub fn duplicate_suppressed(&self) {
        self.duplicates_suppressed.fetch_add(1, Ordering::Relaxed);
    }

    /// The retry budget had nothing left.
    pub fn budget_exhausted(&self) {
        self.budget_exhausted.fetch_add(1, Ordering::Relaxed);
    }

    /// A message was taken for a loop.
    pub fn loop_suppressed(&self, kind: LoopKind) {
        self.loops[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// A foreign header with a reserved name was removed.
    pub fn reserved_name(&self, count: usize) {
        self.reserved_names
            .fetch_add(count as u64, Ordering::Relaxed);
    }

    /// A name came in that is spelled outside the bijection.
    pub fn respelled(&self) {
        self.respelled.fetch_add(1, Ordering::Relaxed);
    }

    /// A weida peer was refused at the route's path.
    pub fn refused(&self, cause: RefusedCause) {
        self.refused[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The dialled side of the route was reached.
    pub fn reached(&self) {
        self.reached.fetch_add(1, Ordering::Relaxed);
    }

    /// A message ended well this long after the route was built.
    pub fn success(&self, since_start: Duration) {
        self.last_success
            .store(stamp(since_start), Ordering::Relaxed);
        if self.rejected.load(Ordering::Relaxed) > 0 {
            self.rejected.store(0, Ordering::Relaxed);
        }
    }

    /// An attempt was cut without an answer, this long after the route was built.
    pub fn silence(&self, since_start: Duration) {
        self.last_silence
            .store(stamp(since_start), Ordering::Relaxed);
    }

    /// Whether the last attempt that ended was cut without an answer.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        let silence = self.last_silence.load(Ordering::Relaxed);
        silence > self.last_success.load(Ordering::Relaxed)
    }

    /// The destination refused a message, this long after the route was built. True when that is news.
    pub fn refusing(&self, what: Refusing, since_start: Duration) -> bool {
        let known = self.is_refused(since_start);
        self.last_refusal
            .store(stamp(since_start) * 4 + what as u64, Ordering::Relaxed);
        match what {
            Refusing::Unroutable => known != Some(what),
            Refusing::Rejected => {
                let before = self.rejected.fetch_add(1, Ordering::Relaxed);
                // The first one, and the one that makes it a matter of the destination.
                before == 0 || before + 1 == REJECTED_IN_A_ROW
            }
        }
    }

    /// What the destination refuses, this long after the route was built.
    #[must_use]
    pub fn is_refused(&self, since_start: Duration) -> Option<Refusing> {
        let last = self.last_refusal.load(Ordering::Relaxed);
        let at = last / 4;
        let unanswered = at > self.last_success.load(Ordering::Relaxed);
        let holds = Duration::from_millis(at) + UNROUTABLE_HOLDS > since_start;
        match last % 4 {
            1 if unanswered || holds => Some(Refusing::Unroutable),
            2 if self.rejected.load(Ordering::Relaxed) >= REJECTED_IN_A_ROW => {
                Some(Refusing::Rejected)
            }
            _ => None,
        }
    }

    /// When the last message ended well, counted from the building of the route.
    #[must_use]
    pub fn last_success(&self) -> Option<Duration> {
        self.last_success
            .load(Ordering::Relaxed)
            .checked_sub(1)
            .map(Duration::from_millis)
    }

    /// Holds the count of messages between two attempts up while it lives.
    pub(crate) fn enter_retrying(&self) -> Level<'_> {
        Level::raise(&self.retrying)
    }

    /// Messages between two attempts, now.
    #[must_use]
    pub fn retrying(&self) -> usize {
        self.retrying.load(Ordering::Relaxed)
    }

    pub(crate) fn source_blocked(&self) {
        self.blocked.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn source_released(&self) {
        self.blocked.fetch_sub(1, Ordering::Relaxed);
    }

    /// Sources that wait at the door, now.
    #[must_use]
    pub fn blocked(&self) -> usize {
        self.blocked.load(Ordering::Relaxed)
    }

    /// What `route_latency_seconds` shows.
    #[must_use]
    pub fn latency(&self) -> &Histogram {
        &self.latency
    }

    /// What `route_attempt_seconds` shows.
    #[must_use]
    pub fn attempt_time(&self) -> &Histogram {
        &self.attempts
    }

    /// Repeats by cause.
    #[must_use]
    pub fn retries(&self, cause: RetryCause) -> u64 {
        self.retries[cause as usize].load(Ordering::Relaxed)
    }

    /// Loops by kind.
    #[must_use]
    pub fn loops(&self, kind: LoopKind) -> u64 {
        self.loops[kind as usize].load(Ordering::Relaxed)
    }

    /// How often the retry budget had nothing left.
    #[must_use]
    pub fn budget_exhaustions(&self) -> u64 {
        self.budget_exhausted.load(Ordering::Relaxed)
    }

    /// Messages sent again although the destination may have them.
    #[must_use]
    pub fn duplicates_possible(&self) -> u64 {
        self.duplicates_possible.load(Ordering::Relaxed)
    }

    /// Messages left out because their id was delivered before.
    #[must_use]
    pub fn duplicates_suppressed(&self) -> u64 {
        self.duplicates_suppressed.load(Ordering::Relaxed)
    }

    /// Names that came in spelled outside the bijection.
    #[must_use]
    pub fn names_respelled(&self) -> u64 {
        self.respelled.load(Ordering::Relaxed)
    }

    /// Refusals of weida peers at the route's path, by cause.
    #[must_use]
    pub fn refusals(&self, cause: RefusedCause) -> u64 {
        self.refused[cause as usize].load(Ordering::Relaxed)
    }

    /// Times the dialled side was reached after the first time.
    #[must_use]
    pub fn redials(&self) -> u64 {
        self.reached.load(Ordering::Relaxed).saturating_sub(1)
    }

    /// Foreign headers with a reserved name that were removed.
    #[must_use]
    pub fn reserved_names(&self) -> u64 {
        self.reserved_names.load(Ordering::Relaxed)
    }
}

/// A gauge that is up while this lives.
#[derive(Debug)]
pub(crate) struct Level<'a>(&'a AtomicUsize);

impl<'a> Level<'a> {
    fn raise(gauge: &'a AtomicUsize) -> Self {
        gauge.fetch_add(1, Ordering::Relaxed);
        Self(gauge)
    }
}

impl Drop for Level<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    /// A receipt does not say that anybody serves the path; a long silence of refusals, with receipts, does.
    #[test]
    fn gateway_rule_6_a_refusal_is_news_once_and_is_believed() {
        let stats = RouteStats::default();
        assert_eq!(stats.is_refused(secs(1)), None);
        assert!(stats.refusing(Refusing::Unroutable, secs(1)));
        assert!(!stats.refusing(Refusing::Unroutable, secs(2)), "no news");
        stats.success(secs(3));
        assert_eq!(stats.is_refused(secs(4)), Some(Refusing::Unroutable));
        assert_eq!(stats.is_refused(secs(40)), None);
        // One message that is declined says nothing of the others; twenty in a row do. [gateway 14]
        let news = (1..=20).filter(|_| {
            assert_eq!(stats.is_refused(secs(41)), None);
            stats.refusing(Refusing::Rejected, secs(41))
        });
        assert_eq!(news.count(), 2, "the first, and the one that breaks it");
        assert_eq!(stats.is_refused(secs(100)), Some(Refusing::Rejected));
        stats.success(secs(101));
        assert_eq!(stats.is_refused(secs(101)), None);
        assert!(stats.refusing(Refusing::Rejected, secs(102)), "news again");
    }
}
