//! Receiving side of RADIO/DISH: joins topics and receives the latest segment of each.

use std::fmt;
use std::sync::Arc;

use weida_core::{Error, LossCause, Result};

use super::Dish;
use crate::listener::table::EndpointHandler;
use crate::pubsub::FilterSet;
use crate::radio::{DishInbox, JoinTerms, Received};
use crate::shared::RuntimeGuard;
use crate::slot::{ConnectionHook, Dialer, dialing};
use crate::tls::ClientTls;

/// Internal state of a [`Dish`].
#[expect(unnameable_types, reason = "sealed: only a type alias names it")]
pub struct DishState {
    dialer: Dialer,
    inbox: Arc<DishInbox>,
    filters: Arc<FilterSet>,
    runtime: Arc<RuntimeGuard>,
}

impl fmt::Debug for DishState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TuneState").finish_non_exhaustive()
    }
}

impl Drop for DishState {
    fn drop(&mut self) {
        self.inbox.close();
    }
}

impl Dish {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let inbox = Arc::new(DishInbox::new(runtime.shared.config.endpoint_queue));
        let target = EndpointHandler::Dish(Arc::clone(&inbox));
        let filters = Arc::new(FilterSet::new(target, &runtime.shared.config.limits));
        let hook = Arc::clone(&filters) as Arc<dyn ConnectionHook>;
        let dialer = Dialer::new(&runtime.shared, tls, Some(hook));
        Self {
            state: DishState {
                dialer,
                inbox,
                filters,
                runtime,
            },
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.dialer
    }

    dialing! {
        /// Connects to a radio at `url` and joins all current filters.
        ///
        /// If the connection is lost, the dish reconnects and joins again. Segments sent in between
        /// are lost, and segment numbers restart. `Ok` means only that the joins were written; see
        /// [`Subscriber::connect`](crate::Subscriber::connect).
        ///
        /// # Errors
        ///
        /// Same as [`Subscriber::connect`](crate::Subscriber::connect).
        connect;
        /// Leaves all filters at `url` and removes the address. Returns whether it was known.
        disconnect;
        peer_count;
    }

    /// Joins all topics that match `filter`, at current and future radios. Joining a filter again
    /// replaces its `terms`. See [`Subscriber::subscribe`](crate::Subscriber::subscribe) for the
    /// filter syntax.
    ///
    /// # Errors
    ///
    /// - [`Error::Protocol`] if the filter is invalid.
    /// - [`Error::LimitExceeded`] if the layer exceeds 15, or if the last remaining radio closed
    ///   the connection because of too many filters. A radio on a Unix socket cannot report this;
    ///   see [`Subscriber::subscribe`](crate::Subscriber::subscribe).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It takes effect completely or not at all.
    pub async fn join(&self, filter: &str, terms: JoinTerms) -> Result<()> {
        let terms = terms.validate()?;
        self.check_filter_limit()?;
        let has_unix_peer = self.state.dialer.has_unix_address();
        let filters = &self.state.filters;
        filters.subscribe(filter, terms, has_unix_peer).await
    }

    /// Leaves `filter` at all radios. Does nothing if it is not joined. Segments in flight may
    /// still arrive.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Protocol`] if the filter is invalid.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Dish::join`].
    pub async fn leave(&self, filter: &str) -> Result<()> {
        self.state.filters.unsubscribe(filter).await
    }

    /// Receives the next segment.
    ///
    /// Returns only segments that are newer than all earlier ones on the same topic and connection.
    /// Keeps waiting across reconnects. A streamed segment is returned as soon as it starts and may
    /// be reset while it is read; in that case it is incomplete and must be discarded.
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if the last remaining radio closed the connection because of too
    ///   many filters.
    /// - [`Error::ConnectionLost`] if the runtime has shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<Received> {
        let inbox = &self.state.inbox;
        if let Some(received) = inbox.try_next() {
            return Ok(received);
        }
        let mut changes = self.state.dialer.changes();
        loop {
            changes.borrow_and_update();
            if let Err(error) = self.check_filter_limit() {
                // Deliver segments that arrived before the close.
                return inbox.try_next().ok_or(error);
            }
            tokio::select! {
                biased;
                received = inbox.next() => return received.ok_or(Error::NotConnected),
                () = self.state.runtime.shared.stop.cancelled() => {
                    return Err(Error::ConnectionLost(LossCause::LocallyClosed));
                }
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Returns the number of segments discarded because the same or a newer one had already arrived
    /// on that topic and connection.
    pub fn stale(&self) -> u64 {
        self.state.inbox.stale()
    }

    /// Returns the number of segments discarded because the application read too slowly. The limit
    /// is [`RuntimeConfig::endpoint_queue`](crate::RuntimeConfig::endpoint_queue) for streams and
    /// [`Limits::flow_queue_bytes`](crate::Limits::flow_queue_bytes) for datagrams.
    pub fn overflow(&self) -> u64 {
        self.state.inbox.overflow()
    }

    /// Fails if the last remaining radio closed the connection because of too many filters.
    fn check_filter_limit(&self) -> Result<()> {
        match self.state.dialer.terminal_error() {
            Some(error @ Error::LimitExceeded(_)) => Err(error),
            Some(_) | None => Ok(()),
        }
    }
}
