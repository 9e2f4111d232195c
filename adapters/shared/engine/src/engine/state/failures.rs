//! Decides whether a route is failing: whether one of its steps has failed for at least half of the
//! messages that reached it in the last minute.
//!
//! The steps count separately, so that filtered messages do not hide a destination that rejects all
//! the others.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::message::outcome::Reason;

/// How long a message counts.
const PERIOD: Duration = Duration::from_secs(60);
/// The messages of this long are counted together, and stop counting together.
const BUCKET_TIME: Duration = Duration::from_secs(2);

/// A part of a route that can fail for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The source's conversion, and the route's expressions and limits.
    Checks,
    Destination,
}

/// The time and the reason of a failure.
pub(super) type Failure = (Instant, Reason);

/// The recent results of each [`Step`].
#[derive(Debug, Default)]
pub(super) struct FailureRates {
    steps: [StepResults; 2],
}

#[derive(Debug, Default)]
struct StepResults {
    /// Oldest first. Only a new result removes any, so that they outlast an outage.
    buckets: VecDeque<Bucket>,
    last_failure: Option<Failure>,
}

#[derive(Debug)]
struct Bucket {
    start: Instant,
    end: Instant,
    passed: u64,
    failed: u64,
}

impl FailureRates {
    #[inline]
    pub(super) fn record_success(&mut self, step: Step, now: Instant) {
        self.steps[step as usize].bucket(now).passed += 1;
    }

    pub(super) fn record_failure(&mut self, step: Step, reason: Reason, now: Instant) {
        let results = &mut self.steps[step as usize];
        results.bucket(now).failed += 1;
        results.last_failure = Some((now, reason));
    }

    /// Returns the latest failure of a step that is failing. It counts the messages from a minute
    /// before `at` until now.
    pub(super) fn failing_at(&self, at: Instant) -> Option<&Failure> {
        let failing = self.steps.iter().filter(|step| step.is_failing(at));
        let failures = failing.filter_map(|step| step.last_failure.as_ref());
        failures.max_by_key(|(failed_at, _)| *failed_at)
    }
}

impl StepResults {
    #[inline]
    fn bucket(&mut self, now: Instant) -> &mut Bucket {
        let is_over = |bucket: &Bucket| bucket.end <= now;
        if self.buckets.back().is_none_or(is_over) {
            self.buckets.retain(|bucket| now < bucket.start + PERIOD);
            self.buckets.push_back(Bucket {
                start: now,
                end: now + BUCKET_TIME,
                passed: 0,
                failed: 0,
            });
        }
        let last = self.buckets.len() - 1;
        &mut self.buckets[last]
    }

    fn is_failing(&self, at: Instant) -> bool {
        let recent = self.buckets.iter();
        let recent = recent.filter(|bucket| at < bucket.start + PERIOD);
        let passed: u64 = recent.clone().map(|bucket| bucket.passed).sum();
        let failed: u64 = recent.map(|bucket| bucket.failed).sum();
        failed > 0 && failed >= passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_is_failing_while_half_of_its_last_minute_has_failed() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut rates = FailureRates::default();
        for _ in 0..100 {
            rates.record_success(Step::Checks, at(0));
        }
        rates.record_success(Step::Destination, at(0));
        rates.record_success(Step::Destination, at(0));
        rates.record_failure(Step::Checks, "not JSON".into(), at(1));
        rates.record_failure(Step::Destination, "first".into(), at(10));
        assert_eq!(rates.failing_at(at(10)), None);

        rates.record_failure(Step::Destination, "second".into(), at(20));
        let second = (at(20), Reason::new("second"));
        assert_eq!(rates.failing_at(at(20)), Some(&second));
        assert_eq!(rates.failing_at(at(79)), Some(&second));
        assert_eq!(rates.failing_at(at(80)), None);
    }
}
