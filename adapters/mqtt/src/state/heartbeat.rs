//! Client-side Keep Alive: schedules PINGREQs and detects an unresponsive server. [MQTT5 3.1.2.10]

use std::time::{Duration, Instant};

/// Minimum time to wait for PINGRESP.
const MIN_PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one PINGREQ per Keep Alive interval and expects a response within half of it.
///
/// Any incoming packet extends the deadline, so a PINGRESP queued behind a large message does not
/// cause a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    interval: Option<Duration>,
    /// When the next PINGREQ is due.
    next_ping_at: Instant,
    /// When the outstanding PINGREQ was sent.
    ping_sent_at: Option<Instant>,
    last_packet: Instant,
}

/// The action that a [`Heartbeat`] requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeartbeatAction {
    /// Send PINGREQ.
    SendPing,
    /// The server did not respond in time.
    TimedOut,
    /// Poll again at this time, if any.
    WaitUntil(Option<Instant>),
}

impl Heartbeat {
    /// Creates a heartbeat for the negotiated Keep Alive. 0 disables it.
    #[must_use]
    pub fn new(keep_alive_secs: u16, now: Instant) -> Self {
        let interval = (keep_alive_secs > 0).then(|| Duration::from_secs(keep_alive_secs.into()));
        Self {
            interval,
            next_ping_at: saturating_add(now, interval.unwrap_or_default()),
            ping_sent_at: None,
            last_packet: now,
        }
    }

    /// Returns the due action. [`HeartbeatAction::SendPing`] is returned once per interval.
    pub fn poll(&mut self, now: Instant) -> HeartbeatAction {
        let Some(interval) = self.interval else {
            return HeartbeatAction::WaitUntil(None);
        };
        if let Some(ping_sent_at) = self.ping_sent_at {
            let timeout = interval
                .checked_div(2)
                .unwrap_or_default()
                .max(MIN_PING_TIMEOUT);
            let deadline = saturating_add(ping_sent_at.max(self.last_packet), timeout);
            if now >= deadline {
                return HeartbeatAction::TimedOut;
            }
            if now < self.next_ping_at {
                return HeartbeatAction::WaitUntil(Some(deadline.min(self.next_ping_at)));
            }
        }
        if now < self.next_ping_at {
            return HeartbeatAction::WaitUntil(Some(self.next_ping_at));
        }
        self.next_ping_at = saturating_add(now, interval);
        self.ping_sent_at.get_or_insert(now);
        HeartbeatAction::SendPing
    }

    /// Records an incoming packet, or other evidence that the server was alive at `at`.
    pub fn on_packet(&mut self, at: Instant) {
        self.last_packet = self.last_packet.max(at);
    }

    /// Records a PINGRESP and returns the round-trip time if a PINGREQ was outstanding.
    pub fn on_pingresp(&mut self, now: Instant) -> Option<Duration> {
        let ping_sent_at = self.ping_sent_at.take()?;
        Some(now.saturating_duration_since(ping_sent_at))
    }
}

fn saturating_add(at: Instant, by: Duration) -> Instant {
    at.checked_add(by).unwrap_or(at)
}
