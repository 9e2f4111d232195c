//! Requesting side of REQ/REP: sends each request to one connected peer, round-robin.

use std::sync::Arc;
use std::time::Duration;

use weida_core::{Error, Result};

use super::Requester;
use crate::guard::RuntimeGuard;
use crate::slot::{Dialer, impl_client_methods};
use crate::stream;
use crate::tls::ClientTls;
use crate::transfer::{IncomingTransfer, OutgoingTransfer, ReplyStream, TransferMeta};

/// Internal state of a [`Requester`].
pub struct ReqState {
    dialer: Dialer,
    _runtime: Arc<RuntimeGuard>,
}

impl Requester {
    /// The timeout of [`ask`](Self::ask). It is longer than a gateway's own, so that the gateway's
    /// answer arrives first.
    pub const ASK_TIMEOUT: Duration = Duration::from_secs(15);
    /// The largest reply that [`ask`](Self::ask) reads: 16 MiB.
    pub const MAX_REPLY_BYTES: usize = 16 << 20;

    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let dialer = Dialer::new(&runtime.pool, tls, None);
        Self {
            state: Arc::new(ReqState {
                dialer,
                _runtime: runtime,
            }),
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.dialer
    }

    impl_client_methods! {
        /// Connects to a replier and reconnects if the connection is lost. See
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

    /// Opens an exchange and returns its request and reply halves.
    ///
    /// When sending a large request, read the reply concurrently. Otherwise both sides can block on
    /// flow control and deadlock.
    ///
    /// ```no_run
    /// # async fn f(requester: weida::Requester, image: &[u8]) -> weida::Result<()> {
    /// let (mut request, reply) = requester.open(weida::TransferMeta::default()).await?;
    /// let write = async move {
    ///     request.write_all(image).await?;
    ///     request.finish()
    /// };
    /// let read = async move { reply.recv().await?.collect(64 * 1024).await };
    /// let (_, thumbnail) = tokio::try_join!(write, read)?;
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
    pub async fn open(&self, meta: TransferMeta) -> Result<(OutgoingTransfer, ReplyStream)> {
        stream::open_bi(&self.state.dialer, &meta).await
    }

    /// Sends `body` as a request with a topic, and returns the whole reply. Gives up after
    /// [`ASK_TIMEOUT`](Self::ASK_TIMEOUT).
    ///
    /// ```no_run
    /// # async fn f(devices: weida::Requester) -> weida::Result<()> {
    /// let reply = devices.ask("7.fan", "on").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Expired`] at the timeout. The peer may have processed the request.
    /// - [`Error::Protocol`] if the reply exceeds [`MAX_REPLY_BYTES`](Self::MAX_REPLY_BYTES).
    /// - [`Error::Indeterminate`] if the reply was interrupted.
    /// - Otherwise the same as [`Requester::request`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Requester::request`].
    pub async fn ask(&self, topic: impl Into<String>, body: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        let meta = TransferMeta::default().with_topic(topic.into());
        self.ask_with(meta, body, Self::ASK_TIMEOUT).await
    }

    /// Like [`Requester::ask`], with metadata and another timeout.
    ///
    /// # Errors
    ///
    /// Same as [`Requester::ask`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Requester::request`].
    pub async fn ask_with(
        &self,
        meta: TransferMeta,
        body: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Vec<u8>> {
        let exchange = async {
            let reply = self.request_with(meta, body).await?;
            // The peer has processed the request, so no error may look like a definite failure.
            let payload = reply.collect(Self::MAX_REPLY_BYTES).await;
            payload.map_err(|error| match error {
                Error::LimitExceeded(None) => {
                    Error::Protocol("the reply exceeds 16 MiB; read it with `request_with`".into())
                }
                _ => Error::Indeterminate,
            })
        };
        let reply = self.dialer().shared().exec.timeout(timeout, exchange);
        reply.await.unwrap_or(Err(Error::Expired))
    }

    /// Sends `body` as a request and waits for the start of the reply.
    ///
    /// There is no timeout and no retry. If the replier responds before it has read all of `body`,
    /// the rest is sent while the reply is being read.
    ///
    /// ```no_run
    /// # async fn f(requester: weida::Requester) -> weida::Result<()> {
    /// let reply = requester.request(b"status").await?;
    /// let status = reply.collect(1024).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Requester::open`] and [`ReplyStream::recv`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the reply. The peer may already have processed the request.
    pub async fn request(&self, body: impl AsRef<[u8]>) -> Result<IncomingTransfer> {
        self.request_with(TransferMeta::default(), body).await
    }

    /// Like [`Requester::request`], with metadata.
    ///
    /// ```no_run
    /// # async fn f(requester: weida::Requester) -> weida::Result<()> {
    /// let meta = weida::TransferMeta::default().with_content_type("application/json");
    /// let reply = requester.request_with(meta, br#"{"valve": 7}"#).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Requester::request`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Requester::request`].
    pub async fn request_with(
        &self,
        meta: TransferMeta,
        body: impl AsRef<[u8]>,
    ) -> Result<IncomingTransfer> {
        stream::request(&self.state.dialer, &meta, body.as_ref()).await
    }
}
