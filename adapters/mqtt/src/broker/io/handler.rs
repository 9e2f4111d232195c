//! The interface between the network layer and the routes.
//!
//! The driver passes every accepted publish to a [`PublishHandler`], and later polls it for the
//! results. A QoS 1 or 2 publish is identified by a `serial` number that is unique on its
//! connection.

use std::future::Future;
use std::sync::Arc;
use std::task::Context;

use tokio::time::Instant;

use super::acks::{PublishRejection, PublishVerdict};
use crate::broker::session::ConnectionHandle;
use crate::codec::Publish;
use crate::metrics::{CloseCause, PublishResult};

/// A change of a client's connection that routes can receive.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ClientEvent {
    Connected,
    Disconnected(CloseCause),
}

/// Creates one [`PublishHandler`] per connection.
pub(crate) trait PublishHandlerFactory: Send + Sync + 'static {
    type PublishHandler: PublishHandler;

    fn open(self: &Arc<Self>, client_handle: &Arc<ConnectionHandle>) -> Self::PublishHandler;

    fn has_event_routes(&self) -> bool;

    /// Passes an event to the routes that ask for it, without waiting for them.
    fn publish_event(&self, client: &ConnectionHandle, event: ClientEvent);

    /// Moves a connection's handler, with its publishes in flight, to this configuration after a
    /// reload.
    fn reload(self: &Arc<Self>, handler: &mut Self::PublishHandler);
}

/// The immediate results of the routes that matched a publish.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DispatchResult {
    /// Number of routes that accepted or buffered it.
    pub(crate) accepted: u32,
    /// Number of routes that rejected it.
    pub(crate) rejected: u32,
    /// The first rejection.
    pub(crate) rejection: Option<PublishRejection>,
}

impl DispatchResult {
    /// Returns the number of matching routes. Each reports one result for a publish that has a
    /// serial number.
    pub(crate) fn matched_routes(self) -> u32 {
        self.accepted + self.rejected
    }

    /// Returns the result to count for a QoS 0 publish or will that no local subscriber received.
    pub(crate) fn result(self) -> PublishResult {
        match self {
            Self { accepted: 1.., .. } => PublishResult::Ok,
            Self { rejected: 1.., .. } => PublishResult::Refused,
            _ => PublishResult::NoSubscriber,
        }
    }
}

/// Passes the publishes of one connection to the routes.
pub(crate) trait PublishHandler: Send + 'static {
    /// Removes the user properties that a client may not set.
    fn sanitize(&mut self, publish: &mut Publish);

    /// Handles a publish below `$reply/`, which can only be the reply to a pending request.
    fn handle_reply(&mut self, publish: &Publish) -> PublishVerdict;

    /// Passes a publish to the matching routes. Each of them later reports one result for `serial`.
    /// QoS 0 has no serial number and no results.
    fn dispatch(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> DispatchResult;

    /// Makes every matching route dead-letter a publish that exceeds the listener's limit. Returns
    /// the number of those routes; each reports a result for `serial`.
    fn reject_too_large(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> u32;

    /// Passes waiting publishes to their routes and reports the results that are ready. `cx` is
    /// woken when there is more to do.
    fn poll_settled(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        settled: impl FnMut(u64, PublishVerdict),
    );

    /// Returns when [`poll_settled`](Self::poll_settled) has to drop QoS 0 messages that wait for
    /// a full route.
    fn drop_deadline(&self) -> Option<Instant>;

    /// Returns whether reading should pause because the QoS 0 buffer is full. This ends when a
    /// route accepts messages, or at [`drop_deadline`](Self::drop_deadline).
    fn is_full(&self) -> bool;

    /// Returns the number of bytes that are waiting for full routes.
    fn backlog_bytes(&self) -> usize;

    /// Like [`poll_settled`](Self::poll_settled), for a connection that has ended.
    fn flush(&mut self, settled: impl FnMut(u64, PublishVerdict));

    /// Drops the publishes that are waiting for full routes. None of them has been acknowledged.
    fn abandon(&mut self);

    /// Returns the number of publishes in flight in routes.
    fn in_flight(&self) -> u32;

    /// Returns whether no publish is in flight.
    fn is_idle(&self) -> bool {
        self.in_flight() == 0
    }

    /// Frees the memory that an [idle](Self::is_idle) handler keeps for the next publish.
    fn shrink(&mut self);

    /// Waits for all publishes in flight after the connection has ended, and reports their results.
    fn finish(
        self,
        settled: impl FnMut(u64, PublishVerdict) + Send,
    ) -> impl Future<Output = ()> + Send;
}
