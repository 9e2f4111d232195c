//! Receiving side of PUB/SUB. The set of filters is managed in `pubsub/subscriptions.rs`.

use std::fmt;
use std::sync::Arc;

use weida_core::{Error, LossCause, Result, codes};

use super::Subscriber;
use crate::listener::table::EndpointHandler;
use crate::pubsub::{FilterOptions, FilterSet};
use crate::queue::EndpointQueue;
use crate::shared::RuntimeGuard;
use crate::slot::{ConnectionHook, Dialer, dialing};
use crate::tls::ClientTls;
use crate::transfer::IncomingTransfer;

/// Internal state of a [`Subscriber`].
#[expect(unnameable_types, reason = "sealed: only a type alias names it")]
pub struct SubState {
    dialer: Dialer,
    queue: Arc<EndpointQueue<IncomingTransfer>>,
    filters: Arc<FilterSet>,
    runtime: Arc<RuntimeGuard>,
}

impl fmt::Debug for SubState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SubState").finish_non_exhaustive()
    }
}

impl Drop for SubState {
    fn drop(&mut self) {
        for transfer in self.queue.close() {
            transfer.refuse(codes::UNKNOWN_ENDPOINT);
        }
    }
}

impl Subscriber {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let queue = Arc::new(EndpointQueue::new(runtime.shared.config.endpoint_queue));
        let target = EndpointHandler::Puller(Arc::clone(&queue));
        let filters = Arc::new(FilterSet::new(target, &runtime.shared.config.limits));
        let hook = Arc::clone(&filters) as Arc<dyn ConnectionHook>;
        let dialer = Dialer::new(&runtime.shared, tls, Some(hook));
        Self {
            state: SubState {
                dialer,
                queue,
                filters,
                runtime,
            },
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.dialer
    }

    dialing! {
        /// Connects to a publisher at `url` and sends all current filters.
        ///
        /// If the connection is lost, the subscriber reconnects and sends its filters again.
        /// Messages published in between are lost; [`Subscriber::events`] reports when the gap
        /// began and ended.
        ///
        /// `Ok` means only that the filters were written. It does not mean that a publisher exists
        /// at the path or that it admits this peer. If you need confirmation, send a request to a
        /// separate path.
        ///
        /// # Errors
        ///
        /// - [`Error::AlreadyRegistered`] if another subscriber with the same TLS configuration is
        ///   connected to this address, because they would share a connection.
        /// - [`Error::LimitExceeded`] if `url` is a Unix socket and there are more filters than
        ///   [`Subscriber::subscribe`] allows for one.
        /// - Otherwise the same as [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Unsubscribes from all filters at `url` and removes the address. Returns whether it was
        /// known.
        disconnect;
        peer_count;
    }

    /// Subscribes to all topics that match `filter`, at current and future publishers. Repeating a
    /// filter has no effect.
    ///
    /// Topics consist of segments separated by `.`. In a filter, `*` matches exactly one segment, a
    /// final `#` matches the remaining segments, and all other bytes match literally. The empty
    /// filter matches every topic.
    ///
    /// `Ok` means that the filter is stored and was written to every open connection. Publishers do
    /// not acknowledge subscriptions.
    ///
    /// # Errors
    ///
    /// - [`Error::Protocol`] if the filter is invalid.
    /// - [`Error::LimitExceeded`] with the publisher's reason if the last remaining publisher
    ///   closed the connection because of too many filters. The filter is not stored.
    /// - [`Error::LimitExceeded`] without a reason if any address is a Unix socket and the filter
    ///   would exceed the local [`Limits::max_subscriptions`](crate::Limits::max_subscriptions).
    ///
    /// The local limit applies because a Unix socket cannot carry a close reason. A publisher with
    /// a lower limit closes the connection after every reconnect, with increasing backoff.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It takes effect completely or not at all.
    pub async fn subscribe(&self, filter: &str) -> Result<()> {
        self.check_filter_limit()?;
        let has_unix_peer = self.state.dialer.has_unix_address();
        let options = FilterOptions::default();
        let filters = &self.state.filters;
        filters.subscribe(filter, options, has_unix_peer).await
    }

    /// Unsubscribes from `filter` at all publishers. Does nothing if it is not subscribed. Messages
    /// in flight may still arrive.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Protocol`] if the filter is invalid.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Subscriber::subscribe`].
    pub async fn unsubscribe(&self, filter: &str) -> Result<()> {
        self.state.filters.unsubscribe(filter).await
    }

    /// Returns the number of subscribed filters.
    pub fn filter_count(&self) -> usize {
        self.state.filters.filter_count()
    }

    /// Receives the next message. Its topic is in
    /// [`IncomingMeta::topic`](crate::IncomingMeta::topic).
    ///
    /// Messages may arrive in any order, even from the same publisher. Keeps waiting across
    /// reconnects.
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if the last remaining publisher closed the connection because of
    ///   too many filters.
    /// - [`Error::ConnectionLost`] if the runtime has shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        let queue = &self.state.queue;
        if let Some(item) = queue.try_pop() {
            return Ok(item);
        }
        let mut changes = self.state.dialer.changes();
        loop {
            changes.borrow_and_update();
            if let Err(error) = self.check_filter_limit() {
                // Deliver messages that arrived before the close.
                return queue.try_pop().ok_or(error);
            }
            tokio::select! {
                biased;
                item = queue.pop() => return item.ok_or(Error::NotConnected),
                () = self.state.runtime.shared.stop.cancelled() => {
                    return Err(Error::ConnectionLost(LossCause::LocallyClosed));
                }
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Grants credit on all open connections: the peer may send a total of `limit` messages for
    /// `filter`.
    ///
    /// Credit applies only if a message queue serves the path; publishers ignore it. A queue
    /// delivers nothing without credit. The limit is cumulative and the highest value wins, so
    /// repeating a grant is harmless and lowering it has no effect.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Protocol`] if the filter is invalid.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It takes effect completely or not at all.
    pub async fn grant(&self, filter: &str, limit: u64) -> Result<()> {
        self.state.filters.grant(filter, limit).await
    }

    /// Fails if the last remaining publisher closed the connection because of too many filters.
    fn check_filter_limit(&self) -> Result<()> {
        match self.state.dialer.terminal_error() {
            Some(error @ Error::LimitExceeded(_)) => Err(error),
            Some(_) | None => Ok(()),
        }
    }
}
