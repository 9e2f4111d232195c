//! Detects a subscriber that has stopped acknowledging or reading, so that routes stop waiting
//! for it. Its copies stay queued and in flight, and are not sent a second time.

use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::{CloseReason, ConnectionDriver};
use crate::codec::ReasonCode;
use crate::metrics::CloseCause;

/// How long a subscriber may make no progress before routes stop waiting for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a subscriber that has recovered from a stall before, and so is slow rather than
/// dead.
const SLOW_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the client keeps up with the messages sent to it.
#[derive(Debug)]
pub(super) struct SubscriberProgress {
    /// When the oldest outstanding message was sent, or the last acknowledgement arrived.
    pub(super) unacknowledged_since: Option<Instant>,
    /// When a large packet last waited or arrived. Acknowledgements cannot pass it.
    pub(super) uploading_at: Option<Instant>,
    pub(super) stalled: bool,
    pub(super) has_recovered: bool,
}

impl SubscriberProgress {
    pub(super) const fn new(has_recovered: bool) -> Self {
        Self {
            unacknowledged_since: None,
            uploading_at: None,
            stalled: false,
            has_recovered,
        }
    }

    const fn timeout(&self) -> Duration {
        if self.has_recovered {
            SLOW_STALL_TIMEOUT
        } else {
            STALL_TIMEOUT
        }
    }
}

impl ConnectionDriver {
    /// Returns when [`check_progress`](Self::check_progress) is due.
    pub(super) fn progress_deadline(&self) -> Option<Instant> {
        if !self.progress.stalled {
            return self
                .waiting_since()
                .map(|since| since + self.progress.timeout());
        }
        // Possible deadlock: reading is paused because a route is full, while that route waits for
        // acknowledgements that are unread in the socket. Only closing the connection resolves
        // that.
        let mut in_flight = self.outgoing.in_flight.iter();
        let unread = self.is_paused() && in_flight.any(|entry| entry.copy.ticket.is_some());
        if !unread {
            return None;
        }
        let since = self.progress.unacknowledged_since?;
        let since = self.progress.uploading_at.map_or(since, |at| at.max(since));
        Some(since + self.server.mqtt().write_stall.get().max(STALL_TIMEOUT))
    }

    fn waiting_since(&self) -> Option<Instant> {
        let since = [self.progress.unacknowledged_since, self.stalled_since];
        since.into_iter().flatten().min()
    }

    pub(super) fn check_progress(&mut self) -> Result<(), CloseReason> {
        let now = self.now;
        if self.outgoing.in_flight.is_empty() {
            self.progress.unacknowledged_since = None;
        } else {
            self.progress.unacknowledged_since.get_or_insert(now);
        }
        let since = self.waiting_since();
        let stalled = since.is_some_and(|since| since + self.progress.timeout() <= now);
        match (
            std::mem::replace(&mut self.progress.stalled, stalled),
            stalled,
        ) {
            (false, false) => {}
            (false, true) => {
                self.outgoing.mark_overdue();
                self.session.stall();
            }
            (true, false) => {
                self.progress.has_recovered = true;
                self.session.outbound().resume();
                // The next poll takes the messages that have waited for this.
                self.should_yield = true;
            }
            (true, true) => {
                if self.progress_deadline().is_some_and(|at| at <= now) {
                    info!(
                        parent: &self.client_handle.span(),
                        "closing connection: acknowledgements are blocked by backpressure"
                    );
                    return Err(CloseReason::with_code(
                        CloseCause::Unanswered,
                        ReasonCode::UnspecifiedError,
                    ));
                }
            }
        }
        Ok(())
    }
}
