//! Lets the worker threads sleep between batches of messages.
//!
//! A broker writes each message separately. Waking up, reading, writing and acknowledging for each costs
//! several times as much as routing it. So a worker that has run out of work sleeps until an instant that
//! all workers share, `gateway.batch_delay` after the previous one, and then finds a batch.
//!
//! **The rule: the workers sleep only while messages arrive quickly and in small batches, no route is
//! slower for it, and no [interactive](weida_engine::traffic::mark_interactive) message has passed for a
//! second.** Only a comparison can tell whether a sender or a destination waits for the gateway, so one is
//! made about fifteen times a second:
//!
//! ```text
//!            not sleeping                          sleeping
//! ┌─> Resting ──> Baseline ── busy ──> Settling ──> Trial ── no route is slower ──> Batching ─┐
//! │                  │ quiet                          │ otherwise                             │
//! └──────────────────┴────────────────────────────────┴───────────────────────────────────────┘
//! ```
//!
//! Each failure doubles the rest, so a sender that waits loses about 2 % of its rate to the trials.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weida_engine::traffic::{self, METERS, Reading};

/// The length of the baseline and of the trial, in delays.
const SAMPLE_DELAYS: u32 = 3;
/// How long a successful trial holds, in delays. If a burst exceeds what a sender's window lets through
/// in batches, its broker has to queue the excess for this long.
const BATCHING_DELAYS: u32 = 60;
/// The longest rest after failed trials, in delays.
const MAX_REST_DELAYS: u32 = 128;
/// The rest after an interactive message.
const INTERACTIVE_REST: Duration = Duration::from_secs(1);
/// With fewer messages in one delay, there is no batch to wait for.
const MIN_BATCH: f64 = 1.5;
/// With more messages for each wake-up, a larger batch saves nothing.
const MAX_BATCH: f64 = 32.0;
/// The share of all routes' rate that a trial must keep. One sample is too noisy for [`MIN_RATE_KEPT`].
const MIN_RATE_KEPT_IN_TRIAL: f64 = 0.7;
/// The share of its rate that each route must keep over many trials.
const MIN_RATE_KEPT: f64 = 0.92;

/// Returns the function that each worker calls when it has run out of work. It blocks for at most `delay`.
#[expect(
    clippy::disallowed_methods,
    reason = "this runs between tasks, and must block the worker"
)]
pub(crate) fn before_park(delay: Duration) -> impl Fn() + Send + Sync {
    let schedule = Mutex::new(Schedule::new(delay, Instant::now()));
    move || {
        if delay.is_zero() {
            return;
        }
        let now = Instant::now();
        let wake_at = schedule.lock().wake_at(now, &mut Process);
        if let Some(wake_at) = wake_at {
            // tokio polls for I/O only in a parked worker, so the sockets fill meanwhile.
            std::thread::sleep(wake_at - now);
        }
    }
}

/// The source of the measurements. See [`traffic`].
trait Traffic {
    fn read(&self) -> [Reading; METERS];
    fn take_interactive(&mut self) -> bool;
}

struct Process;

impl Traffic for Process {
    fn read(&self) -> [Reading; METERS] {
        traffic::read()
    }

    fn take_interactive(&mut self) -> bool {
        traffic::take_interactive()
    }
}

/// `Resting` and `Settling` also let other workers finish the messages of the phase before, which would
/// distort the next sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Resting,
    Baseline,
    Settling,
    Trial,
    Batching,
}

impl Phase {
    const fn sleeps(self) -> bool {
        match self {
            Self::Resting | Self::Baseline => false,
            Self::Settling | Self::Trial | Self::Batching => true,
        }
    }
}

/// The messages that each meter has received and sent in one delay, on average.
type Rates = [[f64; 2]; METERS];

/// Decides when the workers sleep.
struct Schedule {
    delay: Duration,
    phase: Phase,
    phase_end: Instant,
    /// The end of the current or the last sleep.
    tick: Instant,
    /// The length of the next rest after a failure, in delays.
    rest_delays: u32,
    sample_start: (Instant, [Reading; METERS]),
    /// How often a worker has run out of work in this phase.
    parks: u32,
    baseline: Rates,
    slowdowns: [[Slowdown; 2]; METERS],
}

impl Schedule {
    fn new(delay: Duration, now: Instant) -> Self {
        Self {
            delay,
            phase: Phase::Resting,
            phase_end: now,
            tick: now,
            rest_delays: 1,
            sample_start: (now, Default::default()),
            parks: 0,
            baseline: Rates::default(),
            slowdowns: Default::default(),
        }
    }

    /// Returns until when a worker sleeps that has run out of work at `now`.
    fn wake_at(&mut self, now: Instant, traffic: &mut impl Traffic) -> Option<Instant> {
        self.parks = self.parks.saturating_add(1);
        let has_ended = now >= self.phase_end;
        if (has_ended || self.phase.sleeps()) && traffic.take_interactive() {
            self.phase = Phase::Resting;
            self.phase_end = now + INTERACTIVE_REST;
        } else if has_ended {
            let (phase, delays) = self.next_phase(now, traffic);
            self.phase = phase;
            self.parks = 0;
            self.phase_end = now + self.delay * delays;
        }
        if !self.phase.sleeps() {
            return None;
        }
        if now >= self.tick {
            // After work that took a whole delay, the next batch is there already.
            self.tick = now.max(self.tick + self.delay);
        }
        (self.tick > now).then_some(self.tick)
    }

    /// Ends the current phase. Returns the next one, and its length in delays.
    fn next_phase(&mut self, now: Instant, traffic: &impl Traffic) -> (Phase, u32) {
        match self.phase {
            Phase::Resting => {
                self.sample_start = (now, traffic.read());
                (Phase::Baseline, SAMPLE_DELAYS)
            }
            Phase::Baseline => {
                self.baseline = self.sample(now, traffic);
                if !self.can_save_wake_ups(now) {
                    return self.back_off();
                }
                self.tick = now;
                (Phase::Settling, 1)
            }
            Phase::Settling => {
                self.sample_start = (now, traffic.read());
                (Phase::Trial, SAMPLE_DELAYS)
            }
            Phase::Trial => {
                let trial = self.sample(now, traffic);
                if self.is_slower(&trial) {
                    return self.back_off();
                }
                self.rest_delays = 1;
                (Phase::Batching, BATCHING_DELAYS)
            }
            Phase::Batching => (Phase::Resting, 1),
        }
    }

    /// Returns whether the baseline that ends at `now` had many messages, in many small batches.
    fn can_save_wake_ups(&self, now: Instant) -> bool {
        let messages = received(&self.baseline);
        // Each route counts its own copy of a message, so many messages may need few wake-ups.
        let delays = (now - self.sample_start.0).div_duration_f64(self.delay);
        let wake_ups = f64::from(self.parks) / delays;
        wake_ups > 1.0 && (MIN_BATCH..MAX_BATCH * wake_ups).contains(&messages)
    }

    fn back_off(&mut self) -> (Phase, u32) {
        let delays = self.rest_delays;
        self.rest_delays = (delays * 2).min(MAX_REST_DELAYS);
        (Phase::Resting, delays)
    }

    fn sample(&self, now: Instant, traffic: &impl Traffic) -> Rates {
        let (start, before) = &self.sample_start;
        let delays = (now - *start).div_duration_f64(self.delay);
        let after = traffic.read();
        std::array::from_fn(|meter| {
            let received = after[meter].received - before[meter].received;
            let sent = after[meter].sent - before[meter].sent;
            [received as f64 / delays, sent as f64 / delays]
        })
    }

    /// Records a trial. Returns whether it was much slower than its baseline, or one route has been slower
    /// in many.
    fn is_slower(&mut self, trial: &Rates) -> bool {
        let rates = self.baseline.as_flattened().iter();
        let rates = rates.zip(trial.as_flattened());
        let slowdowns = self.slowdowns.as_flattened_mut();
        for (slowdown, (baseline, trial)) in slowdowns.iter_mut().zip(rates) {
            slowdown.record(*baseline, *trial);
        }
        received(trial) < MIN_RATE_KEPT_IN_TRIAL * received(&self.baseline)
            || slowdowns.iter().any(Slowdown::is_significant)
    }
}

fn received(rates: &Rates) -> f64 {
    rates.iter().map(|[received, _]| received).sum()
}

/// A running t-test of whether a counter loses more of its rate in the trials than it may.
///
/// It measures the loss against its own scatter. A sender that waits is steady, and shows within a few
/// trials, even beside a flood. A rate that merely fluctuates does not.
#[derive(Debug, Clone, Copy, Default)]
struct Slowdown {
    sum: f64,
    sum_of_squares: f64,
}

impl Slowdown {
    /// The weight that earlier trials keep at each new one.
    const DECAY: f64 = 0.95;
    /// With that decay, chance exceeds this in less than one trial of 400.
    const THRESHOLD: f64 = 2.0;

    fn record(&mut self, baseline: f64, trial: f64) {
        let total = baseline + trial;
        let loss = if total > 0.0 {
            (MIN_RATE_KEPT * baseline - trial) / total
        } else {
            0.0
        };
        self.sum = Self::DECAY * self.sum + loss;
        self.sum_of_squares = Self::DECAY * self.sum_of_squares + loss * loss;
    }

    fn is_significant(&self) -> bool {
        self.sum > Self::THRESHOLD * self.sum_of_squares.sqrt()
    }
}
