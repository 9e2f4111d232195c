//! Seeded random decisions for fault injection.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use super::Direction;

/// The random number generator for one direction of one session.
#[derive(Debug)]
pub struct FaultRng(StdRng);

/// The faults to apply to one datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatagramFaults {
    /// Number of copies to deliver: 0 if lost, 2 if duplicated.
    pub copies: u8,
    /// The delay before forwarding.
    pub delay: Duration,
    /// Whether the delay was extended, so that later datagrams overtake this one.
    pub reordered: bool,
}

impl FaultRng {
    /// Creates a generator whose sequence depends on the seed, the session and the direction.
    #[must_use]
    pub fn new(seed: u64, session: u64, direction: Direction) -> Self {
        // Mix the bits, so that adjacent seeds and sessions get unrelated sequences.
        let mixed =
            seed ^ (session * 2 + direction.index() as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self(StdRng::seed_from_u64(mixed))
    }

    /// Decides the faults for the next datagram. Always draws four numbers, so that changing one
    /// fault rate does not affect the decisions for the others.
    pub fn next_datagram(&mut self, faults: &UdpFaults) -> DatagramFaults {
        let [lost, duplicated, reorder_roll, jitter] =
            std::array::from_fn(|_| self.0.random::<f64>());
        let reordered = reorder_roll < faults.reorder;
        let extra = if reordered {
            faults.reorder_by
        } else {
            Duration::ZERO
        };
        DatagramFaults {
            copies: if lost < faults.loss {
                0
            } else {
                1 + u8::from(duplicated < faults.duplicate)
            },
            delay: faults.delay + faults.jitter.mul_f64(jitter) + extra,
            reordered,
        }
    }

    /// Returns the delay for the next chunk of a byte stream.
    pub(crate) fn delay(&mut self, delay: Duration, jitter: Duration) -> Duration {
        delay + jitter.mul_f64(self.0.random::<f64>())
    }
}

/// The faults that a [`UdpRelay`](super::UdpRelay) injects. Most apply to both directions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct UdpFaults {
    /// Probability that a datagram is lost.
    pub loss: f64,
    /// Probability that a datagram is duplicated.
    pub duplicate: f64,
    /// Probability that a datagram is delayed by `reorder_by`, so that later ones overtake it.
    pub reorder: f64,
    /// The additional delay of a reordered datagram.
    pub reorder_by: Duration,
    /// The delay of every datagram.
    pub delay: Duration,
    /// Maximum additional random delay. It can reorder datagrams.
    pub jitter: Duration,
    /// Rate limit per client and direction. Excess datagrams are queued.
    pub bytes_per_second: Option<u64>,
    /// Directions that the relay does not read. The kernel buffer fills and then drops datagrams.
    pub frozen: [bool; 2],
    /// Directions in which every datagram is lost.
    pub blackholed: [bool; 2],
}

impl Default for UdpFaults {
    fn default() -> Self {
        Self {
            loss: 0.0,
            duplicate: 0.0,
            reorder: 0.0,
            reorder_by: Duration::from_millis(5),
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            bytes_per_second: None,
            frozen: [false; 2],
            blackholed: [false; 2],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decisions(seed: u64, faults: &UdpFaults) -> Vec<DatagramFaults> {
        let mut rng = FaultRng::new(seed, 0, Direction::Up);
        (0..10_000).map(|_| rng.next_datagram(faults)).collect()
    }

    #[test]
    fn same_seed_gives_the_same_decisions() {
        let faults = UdpFaults {
            loss: 0.1,
            duplicate: 0.1,
            reorder: 0.1,
            ..UdpFaults::default()
        };
        assert_eq!(decisions(1, &faults), decisions(1, &faults));
        assert_ne!(decisions(1, &faults), decisions(2, &faults));
        let mut other = FaultRng::new(1, 0, Direction::Down);
        assert_ne!(
            decisions(1, &faults),
            (0..10_000)
                .map(|_| other.next_datagram(&faults))
                .collect::<Vec<_>>()
        );
    }

    #[test]
    fn fault_rates_match_the_configuration() {
        let faults = UdpFaults {
            loss: 0.2,
            duplicate: 0.1,
            reorder: 0.3,
            ..UdpFaults::default()
        };
        let decisions = decisions(9, &faults);
        let share = |predicate: fn(&DatagramFaults) -> bool| {
            decisions
                .iter()
                .filter(|decision| predicate(decision))
                .count() as f64
                / 10_000.0
        };
        assert!((0.18..0.22).contains(&share(|decision| decision.copies == 0)));
        assert!(
            (0.07..0.09).contains(&share(|decision| decision.copies == 2)),
            "10% of the datagrams that are not lost must be duplicated"
        );
        assert!((0.28..0.32).contains(&share(|decision| decision.reordered)));
    }

    #[test]
    fn changing_one_fault_does_not_affect_the_others() {
        let lossy = UdpFaults {
            loss: 0.2,
            ..UdpFaults::default()
        };
        let worse = UdpFaults {
            duplicate: 0.5,
            jitter: Duration::from_millis(3),
            ..lossy
        };
        let lost = |decisions: &[DatagramFaults]| {
            decisions
                .iter()
                .map(|decision| decision.copies == 0)
                .collect::<Vec<_>>()
        };
        assert_eq!(lost(&decisions(4, &lossy)), lost(&decisions(4, &worse)));
    }
}
