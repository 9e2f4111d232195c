//! Applies a new configuration without reconnecting, because a broker keeps no QoS 0 message for a
//! client that is disconnected.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::BrokerDriver;
use crate::client::reload::Update;

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    /// Applies the pending updates that change only routes, and that `keeps_connect` accepts.
    /// Returns whether none is left.
    pub(in crate::client) fn reload(&mut self, keeps_connect: impl Fn(&Update) -> bool) -> bool {
        let updates = self.updates;
        while let Some(update) =
            updates.take_if(|update| keeps_connect(update) && self.can_apply(update))
        {
            self.apply(update);
        }
        updates.is_empty()
    }

    fn can_apply(&self, update: &Update) -> bool {
        let session = &*self.session;
        // A handover waits for the other sessions of the configuration that began it.
        self.handover.is_none()
            && !self.retirement.has_begun()
            && update.broker == session.broker
            && update.handover.is_spare == session.handover.is_spare
            && update.subscriptions.has_same_specs(&session.subscriptions)
    }

    fn apply(&mut self, update: Update) {
        self.now = Instant::now();
        let session = &mut *self.session;
        session.handover = update.handover;
        session.echo_probe.reload();
        session.subscriptions = self.subscriber.reload(update.subscriptions);
        let endpoints = &mut session.endpoints;
        endpoints.reload_connected(update.endpoints, &self.granted, self.now);
        for (source, status) in self.subscriber.statuses() {
            endpoints.subscribed(source, status, &self.granted);
        }
        session.update_readers();
        // The new routes have not been told of any backpressure.
        if self.is_backpressured {
            self.report_backpressure();
        }
        self.subscriber.retry_rejected();
        self.report_subscription_status();
        self.control.mark_ready();
    }
}
