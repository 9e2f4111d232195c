//! Adapts the number of calls that a route keeps open to what its destination can answer in time.
//!
//! A *call* is a message for which the gateway waits a limited time, such as a webhook's request. A
//! server with few workers queues the calls that it cannot start. Those time out, run anyway, and
//! are sent again, so that a fixed number of open calls can keep the server overloaded for good.
//!
//! Devices behind a server time out too, and look the same. So the limit must not fall on the others
//! alone. Each [`KeyHealth`] above the lowest has a *spare* call that the keys below it cannot use.

use std::time::Duration;

use tokio::time::Instant;

/// An answer is prompt if it takes at most a quarter of the timeout. It shows the load of one round
/// earlier, so the limit can double once more, and calls still have half of their time to spare.
const PROMPT_DIVISOR: u32 = 4;

/// How many spare calls in a row may time out. Otherwise a steady supply of new keys would keep two
/// calls open at a worker that has time for only one.
const SPARE_TIMEOUTS: u32 = 8;

/// The open calls of a route, and their limit. There is none until calls time out.
#[derive(Debug)]
pub struct CallLimit {
    limit: usize,
    open: usize,
    /// The open calls for each [`KeyHealth`].
    open_by_health: [usize; 3],
    /// How many more spare calls of untried keys may time out.
    untried_timeouts: u32,
    /// The same for answering keys.
    answering_timeouts: u32,
    next_number: u64,
    newest_answered: Option<u64>,
    /// The number of the first call since the limit was last halved.
    first_after_halving: u64,
    /// The successes that were not prompt, since the limit last changed.
    slow_successes: usize,
}

/// A call that a [`CallLimit`] counts until it is ended there.
#[derive(Debug)]
#[must_use]
pub struct OpenCall {
    number: u64,
    follows_open_calls: bool,
    health: KeyHealth,
    is_spare: bool,
    started_at: Instant,
    timeout: Duration,
}

/// What the calls of an ordering key have shown, from the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyHealth {
    /// Its last call has timed out.
    Silent,
    /// It has had no answer yet, and other keys are silent.
    Untried,
    /// Its last call was answered, or no key is silent.
    Answering,
}

/// How many more calls may start for each [`KeyHealth`]. A better one never has less room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallRoom([usize; 3]);

impl CallRoom {
    /// Returns the room for keys of this health.
    #[must_use]
    pub const fn of(self, health: KeyHealth) -> usize {
        self.0[health as usize]
    }

    /// Returns the lowest health for which a call may start.
    #[must_use]
    pub fn lowest(self) -> Option<KeyHealth> {
        let all = [KeyHealth::Silent, KeyHealth::Untried, KeyHealth::Answering];
        all.into_iter().find(|health| self.of(*health) > 0)
    }
}

/// How a call has ended, unless it timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallResult {
    /// The destination has answered with a success.
    Succeeded,
    /// The destination has answered with an error.
    Refused,
    /// The call was not sent, was cancelled, or has lost its connection.
    Unanswered,
}

/// The probable reason why a call has timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeoutCause {
    /// It has competed with other open calls of the route, of which no later one was answered.
    Overload,
    /// It takes too long by itself.
    SlowCall,
}

impl TimeoutCause {
    /// Returns the remedy. `for_slow_call` names the setting that has the timeout.
    #[must_use]
    pub const fn remedy(self, for_slow_call: &'static str) -> &'static str {
        match self {
            Self::Overload => {
                "Check that the destination runs, or give it more workers. The route keeps fewer \
                 calls open until they succeed."
            }
            Self::SlowCall => for_slow_call,
        }
    }
}

impl Default for CallLimit {
    fn default() -> Self {
        Self {
            limit: usize::MAX,
            open: 0,
            open_by_health: [0; 3],
            untried_timeouts: SPARE_TIMEOUTS,
            answering_timeouts: SPARE_TIMEOUTS,
            next_number: 0,
            newest_answered: None,
            first_after_halving: 0,
            slow_successes: 0,
        }
    }
}

impl CallLimit {
    /// Returns how many more calls may start, if the route may never have more than `max` open.
    #[must_use]
    pub fn room(&self, max: usize) -> CallRoom {
        let room = |limit: usize| limit.min(max).saturating_sub(self.open);
        let regular = room(self.limit);
        // After a halving, the calls that are still open may exceed the limit.
        let with_spare = |open_below: usize, timeouts_left: u32| match timeouts_left {
            0 => regular,
            _ => room(self.limit.max(open_below).saturating_add(1)),
        };
        // The calls of less healthy keys also leave one of the `max` to the others.
        let leaving =
            |calls: usize, open: usize| max.saturating_sub(calls).max(1).saturating_sub(open);
        let [open_silent, open_untried, _] = self.open_by_health;
        let open_doubtful = open_silent + open_untried;
        let untried = with_spare(open_silent, self.untried_timeouts).min(leaving(1, open_doubtful));
        let answering = with_spare(open_doubtful, self.answering_timeouts).max(untried);
        let silent = if open_silent == 0 {
            // Busy keys that answer could otherwise keep the retries out for ever.
            regular.max(1)
        } else {
            regular
        };
        let silent = silent.min(leaving(2, open_silent)).min(untried);
        CallRoom([silent, untried, answering])
    }

    /// Counts a call that may take `timeout`.
    pub fn start(&mut self, timeout: Duration, health: KeyHealth, now: Instant) -> OpenCall {
        let call = OpenCall {
            number: self.next_number,
            follows_open_calls: self.open > 0,
            health,
            is_spare: self.open >= self.limit,
            started_at: now,
            timeout,
        };
        self.next_number += 1;
        self.open += 1;
        self.open_by_health[health as usize] += 1;
        call
    }

    const fn close(&mut self, call: &OpenCall) {
        self.open -= 1;
        self.open_by_health[call.health as usize] -= 1;
    }

    /// Ends a call. A prompt success raises the limit by one, and so does a whole round of slow
    /// ones.
    pub fn end(&mut self, call: OpenCall, result: CallResult, now: Instant) {
        self.close(&call);
        if result == CallResult::Unanswered {
            return;
        }
        self.newest_answered = self.newest_answered.max(Some(call.number));
        if result == CallResult::Refused {
            return;
        }
        let took = now - call.started_at;
        // One worker could not finish two such calls in time.
        let is_long = took > call.timeout / 2;
        let spare_timeouts = if is_long { 0 } else { SPARE_TIMEOUTS };
        self.untried_timeouts = spare_timeouts;
        self.answering_timeouts = spare_timeouts;
        if call.number < self.first_after_halving {
            return;
        }
        self.slow_successes += 1;
        if took <= call.timeout / PROMPT_DIVISOR || self.slow_successes >= self.limit {
            self.limit = self.limit.saturating_add(1);
            self.slow_successes = 0;
        }
    }

    /// Ends a call that has timed out. An overload halves the limit, once for all calls that were
    /// open together.
    pub fn time_out(&mut self, call: OpenCall) -> TimeoutCause {
        let were_open = self.open;
        self.close(&call);
        if call.is_spare {
            let left = match call.health {
                KeyHealth::Silent | KeyHealth::Untried => &mut self.untried_timeouts,
                KeyHealth::Answering => &mut self.answering_timeouts,
            };
            *left = left.saturating_sub(1);
        }
        // A call that a later one has passed was not waiting in a queue.
        let is_passed = self.newest_answered > Some(call.number);
        if is_passed || (!call.follows_open_calls && self.open == 0) {
            return TimeoutCause::SlowCall;
        }
        if call.follows_open_calls && call.number >= self.first_after_halving {
            self.limit = (self.limit.min(were_open) / 2).max(1);
            self.first_after_halving = self.next_number;
            self.slow_successes = 0;
        }
        TimeoutCause::Overload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn start(calls: &mut CallLimit, count: usize, now: Instant) -> Vec<OpenCall> {
        Vec::from_iter((0..count).map(|_| calls.start(TIMEOUT, KeyHealth::Answering, now)))
    }

    #[test]
    fn calls_that_were_open_together_halve_the_limit_once() {
        let now = Instant::now();
        let mut calls = CallLimit::default();
        for call in start(&mut calls, 33, now) {
            assert_eq!(calls.time_out(call), TimeoutCause::Overload);
        }
        for expected in [16, 7, 3, 1, 1] {
            assert_eq!(calls.limit, expected);
            for call in start(&mut calls, expected, now) {
                calls.time_out(call);
            }
        }
    }

    #[test]
    fn call_that_a_later_one_has_passed_keeps_the_limit() {
        for result in [CallResult::Succeeded, CallResult::Refused] {
            let now = Instant::now();
            let mut calls = CallLimit::default();
            let mut open = start(&mut calls, 8, now);
            calls.end(open.pop().unwrap(), result, now);
            for call in open {
                assert_eq!(calls.time_out(call), TimeoutCause::SlowCall);
            }
            assert_eq!(calls.limit, usize::MAX);
        }
    }

    #[test]
    fn round_of_successes_doubles_the_limit_if_prompt_and_otherwise_adds_one() {
        for (took, expected) in [(TIMEOUT / 10, [4, 8, 16]), (TIMEOUT / 2, [4, 5, 6])] {
            let now = Instant::now();
            let mut calls = CallLimit::default();
            for call in start(&mut calls, 9, now) {
                calls.time_out(call);
            }
            for limit in expected {
                assert_eq!(calls.limit, limit);
                for call in start(&mut calls, limit, now) {
                    calls.end(call, CallResult::Succeeded, now + took);
                }
            }
        }
    }
}
