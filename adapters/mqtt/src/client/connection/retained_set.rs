//! Asks the broker for its retained set, and tells that set from live messages.

use std::task::Context;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::debug;
use weida_engine::Via;

use super::{BrokerDriver, CloseReason};
use crate::client::retained::SetMembership;
use crate::codec::{Packet, Publish, QoS};
use crate::routes::client::{Novelty, SubscriptionStatus};

/// Resent values wait until the broker's retained set has paused for this long, so that they do not
/// overwrite newer values in it.
const DELAY_AFTER_SET: Duration = Duration::from_millis(300);
/// The longest time for which resent values, and the messages behind them, wait for a set.
const MAX_DELAY: Duration = Duration::from_secs(5);

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    /// Starts to receive the retained set that the next subscriptions ask for, if any.
    pub(super) fn start_retained_set(&mut self) {
        let is_wanted = self.subscriber.wants_any_retained();
        if is_wanted {
            self.session.retained.start_set(self.now);
        } else {
            self.session.retained.cancel_set();
        }
        self.delay_limit = is_wanted.then(|| self.now + MAX_DELAY);
        self.session.endpoints.sinks.delays_resent = is_wanted;
    }

    /// Subscribes again for the routes whose sinks have asked for the retained messages.
    pub(super) fn poll_resync(&mut self, cx: &Context<'_>) {
        let session = &mut *self.session;
        // Two sets at once could not be told from live messages.
        if session.endpoints.sources.poll_resync(cx)
            && !session.retained.is_receiving_set()
            && self.subscribed
            && !self.stopping
            && !self.retirement.has_begun()
        {
            let filters = session.endpoints.sources.start_resync(false);
            self.subscriber.fetch_retained(&filters);
            self.start_retained_set();
        }
    }

    /// Records a message. Returns its novelty, and its loop markers if it is our own value.
    pub(super) fn classify(&mut self, publish: &Publish) -> (Novelty, Option<Via>) {
        let is_flag_kept = self.dialect.has_retain_as_published();
        // Some brokers accept the bridge bit and still clear the flag.
        if !publish.retain && is_flag_kept && !self.dialect.is_bridge {
            return (Novelty::Live, None);
        }
        let session = &mut *self.session;
        let id = publish.properties.subscription_ids.as_slice().first();
        let status = (publish.retain && session.retained.is_receiving_set())
            .then(|| self.subscriber.status_of_set(id.copied(), &publish.topic));
        let membership = match status.flatten() {
            None => SetMembership::Impossible,
            Some(SubscriptionStatus::Pending) if is_flag_kept => SetMembership::Unlikely,
            Some(_) => SetMembership::Possible,
        };
        let (novelty, via) = session.retained.received(publish, membership, self.now);
        let mut uncertain = session.uncertain.iter();
        let held = &session.endpoints.sinks.held;
        match novelty {
            Novelty::Unchanged => session.metrics.retained_known.add(1),
            Novelty::New | Novelty::Changed
                if !publish.dup
                    && uncertain.any(|filter| filter.matches(&publish.topic))
                    && !held.has_changed_since_shutdown(publish) =>
            {
                return (Novelty::Uncertain, via);
            }
            Novelty::Live | Novelty::Changed | Novelty::New | Novelty::Uncertain => {}
        }
        (novelty, via)
    }

    /// Returns the next time at which [`check_retained_set`](Self::check_retained_set) has work.
    pub(super) fn retained_set_deadline(&self) -> Option<Instant> {
        let set = self.delay_end().or_else(|| self.session.retained.ping_at());
        let request = self.session.endpoints.sinks.resync.due_at();
        set.into_iter().chain(request).min()
    }

    fn delay_end(&self) -> Option<Instant> {
        let limit = self.delay_limit?;
        if !self.subscriber.is_idle() {
            return Some(limit);
        }
        let last = self.session.retained.last_arrival();
        Some(last.map_or(limit, |last| limit.min(last + DELAY_AFTER_SET)))
    }

    /// Requests and releases the resent values, and asks for the PINGRESP that ends the set.
    pub(super) fn check_retained_set(&mut self) -> Result<(), CloseReason> {
        let now = self.now;
        self.session.endpoints.sinks.request_resync(now);
        if self.delay_end().is_some_and(|at| at <= now) {
            self.delay_limit = None;
            self.session.endpoints.sinks.delays_resent = false;
        }
        // A retained message may still be unread, not yet subscribed to, or held back by our
        // Receive Maximum.
        if self.session.retained.ping_at().is_some_and(|at| at <= now)
            && self.is_input_drained
            && self.subscriber.is_idle()
            && self.session.inbox.len() + self.deferred_acks.len() == 0
        {
            self.session.retained.ping_sent();
            self.send_control(&Packet::Pingreq)?;
        }
        Ok(())
    }

    /// Completes the retained set, if this PINGRESP ends it. With `retain_sync`, forwards the
    /// deletion of the retained messages that have disappeared.
    pub(super) fn on_pingresp(&mut self) {
        let session = &mut *self.session;
        let subscriber = &self.subscriber;
        let removed = session.retained.on_pingresp(|id, topic| {
            subscriber.status_of_set(id, topic) == Some(SubscriptionStatus::Granted)
        });
        let Some(removed) = removed else { return };
        session.endpoints.sources.finish_resync();
        let uncertain = &mut session.uncertain;
        uncertain.retain(|filter| !subscriber.has_fetched(filter));
        // A broker that has lost its state gets it back from the routes that write to it.
        let is_restored = !self.granted.session_present && !session.endpoints.sinks.is_empty();
        if !session.broker.mqtt().retain_sync || is_restored {
            return;
        }
        for (subscription, topic) in removed {
            let mut publish = Publish {
                qos: QoS::AtLeastOnce,
                retain: true,
                topic,
                ..Publish::default()
            };
            publish.properties.subscription_ids = subscription.into_iter().collect();
            let routed = self.dispatch(&mut publish, None, None, (Novelty::Live, None));
            debug!(?routed, "retained message was removed at the broker");
        }
    }
}
