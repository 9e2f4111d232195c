//! Ends the subscriptions of a retiring gateway, and waits for the rest of its session's messages.
//!
//! MQTT does not report a backlog. There is none if the broker answers a ping after it has sent no
//! message for a while, although all earlier ones are acknowledged.
//!
//! ```text
//! Serving --> Busy -- unsubscribed and idle --> Quiet --> Pinged --> Drained
//!              ^------------- a message ----------'---------'----------'
//! ```
//!
//! Each connection starts again, so a session is unsubscribed even if an UNSUBSCRIBE was lost.

use std::pin::Pin;
use std::task::Context;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tracing::warn;

use super::{BrokerDriver, CloseReason, DRAINED_AFTER};
use crate::client::retirement::SessionRetirement;
use crate::codec::{Packet, ReasonCode, TopicFilter};

const UNSUBSCRIBING: &str = "unsubscribing";
const REFUSED: &str =
    "the broker refused to end a subscription; allow that at the broker, and then reconnect";
const RECEIVING: &str = "receiving the messages that the broker has queued";
const SENDING: &str = "sending the stored messages of an earlier run";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    Busy,
    Quiet { until: Instant },
    Pinged,
    Drained,
}

/// The progress of a retirement on one connection.
pub(super) struct RetirementWatch {
    phase: Phase,
    begun: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The ended filters whose UNSUBACK has not arrived.
    pub(super) unsubscribing: Vec<TopicFilter>,
    is_refused: bool,
}

impl RetirementWatch {
    pub(super) fn new(session: &SessionRetirement) -> Self {
        Self {
            phase: Phase::Serving,
            begun: Box::pin(session.begun.clone().cancelled_owned()),
            unsubscribing: Vec::new(),
            is_refused: false,
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.phase != Phase::Serving
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Quiet { until } => Some(until),
            Phase::Serving | Phase::Busy | Phase::Pinged | Phase::Drained => None,
        }
    }

    /// Records the broker's answer for one filter. MQTT 3.1.1 has no `code`.
    pub(super) fn on_unsuback(&mut self, filter: &TopicFilter, code: Option<&ReasonCode>) {
        self.unsubscribing.retain(|other| other != filter);
        if let Some(code) = code
            && code.is_error()
        {
            warn!(
                filter = filter.as_str(),
                ?code,
                "broker refused to end a subscription"
            );
            self.is_refused = true;
        }
    }

    /// Records a message for the routes, after the retirement has begun.
    pub(super) const fn on_message(&mut self) {
        self.phase = Phase::Busy;
    }

    pub(super) fn on_pingresp(&mut self) {
        if self.phase == Phase::Pinged {
            self.phase = Phase::Drained;
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    /// Takes the next step of a retirement. Call this before sending any SUBSCRIBE.
    pub(super) fn poll_retirement(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        if !self.retirement.has_begun() {
            if self.retirement.begun.as_mut().poll(cx).is_pending() {
                return Ok(());
            }
            self.end_subscriptions();
        }
        if let Some(work) = self.remaining_work() {
            self.retirement.phase = Phase::Busy;
            self.session.retirement.progress.set_remaining(Some(work));
            return Ok(());
        }
        match self.retirement.phase {
            Phase::Serving | Phase::Busy => {
                let until = self.now + DRAINED_AFTER;
                self.retirement.phase = Phase::Quiet { until };
                self.session
                    .retirement
                    .progress
                    .set_remaining(Some(RECEIVING));
            }
            Phase::Quiet { until } if until <= self.now => {
                self.retirement.phase = Phase::Pinged;
                self.send_control(&Packet::Pingreq)?;
            }
            Phase::Quiet { .. } | Phase::Pinged => {}
            Phase::Drained => self.session.retirement.drained(),
        }
        Ok(())
    }

    /// Ends the subscriptions of the routes. The one for replies to our own requests stays.
    fn end_subscriptions(&mut self) {
        let replies = self.session.endpoints.requests.filter();
        let filters = self.session.subscriptions.filters();
        let filters: Vec<_> = filters
            .filter(|filter| Some(*filter) != replies.as_ref())
            .cloned()
            .collect();
        self.subscriber.end(filters.clone());
        self.start_retained_set();
        if super::may_be_artemis(&self.granted, &self.session.broker) {
            // The watch unsubscribes, once that deletes no backlog.
            self.backlog.restart(self.session.inbox.len());
        } else {
            self.subscriber.queue_unsubscribe(&filters);
        }
        self.retirement.unsubscribing = filters;
    }

    fn remaining_work(&mut self) -> Option<&'static str> {
        let session = &mut *self.session;
        let is_receiving = session.inbox.len() > 0
            || !session.endpoints.sources.is_idle()
            || !self.deferred_acks.is_empty()
            || self.requeued_at.is_some();
        // The routes account for all other outgoing messages.
        let mut outgoing = session.outbox.iter_with_seq();
        let has_restored =
            outgoing.any(|(_, item)| item.pending.is_none() && item.stored.is_some());
        if self.retirement.is_refused {
            Some(REFUSED)
        } else if self.requeued_at.is_some() && session.endpoints.sources.is_unused() {
            Some(
                "the broker holds messages for a route that is not running; add or enable it again",
            )
        } else if is_receiving {
            Some(RECEIVING)
        } else if !self.retirement.unsubscribing.is_empty() || !session.filters.removed().is_empty()
        {
            Some(UNSUBSCRIBING)
        } else if has_restored || !session.retry_queue.is_empty() {
            Some(SENDING)
        } else {
            None
        }
    }
}
