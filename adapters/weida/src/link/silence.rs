//! Detects that the hub no longer receives the packets of a connection.

use std::time::Duration;

use weida::RawConnection;

/// A connection is silent if its packets have no answer for this long and three round trips.
const SILENT_AFTER: Duration = Duration::from_secs(1);
/// It is also silent if other packets arrive, but no acknowledgement for this long and three round
/// trips. On a slow line, an acknowledgement can wait behind the hub's data.
const UNACKNOWLEDGED_AFTER: Duration = Duration::from_secs(10);
/// Acknowledgements get no answer, but they are not repeated either.
const MAX_UNANSWERED: u64 = 2;

/// The counters of a connection.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    datagrams: Exchange,
    /// The frames that need an acknowledgement, and the acknowledged bytes.
    frames: Exchange,
    rtt: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
struct Exchange {
    sent: u64,
    received: u64,
}

impl Traffic {
    pub(super) fn of(connection: &RawConnection) -> Option<Self> {
        let stats = connection.stats()?;
        let mut traffic = Self {
            datagrams: Exchange {
                sent: stats.tx.datagrams,
                received: stats.rx.datagrams,
            },
            frames: Exchange::default(),
            rtt: stats.path.rtt,
        };
        // TCP stops in both directions if one fails, and its buffers can delay an acknowledgement.
        if !connection.is_tunneled()
            && let Some(acknowledged) = stats.acknowledged_bytes
        {
            traffic.frames = Exchange {
                sent: stats.ack_eliciting_frames_sent,
                received: acknowledged,
            };
        }
        Some(traffic)
    }
}

/// The time for which a connection has waited for an answer.
#[derive(Debug)]
pub(super) struct SilenceDetector {
    datagrams: Wait,
    frames: Wait,
}

#[derive(Debug)]
struct Wait {
    /// The counters when something was last received.
    answered: Exchange,
    duration: Duration,
}

impl Wait {
    fn update(&mut self, now: Exchange, max_unanswered: u64, elapsed: Duration) -> Duration {
        if now.received != self.answered.received {
            self.answered = now;
            self.duration = Duration::ZERO;
        } else if now.sent > self.answered.sent + max_unanswered {
            self.duration += elapsed;
        }
        self.duration
    }
}

impl SilenceDetector {
    pub(super) fn new(traffic: Traffic) -> Self {
        let wait = |answered| Wait {
            answered,
            duration: Duration::ZERO,
        };
        Self {
            datagrams: wait(traffic.datagrams),
            frames: wait(traffic.frames),
        }
    }

    /// Takes a sample, `elapsed` after the previous one. Returns whether the connection is silent.
    pub(super) fn sample(&mut self, traffic: Traffic, elapsed: Duration) -> bool {
        let unanswered = self
            .datagrams
            .update(traffic.datagrams, MAX_UNANSWERED, elapsed);
        let unacknowledged = self.frames.update(traffic.frames, 0, elapsed);
        let round_trips = 3 * traffic.rtt;
        unanswered > SILENT_AFTER + round_trips
            || unacknowledged > UNACKNOWLEDGED_AFTER + round_trips
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first second in which the connection is silent, if each second adds these counts.
    fn silent_at(datagrams: (u64, u64), frames: (u64, u64)) -> Option<u64> {
        let mut detector = SilenceDetector::new(Traffic::default());
        (1..100).find(|second| {
            let total = |(sent, received): (u64, u64)| Exchange {
                sent: sent * second,
                received: received * second,
            };
            let traffic = Traffic {
                datagrams: total(datagrams),
                frames: total(frames),
                rtt: Duration::ZERO,
            };
            detector.sample(traffic, Duration::from_secs(1))
        })
    }

    #[test]
    fn only_an_acknowledgement_shows_that_packets_reach_the_hub() {
        assert_eq!(silent_at((0, 0), (0, 0)), None, "idle");
        assert_eq!(silent_at((5, 5), (5, 1)), None, "uploading");
        assert_eq!(silent_at((5, 50), (0, 0)), None, "only downloading");
        assert_eq!(silent_at((5, 0), (5, 0)), Some(2), "cut");
        assert_eq!(silent_at((5, 5), (1, 0)), Some(11), "cut toward the hub");
    }
}
