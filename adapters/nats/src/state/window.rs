//! Decides when publishes to a stream can be pipelined without risking their order.
//!
//! A stream that rejects or loses one message can store the next, which would then overtake the
//! resent one. Messages with the same ordering key are therefore pipelined only while the stream
//! has capacity and keeps acknowledging. Otherwise each key has one message in flight.
//!
//! ```text
//! Flowing ──no progress──> Pinged ──PONG──> Waiting ──timeout──> (resend) Flowing
//!    ^                        │                │
//!    └─ the oldest publish is acknowledged ────┘
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// The shortest time between two requests for the stream's state.
const INFO_INTERVAL: Duration = Duration::from_millis(50);

/// A number of messages and bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Capacity {
    pub(crate) const NONE: Self = Self {
        messages: 0,
        bytes: 0,
    };
    pub(crate) const UNLIMITED: Self = Self {
        messages: u64::MAX,
        bytes: u64::MAX,
    };

    fn checked_sub(self, used: Self) -> Option<Self> {
        Some(Self {
            messages: self.messages.checked_sub(used.messages)?,
            bytes: self.bytes.checked_sub(used.bytes)?,
        })
    }
}

/// The action for publishes that have not been acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StallAction {
    /// Send the next `PING`, to learn whether the server has read them.
    Ping,
    /// The server has read the publishes below this token without acknowledging them. Resend them.
    Resend { below: u64 },
}

#[derive(Debug, Clone, Copy)]
enum Progress {
    Flowing,
    Pinged { ping: u64, below: u64 },
    Waiting { until: Instant, below: u64 },
}

/// The flow control of one connection to one stream.
#[derive(Debug)]
pub(crate) struct PublishWindow {
    timeout: Duration,
    /// The capacity that the stream is known to have.
    capacity: Capacity,
    /// The stream's state was requested, and no publish has failed since.
    info_requested: bool,
    next_info_at: Instant,
    progress: Progress,
    /// The token of the oldest unacknowledged publish at the last tick.
    oldest: Option<u64>,
    /// The publishes below this token were sent before the end of the last stall.
    stalled_below: u64,
}

impl PublishWindow {
    /// Creates a window with no capacity. The server has `timeout` to acknowledge a publish that it
    /// has read.
    pub(crate) const fn new(timeout: Duration, now: Instant) -> Self {
        Self {
            timeout,
            capacity: Capacity::NONE,
            info_requested: false,
            next_info_at: now,
            progress: Progress::Flowing,
            oldest: None,
            stalled_below: 0,
        }
    }

    /// Returns whether a message of this size may be sent while earlier messages with its ordering
    /// key are unacknowledged. If so, reserves capacity for it.
    pub(crate) fn try_pipeline(&mut self, bytes: u64) -> bool {
        let remaining = self.capacity.checked_sub(Capacity { messages: 1, bytes });
        self.capacity = remaining.unwrap_or(Capacity::NONE);
        remaining.is_some() && matches!(self.progress, Progress::Flowing)
    }

    /// Returns whether the unacknowledged publish with this token may have been lost in a stall.
    /// A stream that gets a new leader acknowledges some of the waiting publishes and drops others.
    pub(crate) const fn may_have_lost(&self, token: u64) -> bool {
        token < self.stalled_below
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.capacity == Capacity::NONE
    }

    /// Returns whether to request the stream's state now.
    pub(crate) fn should_request_info(&mut self, now: Instant) -> bool {
        if now < self.next_info_at {
            return false;
        }
        self.info_requested = true;
        self.next_info_at = now + self.timeout;
        true
    }

    /// Updates the capacity from a `STREAM.INFO` response. `free` is the stream's free space, which
    /// does not yet account for the publishes `in_flight`.
    pub(crate) fn on_info(&mut self, free: Capacity, in_flight: Capacity, now: Instant) {
        self.next_info_at = now + INFO_INTERVAL;
        if std::mem::take(&mut self.info_requested) {
            // Leave half to the stream's other publishers.
            let share = Capacity {
                messages: free.messages / 2,
                bytes: free.bytes / 2,
            };
            self.capacity = share.checked_sub(in_flight).unwrap_or(Capacity::NONE);
        }
    }

    /// Records that the stream was unavailable for a message.
    pub(crate) const fn on_unavailable(&mut self) {
        self.capacity = Capacity::NONE;
        self.info_requested = false;
    }

    pub(crate) fn on_pong(&mut self, pong: u64, now: Instant) {
        if let Progress::Pinged { ping, below } = self.progress
            && ping <= pong
        {
            let until = now + self.timeout;
            self.progress = Progress::Waiting { until, below };
        }
    }

    /// Records that the oldest publish was acknowledged.
    pub(crate) const fn on_progress(&mut self) {
        self.progress = Progress::Flowing;
        self.oldest = None;
    }

    /// Checks for a stall. Call it periodically while publishes are unacknowledged.
    pub(crate) fn on_tick(
        &mut self,
        oldest: u64,
        next_token: u64,
        next_ping: u64,
        now: Instant,
    ) -> Option<StallAction> {
        if self.oldest.replace(oldest) != Some(oldest) {
            self.progress = Progress::Flowing;
            return None;
        }
        self.stalled_below = next_token;
        match self.progress {
            Progress::Flowing => {
                self.progress = Progress::Pinged {
                    ping: next_ping,
                    below: next_token,
                };
                Some(StallAction::Ping)
            }
            Progress::Waiting { until, below } if until <= now => {
                self.on_progress();
                Some(StallAction::Resend { below })
            }
            // If the server stops reading, the connection's keepalive detects it.
            Progress::Pinged { .. } | Progress::Waiting { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn window(free: Capacity, in_flight: Capacity) -> (PublishWindow, Instant) {
        let now = Instant::now();
        let mut window = PublishWindow::new(TIMEOUT, now);
        assert!(!window.try_pipeline(1) && window.should_request_info(now));
        window.on_info(free, in_flight, now);
        (window, now)
    }

    #[test]
    fn pipelining_stops_before_the_stream_is_full() {
        let free = Capacity {
            messages: 8,
            bytes: 1000,
        };
        let (mut by_count, _) = window(
            free,
            Capacity {
                messages: 2,
                bytes: 0,
            },
        );
        assert_eq!(
            [1; 3].map(|size| by_count.try_pipeline(size)),
            [true, true, false]
        );
        let (mut by_size, _) = window(free, Capacity::NONE);
        assert_eq!(
            [400, 200, 1].map(|size| by_size.try_pipeline(size)),
            [true, false, false]
        );
    }

    #[test]
    fn state_requested_before_a_rejection_adds_no_capacity() {
        let (mut window, now) = window(Capacity::NONE, Capacity::NONE);
        assert!(
            !window.should_request_info(now) && window.should_request_info(now + INFO_INTERVAL)
        );
        window.on_unavailable();
        window.on_info(Capacity::UNLIMITED, Capacity::NONE, now);
        assert!(!window.try_pipeline(1));
    }

    #[test]
    fn publishes_of_a_stall_stay_in_doubt_when_the_oldest_is_acknowledged() {
        let (mut window, now) = window(Capacity::UNLIMITED, Capacity::NONE);
        window.on_tick(1, 3, 9, now);
        assert!(!window.may_have_lost(1));
        window.on_tick(1, 4, 9, now);
        window.on_tick(1, 6, 10, now);
        window.on_progress();
        assert!(window.may_have_lost(5) && !window.may_have_lost(6));
    }

    #[test]
    fn publish_is_resent_only_after_the_server_has_read_it() {
        let (mut window, now) = window(Capacity::UNLIMITED, Capacity::NONE);
        assert_eq!(window.on_tick(1, 4, 9, now), None);
        assert!(window.try_pipeline(1));
        assert_eq!(window.on_tick(1, 5, 9, now), Some(StallAction::Ping));
        assert!(!window.try_pipeline(1));
        let later = now + TIMEOUT * 100;
        window.on_pong(8, now);
        assert_eq!(window.on_tick(1, 6, 10, later), None);
        window.on_pong(9, later);
        assert_eq!(window.on_tick(1, 6, 10, later), None);
        let resend = window.on_tick(1, 6, 10, later + TIMEOUT);
        assert_eq!(resend, Some(StallAction::Resend { below: 5 }));
    }
}
