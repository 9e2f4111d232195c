//! Exponential backoff for reconnects.

use std::time::Duration;

use rand::{Rng, RngExt as _};

/// Reconnect delays that double from a base up to a cap, with jitter and without an attempt limit.
///
/// Each delay is the current step minus a random fraction of it, at most `jitter`. A delay
/// therefore never exceeds the cap, and clients that lost a broker at the same time do not
/// reconnect at the same time.
///
/// ```
/// use std::time::Duration;
/// use weida_engine::Backoff;
///
/// let mut backoff = Backoff::default();
/// let first = backoff.next(&mut rand::rng());
/// assert!(first >= Duration::from_millis(100) && first <= Duration::from_millis(200));
/// backoff.reset(); // connected
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct Backoff {
    base: Duration,
    cap: Duration,
    jitter: f64,
    step: Duration,
}

impl Backoff {
    /// The default first step.
    pub const BASE: Duration = Duration::from_millis(200);
    /// The default longest step.
    pub const CAP: Duration = Duration::from_secs(30);
    /// The default largest fraction of a step that jitter subtracts.
    pub const JITTER: f64 = 0.5;

    /// Creates a backoff from `base` to `cap`.
    ///
    /// `jitter` is clamped to 0..=1, `base` to between one millisecond and one day, and `cap` to
    /// between `base` and one day. The lower bound prevents a busy reconnect loop.
    #[must_use]
    pub fn new(base: Duration, cap: Duration, jitter: f64) -> Self {
        let base = base.clamp(Duration::from_millis(1), MAX_DELAY);
        let jitter = if jitter.is_finite() {
            jitter.clamp(0.0, 1.0)
        } else {
            Self::JITTER
        };
        Self {
            base,
            cap: cap.clamp(base, MAX_DELAY),
            jitter,
            step: base,
        }
    }

    /// Returns the next delay.
    pub fn next<R: Rng + ?Sized>(&mut self, rng: &mut R) -> Duration {
        let step = self.step;
        self.step = step.saturating_mul(2).min(self.cap);
        step.mul_f64(1.0 - self.jitter * rng.random::<f64>())
    }

    /// Resets the delay to the base. Call this once a connection has proved usable, not when the
    /// socket opens.
    pub fn reset(&mut self) {
        self.step = self.base;
    }
}

/// The configured delays between attempts to connect to a broker.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Reconnect {
    /// The first delay. Defaults to 200 ms.
    pub min: Duration,
    /// The longest delay. Defaults to 30 s.
    pub max: Duration,
    /// The largest fraction of a delay that jitter subtracts. Defaults to 0.5.
    pub jitter: f64,
}

impl Default for Reconnect {
    fn default() -> Self {
        Self {
            min: Backoff::BASE,
            max: Backoff::CAP,
            jitter: Backoff::JITTER,
        }
    }
}

impl From<Reconnect> for Backoff {
    fn from(settings: Reconnect) -> Self {
        Self::new(settings.min, settings.max, settings.jitter)
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(Self::BASE, Self::CAP, Self::JITTER)
    }
}

const MAX_DELAY: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn steps_double_from_200_ms_to_30_s() {
        let mut backoff = Backoff::new(Backoff::BASE, Backoff::CAP, 0.0);
        let mut rng = StdRng::seed_from_u64(1);
        let steps: Vec<_> = (0..10)
            .map(|_| backoff.next(&mut rng).as_millis())
            .collect();
        assert_eq!(
            steps,
            [
                200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000
            ]
        );
        backoff.reset();
        assert_eq!(backoff.next(&mut rng).as_millis(), 200);
    }

    #[test]
    fn jitter_subtracts_up_to_half() {
        let mut rng = StdRng::seed_from_u64(7);
        let delays: Vec<_> = (0..1000)
            .map(|_| Backoff::default().next(&mut rng))
            .collect();
        assert!(
            delays
                .iter()
                .all(|delay| (100..=200).contains(&delay.as_millis()))
        );
        assert!(delays.iter().any(|delay| delay.as_millis() < 110));
        assert!(delays.iter().any(|delay| delay.as_millis() > 190));
    }

    #[test]
    fn delays_never_exceed_the_cap() {
        let mut backoff = Backoff::default();
        let mut rng = StdRng::seed_from_u64(3);
        for _ in 0..100_000 {
            assert!(backoff.next(&mut rng) <= Backoff::CAP);
        }
    }

    #[test]
    fn the_same_generator_gives_the_same_delays() {
        let delays = |seed| {
            let mut backoff = Backoff::default();
            let mut rng = StdRng::seed_from_u64(seed);
            (0..8).map(|_| backoff.next(&mut rng)).collect::<Vec<_>>()
        };
        assert_eq!(delays(5), delays(5));
        assert_ne!(delays(5), delays(6));
    }

    #[test]
    fn out_of_range_settings_are_clamped() {
        let mut rng = StdRng::seed_from_u64(2);
        let mut backoff = Backoff::new(Duration::ZERO, Duration::ZERO, f64::NAN);
        assert!(backoff.next(&mut rng) > Duration::ZERO);
        assert!(
            Backoff::new(Duration::MAX, Duration::MAX, -1.0).next(&mut rng)
                > Duration::from_secs(1)
        );
    }
}
