//! Receiving side of RADIO/DISH: joins topics and receives the latest segment of each.
//!
//! A *segment* is a message that the next one on its topic makes obsolete, such as a video frame.
//! See `docs/internals/wire-protocol.md#segments`.

use std::sync::Arc;

use weida_core::Result;

use super::Dish;
use super::filters::FilterClient;
use crate::dispatch::EndpointHandler;
use crate::guard::RuntimeGuard;
use crate::radio::{DishInbox, JoinTerms, Received};
use crate::slot::{Dialer, impl_client_methods};
use crate::tls::ClientTls;

/// Internal state of a [`Dish`].
pub struct DishState {
    client: FilterClient,
    inbox: Arc<DishInbox>,

    _runtime: Arc<RuntimeGuard>,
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
        let client = FilterClient::new(&runtime, tls, target);
        Self {
            state: Arc::new(DishState {
                client,
                inbox,
                _runtime: runtime,
            }),
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.client.dialer
    }

    impl_client_methods! {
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
    ///
    /// [`Error::LimitExceeded`]: crate::Error::LimitExceeded
    /// [`Error::Protocol`]: crate::Error::Protocol
    pub async fn join(&self, filter: &str, terms: JoinTerms) -> Result<()> {
        self.state.client.subscribe(filter, terms.validate()?).await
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
    ///
    /// [`Error::Protocol`]: crate::Error::Protocol
    pub async fn leave(&self, filter: &str) -> Result<()> {
        self.state.client.filters.unsubscribe(filter).await
    }

    /// Receives the next segment.
    ///
    /// Returns only segments that are newer than all earlier ones on the same topic and connection.
    /// Keeps waiting across reconnects. A streamed segment is returned as soon as it starts and may
    /// be reset while it is read; in that case it is incomplete and must be discarded.
    ///
    /// ```no_run
    /// # async fn f(dish: weida::patterns::Dish) -> weida::Result<()> {
    /// use weida::patterns::{JoinTerms, Received};
    ///
    /// dish.join("camera.*", JoinTerms::default()).await?;
    /// if let Received::Segment(frame) = dish.recv().await? {
    ///     let picture = frame.collect(1024 * 1024).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if the last remaining radio closed the connection because of too
    ///   many filters.
    /// - The cause if reconnection was abandoned for all addresses, such as
    ///   [`Error::Untrusted`](crate::Error::Untrusted) after the peer's key has changed.
    /// - [`Error::ConnectionLost`] if the runtime has shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// [`Error::ConnectionLost`]: crate::Error::ConnectionLost
    /// [`Error::LimitExceeded`]: crate::Error::LimitExceeded
    pub async fn recv(&self) -> Result<Received> {
        let inbox = &self.state.inbox;
        self.dialer()
            .recv(|| inbox.try_next(), || inbox.next())
            .await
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
}
