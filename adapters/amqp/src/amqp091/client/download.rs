//! Follows the download of a message body, and predicts whether RabbitMQ will cut it off.
//!
//! RabbitMQ queues a whole message at its socket, and closes the connection if its next write then
//! waits for 30 s. On a slow line, its own heartbeat or the next delivery therefore ends every
//! download of a large message. Only a connection at [`Pace::Slow`] can carry it. The sooner the
//! gateway changes to one, the less crosses the line twice.
//!
//! The wait includes the time of that next write, so two messages of over 15 s each also end the
//! connection. That cannot be predicted, because the second one is not visible yet.

use std::time::Duration;

use tokio::time::Instant;

/// A download that needs this much more time when it is predicted will take over 30 s.
const TOO_LONG: Duration = Duration::from_secs(27);
/// The shortest time over which the rate is measured.
const SAMPLE_TIME: Duration = Duration::from_millis(1500);
/// One slow sample can be a short blackout, or the start of a TCP connection.
const SLOW_SAMPLES: u32 = 2;

/// What a connection lets the broker write while a message is on its way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Pace {
    #[default]
    Normal,
    /// No heartbeats, and one delivery for one consumer.
    Slow,
}

/// The part of a message body that has yet to arrive.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartialBody {
    pub(super) channel: u16,
    pub(super) remaining_bytes: u64,
}

/// A message body that is arriving.
#[derive(Debug, Clone, Copy)]
pub(super) struct Download {
    pub(super) body: PartialBody,
    pub(super) started_at: Instant,
    sample_started_at: Instant,
    sample_bytes: u64,
    /// The number of consecutive samples at whose rate the rest takes too long.
    slow_samples: u32,
}

impl Download {
    pub(super) const fn new(body: PartialBody, now: Instant) -> Self {
        Self {
            body,
            started_at: now,
            sample_started_at: now,
            sample_bytes: 0,
            slow_samples: 0,
        }
    }

    pub(super) fn on_read(&mut self, bytes: u64, now: Instant) {
        self.body.remaining_bytes = self.body.remaining_bytes.saturating_sub(bytes);
        self.sample_bytes += bytes;
        let elapsed = now - self.sample_started_at;
        if elapsed < SAMPLE_TIME {
            return;
        }
        let rate = self.sample_bytes as f64 / elapsed.as_secs_f64();
        if self.body.remaining_bytes as f64 > rate * TOO_LONG.as_secs_f64() {
            self.slow_samples += 1;
        } else {
            self.slow_samples = 0;
        }
        self.sample_started_at = now;
        self.sample_bytes = 0;
    }

    /// Returns whether the broker will close the connection before the body is complete.
    pub(super) const fn is_too_slow(&self) -> bool {
        self.slow_samples >= SLOW_SAMPLES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the share of a body that has arrived when it is found to be too slow.
    fn wasted_share(bytes: u64, rate: u64, blackout: Duration) -> Option<f64> {
        let mut now = Instant::now();
        let body = PartialBody {
            channel: 1,
            remaining_bytes: bytes,
        };
        let mut download = Download::new(body, now);
        now += blackout;
        while download.body.remaining_bytes > 0 {
            now += Duration::from_millis(100);
            download.on_read(rate / 10, now);
            if download.is_too_slow() {
                return Some(1.0 - download.body.remaining_bytes as f64 / bytes as f64);
            }
        }
        None
    }

    #[test]
    fn only_a_download_of_more_than_30_s_is_given_up_and_early() {
        for rate in [4000, 16_000, 62_500, 10_000_000] {
            for blackout in [Duration::ZERO, Duration::from_secs(15)] {
                for seconds in [1, 16, 28] {
                    assert_eq!(wasted_share(rate * seconds, rate, blackout), None);
                }
                for seconds in [32, 250] {
                    let share = wasted_share(rate * seconds, rate, blackout);
                    assert!(share.unwrap() < 0.1, "{share:?}");
                }
            }
        }
    }
}
