//! Receiving side of PUB/SUB. The set of filters is managed in `filters.rs`.

use std::sync::Arc;

use weida_core::Result;

use super::Subscriber;
use super::filters::FilterClient;
use crate::dispatch::{EndpointHandler, EndpointReceiver};
use crate::guard::RuntimeGuard;
use crate::pubsub::FilterOptions;
use crate::reader::MessageReader;
use crate::slot::{Dialer, impl_client_methods};
use crate::tls::ClientTls;
use crate::transfer::{IncomingTransfer, Message};

/// Internal state of a [`Subscriber`].
pub struct SubState {
    receiver: EndpointReceiver<IncomingTransfer>,
    client: FilterClient,
    reader: MessageReader,
    _runtime: Arc<RuntimeGuard>,
}

impl Subscriber {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let receiver = EndpointReceiver::new(&runtime.shared);
        let target = EndpointHandler::Puller(Arc::clone(&receiver.queue));
        let client = FilterClient::new(&runtime, tls, target);
        Self {
            state: Arc::new(SubState {
                client,
                receiver,
                reader: MessageReader::new(),
                _runtime: runtime,
            }),
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.client.dialer
    }

    impl_client_methods! {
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
        /// Each subscriber of one address has its own connection. A server accepts
        /// [64 from one key](crate::RuntimeConfig::max_connections_per_peer) by default. To feed
        /// more tasks, pass the messages of one subscriber to a `tokio::sync::broadcast` channel.
        ///
        /// # Errors
        ///
        /// - [`Error::AlreadyRegistered`] if this subscriber already has this address.
        /// - [`Error::LimitExceeded`] if `url` is a Unix socket and there are more filters than
        ///   [`Subscriber::subscribe`] allows for one.
        /// - Otherwise the same as [`Peer::connect`](crate::Peer::connect).
        ///
        /// [`Error::AlreadyRegistered`]: crate::Error::AlreadyRegistered
        /// [`Error::LimitExceeded`]: crate::Error::LimitExceeded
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
    /// `/` and `+` have no special meaning. A gateway publishes the MQTT topic `plant/7/temp` as
    /// `plant.7.temp`, so the filter `plant/+/temp` matches nothing.
    ///
    /// `Ok` means that the filter is stored and was written to every open connection. Publishers do
    /// not acknowledge subscriptions.
    ///
    /// ```no_run
    /// # async fn f(subscriber: weida::Subscriber) -> weida::Result<()> {
    /// subscriber.subscribe("plant.*.temp").await?; // Matches `plant.7.temp`.
    /// subscriber.subscribe("alarms.#").await?; // Matches `alarms.hall.fire`.
    /// # Ok(()) }
    /// ```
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
    ///
    /// [`Error::LimitExceeded`]: crate::Error::LimitExceeded
    /// [`Error::Protocol`]: crate::Error::Protocol
    pub async fn subscribe(&self, filter: &str) -> Result<()> {
        self.state
            .client
            .subscribe(filter, FilterOptions::default())
            .await
    }

    /// Unsubscribes from `filter` at all publishers. Does nothing if it is not subscribed. Messages
    /// in flight may still arrive.
    ///
    /// ```no_run
    /// # async fn f(subscriber: weida::Subscriber) -> weida::Result<()> {
    /// subscriber.subscribe("alarms.#").await?;
    /// subscriber.unsubscribe("alarms.#").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Protocol`] if the filter is invalid.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Subscriber::subscribe`].
    ///
    /// [`Error::Protocol`]: crate::Error::Protocol
    pub async fn unsubscribe(&self, filter: &str) -> Result<()> {
        self.state.client.filters.unsubscribe(filter).await
    }

    /// Returns the number of subscribed filters.
    pub fn filter_count(&self) -> usize {
        self.state.client.filters.filter_count()
    }

    /// Receives the next message. Its topic is in
    /// [`IncomingMeta::topic`](crate::IncomingMeta::topic).
    ///
    /// The messages of one connection are returned in the order in which they were sent. Keeps
    /// waiting across reconnects.
    ///
    /// ```no_run
    /// # async fn f(subscriber: weida::Subscriber) -> weida::Result<()> {
    /// let mut firmware = subscriber.recv().await?;
    /// while let Some(chunk) = firmware.read_chunk(64 * 1024).await? {
    ///     println!("received {} bytes", chunk.len());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if the last remaining publisher closed the connection because of
    ///   too many filters.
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
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        let queue = &self.state.receiver.queue;
        self.dialer().recv(|| queue.try_pop(), || queue.pop()).await
    }

    /// Receives the next complete message, like
    /// [`Puller::recv_message`](crate::Puller::recv_message). It needs no acknowledgement.
    ///
    /// ```no_run
    /// # async fn f(subscriber: weida::Subscriber) -> weida::Result<()> {
    /// let message = subscriber.recv_message(1024).await?;
    /// let topic = message.meta().topic.as_deref().unwrap_or_default();
    /// println!("{topic}: {}", String::from_utf8_lossy(message.payload()));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Subscriber::recv`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv_message(&self, max_bytes: usize) -> Result<Message> {
        self.state.reader.next(max_bytes, || self.recv()).await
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
    ///
    /// [`Error::Protocol`]: crate::Error::Protocol
    pub async fn grant(&self, filter: &str, limit: u64) -> Result<()> {
        self.state.client.filters.grant(filter, limit).await
    }
}
