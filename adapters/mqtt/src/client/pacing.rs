//! When to dial again: at once after a good connection, then with growing waits, and slowly where the broker said no.
//! [mqtt 13: reconnect, takeover, resend]

use std::collections::VecDeque;
use std::time::Duration;

use rand::Rng;
use tokio::time::Instant;
use weida_bridge::Backoff;

use super::config::Reconnect;

/// A connection that held for so long was a good one.
const STABLE: Duration = Duration::from_secs(60);
/// A connection on which something was settled is followed by the next one at once when it held for so long. A broker that
/// throws us out each time as soon as we did something would be stormed else.
const USEFUL: Duration = Duration::from_secs(1);
/// The longest wait after a connection that a message may have ended. The route needs several
/// connections to identify a poison message, and the other messages wait for that.
const INTERRUPTED_MAX: Duration = Duration::from_secs(2);
/// Between two attempts at a broker that refuses our login.
const REFUSED_MIN: Duration = Duration::from_secs(30);
const REFUSED_MAX: Duration = Duration::from_secs(600);
/// So many takeovers within [`TAKEOVER_WINDOW`] are another process with our name.
const TAKEOVERS: usize = 3;
const TAKEOVER_WINDOW: Duration = Duration::from_secs(60);
/// Then the other one is left alone for so long.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(300);

/// How a connection, or an attempt at one, ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// It broke after something had been settled on it.
    Progress,
    /// It did not open, or broke before anything was settled.
    Barren,
    /// It ended with messages in flight, possibly because of one of them.
    Interrupted,
    /// The same, after other messages were settled. The backoff starts again, so that one rejected
    /// message after another does not slow the rest down more and more.
    InterruptedProgress,
    /// The broker refuses us: 0x86, 0x87, 0x8A.
    Refused,
    /// Somebody took our session over: 0x8E.
    TakenOver,
    /// The same broker again, in another way: an older version, another address.
    Redirected,
}

/// Remembers how connections ended and says how long to wait.
#[derive(Debug)]
pub(super) struct Pacing {
    failures: Backoff,
    refusals: Backoff,
    takeovers: VecDeque<Instant>,
}

impl Pacing {
    pub(super) fn new(reconnect: Reconnect) -> Self {
        Self {
            failures: Backoff::from(reconnect),
            refusals: Backoff::new(REFUSED_MIN, REFUSED_MAX, reconnect.jitter),
            takeovers: VecDeque::new(),
        }
    }

    /// The wait before the next attempt; `opened` is when the connection opened that ended now.
    pub(super) fn next<R: Rng + ?Sized>(
        &mut self,
        ending: Ending,
        opened: Option<Instant>,
        now: Instant,
        rng: &mut R,
    ) -> Duration {
        let held = opened.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        if held >= STABLE {
            self.failures.reset();
            self.refusals.reset();
        }
        if ending == Ending::InterruptedProgress {
            self.failures.reset();
        }
        match ending {
            Ending::Redirected => Duration::ZERO,
            Ending::Progress | Ending::InterruptedProgress if held >= USEFUL => Duration::ZERO,
            Ending::Progress | Ending::Barren | Ending::Interrupted if held >= STABLE => {
                Duration::ZERO
            }
            Ending::Interrupted | Ending::InterruptedProgress => {
                self.failures.next(rng).min(INTERRUPTED_MAX)
            }
            Ending::Progress | Ending::Barren => self.failures.next(rng),
            Ending::Refused => self.refusals.next(rng),
            Ending::TakenOver => {
                while self
                    .takeovers
                    .front()
                    .is_some_and(|at| now.saturating_duration_since(*at) >= TAKEOVER_WINDOW)
                {
                    self.takeovers.pop_front();
                }
                self.takeovers.push_back(now);
                if self.takeovers.len() < TAKEOVERS {
                    return self.failures.next(rng);
                }
                self.takeovers.clear();
                TAKEOVER_PAUSE
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn pacing() -> (Pacing, StdRng) {
        let reconnect = Reconnect {
            jitter: 0.0,
            ..Reconnect::default()
        };
        (Pacing::new(reconnect), StdRng::seed_from_u64(1))
    }

    /// At once after a good connection, then 200 ms to 30 s for ever, and from the start again after a minute of stability.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_13_reconnects_at_once_then_ever_later() {
        let (mut pacing, mut rng) = pacing();
        let now = Instant::now();
        let mut wait = |ending, opened, now| {
            let wait = pacing.next(ending, opened, now, &mut rng);
            wait.as_millis()
        };
        assert_eq!(wait(Ending::Progress, Some(now), now + USEFUL), 0);
        assert_eq!(wait(Ending::Barren, None, now), 200);
        assert_eq!(wait(Ending::Barren, None, now), 400);
        for _ in 0..10 {
            wait(Ending::Barren, None, now);
        }
        assert_eq!(wait(Ending::Barren, None, now), 30_000);
        let short = now + STABLE - Duration::from_millis(1);
        let held = wait(Ending::Barren, Some(now), short);
        assert_eq!(held, 30_000, "not long enough");
        assert_eq!(wait(Ending::Barren, Some(now), now + STABLE), 0);
        assert_eq!(wait(Ending::Barren, None, now), 200);
    }

    /// A broker that takes one message and closes, each time, is not dialled as fast as it closes.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_13_a_broker_that_throws_us_out_is_not_stormed() {
        let (mut pacing, mut rng) = pacing();
        let now = Instant::now();
        let waits: Vec<_> = (0..4)
            .map(|_| {
                let wait = pacing.next(Ending::Progress, Some(now), now, &mut rng);
                wait.as_millis()
            })
            .collect();
        assert_eq!(waits, [200, 400, 800, 1600]);
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_13_13_a_refused_login_is_tried_every_half_minute_to_ten_minutes() {
        let (mut pacing, mut rng) = pacing();
        let now = Instant::now();
        let waits: Vec<_> = (0..7)
            .map(|_| {
                let wait = pacing.next(Ending::Refused, None, now, &mut rng);
                wait.as_secs()
            })
            .collect();
        assert_eq!(waits, [30, 60, 120, 240, 480, 600, 600]);
    }

    /// The third takeover within a minute leaves the other one alone for five minutes.
    #[tokio::test(start_paused = true)]
    async fn mqtt_13_18_two_processes_do_not_play_ping_pong() {
        let (mut pacing, mut rng) = pacing();
        let now = Instant::now();
        let mut taken = |secs| {
            let at = now + Duration::from_secs(secs);
            pacing.next(Ending::TakenOver, Some(at), at, &mut rng)
        };
        assert!(taken(0) < Duration::from_secs(1));
        assert!(taken(30) < Duration::from_secs(1));
        assert!(taken(70) < Duration::from_secs(2), "the first is forgotten");
        assert_eq!(taken(80), TAKEOVER_PAUSE);
        assert!(taken(400) < Duration::from_secs(5));
    }
}
