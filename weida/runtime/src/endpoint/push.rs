//! Sending side of PUSH/PULL: sends each message to one connected peer, round-robin.

use std::sync::Arc;

use weida_core::Result;

use super::Pusher;
use crate::guard::RuntimeGuard;
use crate::outbox::Outbox;
use crate::slot::{Dialer, impl_client_methods};
use crate::stream;
use crate::tls::ClientTls;
use crate::transfer::{OutgoingTransfer, TransferMeta};

/// Internal state of a [`Pusher`].
pub struct PushState {
    outbox: Outbox,
    _runtime: Arc<RuntimeGuard>,
}

impl Pusher {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let dialer = Dialer::new(&runtime.pool, tls, None);
        Self {
            state: Arc::new(PushState {
                outbox: Outbox::new(dialer),
                _runtime: runtime,
            }),
        }
    }

    fn dialer(&self) -> &Dialer {
        self.state.outbox.dialer()
    }

    impl_client_methods! {
        /// Connects to a puller and reconnects if the connection is lost. See
        /// [`Peer::connect`](crate::Peer::connect).
        ///
        /// # Errors
        ///
        /// Same as [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Removes a dialed address and returns whether it was known.
        disconnect;
        peer_count;
    }

    /// Returns the number of messages that the outbox has discarded.
    pub fn dropped(&self) -> u64 {
        self.state.outbox.dropped()
    }

    /// Returns the number of messages in the outbox.
    pub fn outbox_messages(&self) -> usize {
        self.state.outbox.depth().0
    }

    /// Returns the number of payload bytes in the outbox.
    pub fn outbox_bytes(&self) -> usize {
        self.state.outbox.depth().1
    }

    /// Opens a one-way transfer to the next peer. Use this to stream a payload or to obtain a
    /// receipt.
    ///
    /// ```no_run
    /// # async fn f(pusher: weida::Pusher, chunks: Vec<Vec<u8>>) -> weida::Result<()> {
    /// let mut upload = pusher.open(weida::TransferMeta::default()).await?;
    /// for chunk in chunks {
    ///     upload.write_all(&chunk).await?;
    /// }
    /// upload.finish()?.delivered().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Peer::open`](crate::Peer::open).
    ///
    /// # Cancel safety
    ///
    /// Same as [`Peer::open`](crate::Peer::open).
    pub async fn open(&self, meta: TransferMeta) -> Result<OutgoingTransfer> {
        stream::open_uni(self.dialer(), &meta).await
    }

    /// Sends `body` as one message without waiting for its receipt.
    ///
    /// Delivery is at most once. Only local failures are reported, so this may return `Ok` for a
    /// message that the peer rejects; see [`send_confirmed`](Self::send_confirmed).
    ///
    /// ```no_run
    /// # async fn f(runtime: weida::Runtime, url: &str) -> weida::Result<()> {
    /// let pusher = runtime.pusher(weida::Trust::by_address());
    /// pusher.connect(url).await?;
    /// pusher.send(b"21.5").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Peer::send`](crate::Peer::send).
    ///
    /// # Cancel safety
    ///
    /// Same as [`Peer::send`](crate::Peer::send).
    pub async fn send(&self, body: impl AsRef<[u8]>) -> Result<()> {
        self.send_with(TransferMeta::default(), body).await
    }

    /// Like [`Pusher::send`], with metadata.
    ///
    /// ```no_run
    /// # async fn f(pusher: weida::Pusher) -> weida::Result<()> {
    /// let meta = weida::TransferMeta::default().with_topic("plant.7.temp");
    /// pusher.send_with(meta, b"21.5").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Peer::send`](crate::Peer::send).
    ///
    /// # Cancel safety
    ///
    /// Same as [`Peer::send`](crate::Peer::send).
    pub async fn send_with(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        self.state.outbox.send(meta, body.as_ref()).await
    }

    /// Sends `body` as one message, and waits until the receiver has
    /// [acknowledged](crate::Message::ack) it. A gateway does that when the route's destination has
    /// accepted the message. The example of [`Pusher`] shows both sides.
    ///
    /// There is no retry and no timeout, and a receiver that sends no reports never confirms. Use
    /// `tokio::time::timeout`. To have several messages in flight, call this concurrently.
    ///
    /// ```no_run
    /// # async fn f(pusher: weida::Pusher) -> weida::Result<()> {
    /// let send = pusher.send_confirmed(weida::TransferMeta::default(), b"open");
    /// match tokio::time::timeout(std::time::Duration::from_secs(10), send).await {
    ///     Ok(result) => result?,
    ///     Err(_) => eprintln!("not confirmed; the command may still arrive"),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the receiver rejects the message or is shutting down.
    /// - [`Error::UnknownEndpoint`] if the path does not exist, or is hidden from this peer.
    /// - [`Error::LimitExceeded`] if the message is too large. Do not send it again.
    /// - [`Error::Full`](crate::Error::Full) if the receiver has no room. Send it again later.
    /// - [`Error::Canceled`] if the receiver returned the message without processing it.
    /// - [`Error::Expired`] if the message expired at a gateway.
    /// - [`Error::NoReply`] if the receiver requeued the message, and [`Error::Indeterminate`] if
    ///   the connection was lost. The message may have had an effect.
    /// - Otherwise the same as [`Peer::open`](crate::Peer::open).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the message may still be delivered.
    ///
    /// [`Error::Canceled`]: crate::Error::Canceled
    /// [`Error::Expired`]: crate::Error::Expired
    /// [`Error::Indeterminate`]: crate::Error::Indeterminate
    /// [`Error::LimitExceeded`]: crate::Error::LimitExceeded
    /// [`Error::NoReply`]: crate::Error::NoReply
    /// [`Error::Rejected`]: crate::Error::Rejected
    /// [`Error::UnknownEndpoint`]: crate::Error::UnknownEndpoint
    pub async fn send_confirmed(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        stream::send_confirmed(&self.state.outbox, meta, body.as_ref()).await
    }
}
