//! Logs the topic and the reason of the messages that a route drops or dead-letters.

use std::hash::BuildHasher as _;
use std::time::Duration;

use rustc_hash::FxBuildHasher;
use tokio::time::Instant;
use tracing::warn;

use crate::Untrusted;
use crate::message::outcome::{DropCause, Outcome, Reason};
use crate::message::route_id::RouteId;

/// The time for which the limits below apply.
const PERIOD: Duration = Duration::from_secs(60);
const MAX_LINES: usize = 100;
const MAX_LINES_PER_REASON: usize = 20;
const MAX_LINES_PER_TOPIC: usize = 3;

/// The lines of the current period. A topic gets one for each reason, and neither one topic nor one
/// reason can use them all.
#[derive(Debug, Default)]
pub(super) struct LossLog {
    period_end: Option<Instant>,
    lines: Vec<Line>,
}

/// The hashes of what a line has named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Line {
    topic: u64,
    reason: u64,
}

impl LossLog {
    /// Logs a message's final `outcome`, unless that is no loss or a limit is reached. `topic` is
    /// empty if it is unknown.
    #[inline]
    pub(super) fn record(
        &mut self,
        route: &RouteId,
        topic: &[u8],
        outcome: &Outcome,
        reason: Option<&Reason>,
        now: Instant,
    ) {
        if let Some(cause) = cause_of(outcome) {
            let is_dead_letter = matches!(outcome, Outcome::DeadLettered(_));
            self.log(route, topic, cause, reason, is_dead_letter, now);
        }
    }

    #[cold]
    fn log(
        &mut self,
        route: &RouteId,
        topic: &[u8],
        cause: DropCause,
        reason: Option<&Reason>,
        is_dead_letter: bool,
        now: Instant,
    ) {
        let topic = String::from_utf8_lossy(topic);
        let reason = reason.map(ToString::to_string);
        if !self.admit(&topic, cause, reason.as_deref().unwrap_or_default(), now) {
            return;
        }
        let topic = Untrusted(&topic);
        let reason = reason.map(tracing::field::display);
        if is_dead_letter {
            warn!(code = "RTE006", %route, ?topic, %cause, reason, "message dead-lettered");
        } else {
            warn!(code = "RTE001", %route, ?topic, %cause, reason, "message dropped");
        }
    }

    /// Returns whether a loss gets a line, and counts that line.
    fn admit(&mut self, topic: &str, cause: DropCause, reason: &str, now: Instant) -> bool {
        if self.period_end.is_none_or(|end| end <= now) {
            self.period_end = Some(now + PERIOD);
            self.lines.clear();
        }
        if self.lines.len() >= MAX_LINES {
            return false;
        }
        // Reasons that differ only in the topic, a position or a size are the same.
        let words = reason
            .replace(topic, "")
            .replace(|symbol: char| symbol.is_ascii_digit(), "");
        let line = Line {
            topic: FxBuildHasher.hash_one(topic),
            reason: FxBuildHasher.hash_one((cause.index(), words)),
        };
        let of_topic = self.lines.iter().filter(|old| old.topic == line.topic);
        let of_reason = self.lines.iter().filter(|old| old.reason == line.reason);
        let is_logged = !self.lines.contains(&line)
            && of_topic.count() < MAX_LINES_PER_TOPIC
            && of_reason.count() < MAX_LINES_PER_REASON;
        if is_logged {
            self.lines.push(line);
        }
        is_logged
    }
}

/// Returns the cause under which the counters have this outcome, if the message did not arrive.
const fn cause_of(outcome: &Outcome) -> Option<DropCause> {
    match outcome {
        Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => Some(*cause),
        Outcome::Refused(refusal) => Some(refusal.cause()),
        Outcome::Expired => Some(DropCause::Expired),
        Outcome::Indeterminate => Some(DropCause::AttemptsExhausted),
        Outcome::Published {
            copies: 0,
            dropped: 1..,
        } => Some(DropCause::QueueFull),
        Outcome::Receipt
        | Outcome::Accepted
        | Outcome::Stored
        | Outcome::Processed
        | Outcome::Reply(_)
        | Outcome::Published { .. }
        | Outcome::Filtered
        | Outcome::Unavailable
        | Outcome::Uncertain => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noisy_device_does_not_hide_another() {
        let now = Instant::now();
        let mut log = LossLog::default();
        let mut admit =
            |topic: &str, reason: &str, at| log.admit(topic, DropCause::BadPayload, reason, at);
        let mut count = |loss: fn(u32) -> (String, String)| {
            let losses = (0..1000).map(loss);
            losses
                .filter(|(topic, reason)| admit(topic, reason, now))
                .count()
        };
        let repeated = count(|number| ("a".into(), format!("not JSON at {number}")));
        let many_reasons = count(|number| ("b".into(), "x".repeat(number as usize)));
        let many_topics = count(|number| (format!("c/{number}"), format!("c/{number} is denied")));
        assert_eq!([repeated, many_reasons, many_topics], [1, 3, 20]);

        assert!(admit("freezer", "not JSON at 1", now));
        assert!(admit("freezer", "no such field", now));
        assert!(!admit("a", "not JSON at 1", now));
        assert!(admit("a", "not JSON at 1", now + PERIOD));
    }
}
