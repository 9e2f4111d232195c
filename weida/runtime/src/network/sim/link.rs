//! Models latency, loss, duplication, reordering and bandwidth of a simulated path.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

/// The properties of a simulated path, which apply in both directions.
///
/// Probabilities range from 0 to 1. The default link delivers every datagram in order after 1 ms.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SimLink {
    /// One-way delay. Defaults to 1 ms, the resolution of Tokio's timers.
    pub latency: Duration,
    /// Maximum random extra delay per datagram, which can reorder datagrams. Defaults to 0.
    pub jitter: Duration,
    /// Probability that a datagram is lost. Defaults to 0.
    pub loss: f64,
    /// Probability that a datagram is duplicated. Defaults to 0.
    pub duplicate: f64,
    /// Probability that a datagram is delayed by [`SimLink::reorder_by`]. Defaults to 0.
    pub reorder: f64,
    /// Extra delay of a reordered datagram. Defaults to 10 ms.
    pub reorder_by: Duration,
    /// Maximum UDP payload size in bytes. Larger datagrams are dropped silently, as in a path MTU
    /// black hole. Defaults to 65 527.
    pub mtu: usize,
    /// Bandwidth per direction in bytes per second. Defaults to `None`, which is unlimited.
    pub bytes_per_second: Option<u64>,
    /// Queue size of a bandwidth-limited path in bytes. Datagrams that do not fit are dropped.
    /// Defaults to 256 KiB.
    pub queue_bytes: u64,
}

impl SimLink {
    /// Sets [`latency`](Self::latency).
    #[must_use]
    pub const fn with_latency(mut self, latency: Duration) -> Self {
        self.latency = latency;
        self
    }

    /// Sets [`jitter`](Self::jitter).
    #[must_use]
    pub const fn with_jitter(mut self, jitter: Duration) -> Self {
        self.jitter = jitter;
        self
    }

    /// Sets [`loss`](Self::loss).
    #[must_use]
    pub const fn with_loss(mut self, loss: f64) -> Self {
        self.loss = loss;
        self
    }

    /// Sets [`duplicate`](Self::duplicate).
    #[must_use]
    pub const fn with_duplicate(mut self, duplicate: f64) -> Self {
        self.duplicate = duplicate;
        self
    }

    /// Sets [`reorder`](Self::reorder).
    #[must_use]
    pub const fn with_reorder(mut self, reorder: f64) -> Self {
        self.reorder = reorder;
        self
    }

    /// Sets [`reorder_by`](Self::reorder_by).
    #[must_use]
    pub const fn with_reorder_by(mut self, reorder_by: Duration) -> Self {
        self.reorder_by = reorder_by;
        self
    }

    /// Sets [`mtu`](Self::mtu).
    #[must_use]
    pub const fn with_mtu(mut self, mtu: usize) -> Self {
        self.mtu = mtu;
        self
    }

    /// Sets [`bytes_per_second`](Self::bytes_per_second).
    #[must_use]
    pub const fn with_bytes_per_second(mut self, bytes_per_second: u64) -> Self {
        self.bytes_per_second = Some(bytes_per_second);
        self
    }

    /// Sets [`queue_bytes`](Self::queue_bytes).
    #[must_use]
    pub const fn with_queue_bytes(mut self, queue_bytes: u64) -> Self {
        self.queue_bytes = queue_bytes;
        self
    }
}

impl Default for SimLink {
    fn default() -> Self {
        Self {
            latency: Duration::from_millis(1),
            jitter: Duration::ZERO,
            loss: 0.0,
            duplicate: 0.0,
            reorder: 0.0,
            reorder_by: Duration::from_millis(10),
            mtu: 65_527,
            bytes_per_second: None,
            queue_bytes: 256 << 10,
        }
    }
}

/// The outcome for one datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkOutcome {
    /// The datagram arrives at `at`, and possibly a second time.
    Carried {
        at: Instant,
        duplicate_at: Option<Instant>,
        reordered: bool,
    },
    /// The datagram exceeds the MTU.
    TooLarge,
    Lost,
    /// The path's queue is full.
    Overflow,
}

/// One direction of a path. Each has its own random number generator, so traffic on other paths
/// does not affect it.
#[derive(Debug)]
pub(super) struct LinkDirection {
    rng: StdRng,
    free_at: Option<Instant>,
}

impl LinkDirection {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            free_at: None,
        }
    }

    /// Decides the outcome for the next datagram of `bytes` bytes.
    pub(super) fn transmit(&mut self, link: &SimLink, bytes: usize, now: Instant) -> LinkOutcome {
        // Always draw the same number of values, so that changing one link property does not affect
        // the others.
        let [lost, duplicate, reorder, first, second] =
            std::array::from_fn(|_| self.rng.random::<f64>());
        if bytes > link.mtu {
            return LinkOutcome::TooLarge;
        }
        if lost < link.loss {
            return LinkOutcome::Lost;
        }
        let Some(departure) = self.departure(link, bytes, now) else {
            return LinkOutcome::Overflow;
        };
        let reordered = reorder < link.reorder;
        let mut at = departure + link.latency + link.jitter.mul_f64(first);
        if reordered {
            at += link.reorder_by;
        }
        let duplicate_at = departure + link.latency + link.jitter.mul_f64(second);
        LinkOutcome::Carried {
            at,
            duplicate_at: (duplicate < link.duplicate).then_some(duplicate_at),
            reordered,
        }
    }

    /// Returns when the datagram has been fully transmitted, or `None` if the queue is full.
    fn departure(&mut self, link: &SimLink, bytes: usize, now: Instant) -> Option<Instant> {
        let Some(rate) = link.bytes_per_second else {
            return Some(now);
        };
        let seconds = |bytes: u64| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        let free = self.free_at.map_or(now, |free| free.max(now));
        if free - now > seconds(link.queue_bytes) {
            return None;
        }
        let departure = free + seconds(bytes as u64);
        self.free_at = Some(departure);
        Some(departure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(seed: u64, link: &SimLink, now: Instant) -> Vec<LinkOutcome> {
        let mut direction = LinkDirection::new(seed);
        (0..200)
            .map(|_| direction.transmit(link, 100, now))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn same_seed_gives_the_same_outcomes() {
        let now = Instant::now();
        let link = SimLink {
            jitter: Duration::from_millis(5),
            loss: 0.1,
            duplicate: 0.1,
            reorder: 0.1,
            ..SimLink::default()
        };
        assert_eq!(outcomes(7, &link, now), outcomes(7, &link, now));
        assert_ne!(outcomes(7, &link, now), outcomes(8, &link, now));
    }

    #[tokio::test(start_paused = true)]
    async fn each_link_property_affects_delivery() {
        let now = Instant::now();
        let all = outcomes(7, &SimLink::default(), now);
        let at = now + Duration::from_millis(1);
        let carried = LinkOutcome::Carried {
            at,
            duplicate_at: None,
            reordered: false,
        };
        assert!(all.iter().all(|outcome| *outcome == carried));
        let half = SimLink {
            loss: 0.5,
            ..SimLink::default()
        };
        let lost = outcomes(7, &half, now);
        let lost = lost
            .iter()
            .filter(|outcome| **outcome == LinkOutcome::Lost)
            .count();
        assert!((60..140).contains(&lost), "{lost} of 200");
        let twice = SimLink {
            duplicate: 1.0,
            reorder: 1.0,
            ..SimLink::default()
        };
        let duplicated = LinkOutcome::Carried {
            at: at + twice.reorder_by,
            duplicate_at: Some(at),
            reordered: true,
        };
        assert_eq!(outcomes(7, &twice, now)[0], duplicated);
        let narrow = SimLink {
            mtu: 99,
            ..SimLink::default()
        };
        assert_eq!(outcomes(7, &narrow, now)[0], LinkOutcome::TooLarge);
    }

    #[tokio::test(start_paused = true)]
    async fn limited_bandwidth_delays_and_then_drops() {
        let now = Instant::now();
        let slow = SimLink {
            latency: Duration::ZERO,
            bytes_per_second: Some(1000),
            queue_bytes: 250,
            ..SimLink::default()
        };
        let all = outcomes(7, &slow, now);
        for (n, outcome) in (1..).zip(&all[..3]) {
            let at = now + Duration::from_millis(100 * n);
            assert!(matches!(outcome, LinkOutcome::Carried { at: arrival, .. } if *arrival == at));
        }
        assert!(
            all[3..]
                .iter()
                .all(|outcome| *outcome == LinkOutcome::Overflow)
        );
    }
}
