//! Server-side Keep Alive: detects idle clients. [MQTT5 3.1.2.10]

use std::time::{Duration, Instant};

use crate::codec::Version;

/// The bytes of an incomplete packet that restart the timer.
const PROGRESS_BYTES: usize = 1024;

/// The Keep Alive timer of one connection.
///
/// Each incoming packet restarts it. So does each KiB of a large packet, because a client cannot
/// send a ping in the middle of one. A trickle of single bytes does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepAlive {
    timeout: Option<Duration>,
    restarted_at: Instant,
    /// The size that the incomplete packet had when it last restarted the timer.
    counted_bytes: usize,
}

/// How the server treats a Keep Alive of 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ZeroKeepAlive {
    /// Apply no timeout, as the client requested.
    Allow,
    /// Use the listener's maximum and send it to 5.0 clients as Server Keep Alive. The default.
    #[default]
    Replace,
}

impl KeepAlive {
    /// Starts a timer that expires after 1.5 times `secs`. 0 disables it.
    #[must_use]
    pub fn new(secs: u16, now: Instant) -> Self {
        let timeout =
            (secs > 0).then(|| Duration::from_millis(u64::from(secs).saturating_mul(1500)));
        Self {
            timeout,
            restarted_at: now,
            counted_bytes: 0,
        }
    }

    /// Like [`new`](Self::new), but uses `idle_max` as the timeout if `secs` is 0.
    #[must_use]
    pub fn with_idle_max(secs: u16, idle_max: Duration, now: Instant) -> Self {
        let mut timer = Self::new(secs, now);
        timer.timeout = Some(timer.timeout.unwrap_or(idle_max));
        timer
    }

    /// Restarts the timer after a complete packet.
    pub const fn on_packet(&mut self, now: Instant) {
        self.restarted_at = now;
        self.counted_bytes = 0;
    }

    /// Restarts the timer if an incomplete packet, which now has `bytes`, has grown enough.
    pub const fn on_incomplete_packet(&mut self, bytes: usize, now: Instant) {
        if bytes.saturating_sub(self.counted_bytes) >= PROGRESS_BYTES {
            self.restarted_at = now;
            self.counted_bytes = bytes;
        }
    }

    /// Returns when the timer expires, or `None` if it is disabled.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.restarted_at.checked_add(self.timeout?)
    }

    /// Returns whether the timer has expired.
    #[must_use]
    pub fn is_expired(&self, now: Instant) -> bool {
        self.deadline().is_some_and(|deadline| now >= deadline)
    }
}

/// Returns the effective Keep Alive and the Server Keep Alive property to send. [MQTT5 3.2.2.3.14]
///
/// 3.1.1 has no such property, so the client's value always applies.
pub(super) fn negotiate(
    requested_secs: u16,
    max_secs: u16,
    zero: ZeroKeepAlive,
    version: Version,
) -> (u16, Option<u16>) {
    let replace = match requested_secs {
        0 => zero == ZeroKeepAlive::Replace,
        secs => secs > max_secs,
    };
    if replace && version.is_v5() {
        (max_secs, Some(max_secs))
    } else {
        (requested_secs, None)
    }
}
