//! Decides when publishes must not be pipelined.
//!
//! When the broker closes the channel over one message, the unconfirmed ones before it have to be
//! sent again. So that a run of such messages does not duplicate the others, the sink then sends
//! one message at a time for a while, and rejects a denied routing key without sending it.

use tokio::time::Instant;
use weida_engine::Reason;
use weida_engine::adapter::{DeniedTopics, TopicAccess};

/// The number of consecutive confirms after which pipelining resumes.
const SERIAL_MESSAGES: usize = 256;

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
#[derive(Debug)]
pub(super) struct Pacing {
    /// The number of confirms that remain until pipelining resumes.
    serial_remaining: usize,
    /// By routing key.
    pub(super) denied: DeniedTopics,
}

impl Pacing {
    pub(super) const fn new(denied: DeniedTopics) -> Self {
        Self {
            serial_remaining: 0,
            denied,
        }
    }

    pub(super) const fn is_serial(&self) -> bool {
        self.serial_remaining > 0
    }

    pub(super) fn send_mode(&self, routing_key: &str, now: Instant) -> SendMode {
        match self.denied.check(routing_key, now) {
            TopicAccess::Denied(reason) => SendMode::Denied(reason),
            TopicAccess::Due => SendMode::AfterConfirms,
            TopicAccess::Unknown if self.is_serial() => SendMode::AfterConfirms,
            TopicAccess::Unknown => SendMode::Pipelined,
        }
    }

    /// Switches to sending one message at a time, at least until `in_flight` more are confirmed.
    pub(super) fn slow_down(&mut self, in_flight: usize) {
        self.serial_remaining = self.serial_remaining.max(SERIAL_MESSAGES).max(in_flight);
    }

    pub(super) fn on_confirmed(&mut self, routing_key: &str) {
        self.serial_remaining = self.serial_remaining.saturating_sub(1);
        self.denied.record_accepted(routing_key);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn pipelining_resumes_after_a_run_of_confirms() {
        let mut pacing = Pacing::new(DeniedTopics::new(Arc::default()));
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
        let mut pacing = Pacing::new(DeniedTopics::new(Arc::default()));
        let now = Instant::now();
        assert!(pacing.denied.record_denial("no", "why".into(), now));
        assert_eq!(pacing.send_mode("no", now), SendMode::Denied("why".into()));
        assert_eq!(pacing.send_mode("ok", now), SendMode::Pipelined);
        assert_eq!(
            pacing.send_mode("no", now + Duration::from_secs(1)),
            SendMode::AfterConfirms
        );
        pacing.on_confirmed("no");
        assert_eq!(pacing.send_mode("no", now), SendMode::Pipelined);
    }
}
