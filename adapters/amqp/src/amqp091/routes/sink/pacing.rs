//! Decides when publishes must not be pipelined.
//!
//! When the broker closes the channel over one message, the unconfirmed ones before it have to be
//! sent again. So that a run of such messages does not duplicate the others, the sink then sends
//! one message at a time for a while, and rejects a denied routing key without sending it.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::Reason;

/// The number of consecutive confirms after which pipelining resumes.
const SERIAL_MESSAGES: usize = 256;
/// How long a denied routing key is rejected without asking the broker again.
const DENIAL_TTL: Duration = Duration::from_secs(1);
/// The maximum number of denied routing keys to remember.
const MAX_DENIED_KEYS: usize = 1024;

/// How to send the next message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SendMode {
    Pipelined,
    /// Send the message after all earlier ones are confirmed.
    AfterConfirms,
    /// Do not send the message, because the broker recently denied its routing key for this reason.
    Denied(Reason),
}

/// The broker's recent rejections.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The number of confirms that remain until pipelining resumes.
    serial_remaining: usize,
    denied: HashMap<String, (Instant, Reason)>,
}

impl Pacing {
    pub(super) const fn is_serial(&self) -> bool {
        self.serial_remaining > 0
    }

    pub(super) fn send_mode(&self, routing_key: &str, now: Instant) -> SendMode {
        match self.denied.get(routing_key) {
            Some((denied_at, reason)) if now < *denied_at + DENIAL_TTL => {
                SendMode::Denied(reason.clone())
            }
            Some(_) => SendMode::AfterConfirms,
            None if self.is_serial() => SendMode::AfterConfirms,
            None => SendMode::Pipelined,
        }
    }

    /// Switches to sending one message at a time, at least until `in_flight` more are confirmed.
    pub(super) fn slow_down(&mut self, in_flight: usize) {
        self.serial_remaining = self.serial_remaining.max(SERIAL_MESSAGES).max(in_flight);
    }

    pub(super) fn on_confirmed(&mut self, routing_key: &str) {
        self.serial_remaining = self.serial_remaining.saturating_sub(1);
        if !self.denied.is_empty() {
            self.denied.remove(routing_key);
        }
    }

    /// Remembers a denied routing key. Returns `false` if it was already remembered.
    pub(super) fn on_denied(&mut self, routing_key: &str, reason: Reason, now: Instant) -> bool {
        if self.denied.len() >= MAX_DENIED_KEYS {
            self.denied.clear();
        }
        self.denied
            .insert(routing_key.to_owned(), (now, reason))
            .is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipelining_resumes_after_a_run_of_confirms() {
        let mut pacing = Pacing::default();
        let now = Instant::now();
        pacing.slow_down(3);
        for _ in 0..SERIAL_MESSAGES {
            assert_eq!(pacing.send_mode("a", now), SendMode::AfterConfirms);
            pacing.on_confirmed("a");
        }
        assert_eq!(pacing.send_mode("a", now), SendMode::Pipelined);
    }

    #[test]
    fn denied_key_is_tried_again_after_a_second() {
        let mut pacing = Pacing::default();
        let now = Instant::now();
        assert!(pacing.on_denied("no", "why".into(), now));
        assert_eq!(pacing.send_mode("no", now), SendMode::Denied("why".into()));
        assert_eq!(pacing.send_mode("ok", now), SendMode::Pipelined);
        assert_eq!(
            pacing.send_mode("no", now + DENIAL_TTL),
            SendMode::AfterConfirms
        );
        pacing.on_confirmed("no");
        assert_eq!(pacing.send_mode("no", now), SendMode::Pipelined);
    }
}
