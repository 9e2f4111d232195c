//! Decides whether a connection that ended over a message is reopened without a delay.
//!
//! Such a broker is not down, and every delay holds up the other messages. But a broker may ban a
//! client that connects too often, as EMQX 5 does with its flapping detection.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::close_reason::CloseReason;
use crate::codec::ReasonCode;

/// The limit is this many reconnects without a delay within [`WINDOW`].
const MAX_RECONNECTS: usize = 10;
const WINDOW: Duration = Duration::from_secs(60);

/// The reconnects of one connection that skip the backoff.
#[derive(Debug, Default)]
pub(super) struct QuickReconnects {
    /// Those within [`WINDOW`] that have counted against the limit.
    recent: VecDeque<Instant>,
    /// Whether the broker has yet to answer the last one.
    is_pending: bool,
    /// Whether the broker has refused the login of one since the last reload.
    is_limited: bool,
}

impl QuickReconnects {
    /// Records a close over a message, and returns whether to reconnect at once.
    pub(super) fn after_message(&mut self, now: Instant) -> bool {
        self.is_pending = !self.is_limited || self.within_limit(now);
        self.is_pending
    }

    /// Counts a reconnect without a delay, if the limit allows one. Returns whether it does.
    pub(super) fn within_limit(&mut self, now: Instant) -> bool {
        self.recent.retain(|at| now < *at + WINDOW);
        if self.recent.len() == MAX_RECONNECTS {
            return false;
        }
        self.recent.push_back(now);
        true
    }

    pub(super) const fn connected(&mut self) {
        self.is_pending = false;
    }

    pub(super) fn handshake_failed(&mut self, close_reason: &CloseReason) {
        let is_refused = close_reason.is_login_rejected()
            || matches!(
                close_reason.code,
                Some(ReasonCode::ConnectionRateExceeded | ReasonCode::QuotaExceeded)
            );
        if std::mem::take(&mut self.is_pending) && is_refused {
            self.is_limited = true;
        }
    }

    /// Lifts the limit, because an operator may have changed the broker's settings.
    pub(super) const fn reload(&mut self) {
        self.is_limited = false;
    }
}
