//! Sends messages to a queue and waits for its confirmations.

use std::fmt;
use std::sync::Arc;

use weida_core::{Acknowledgement, Error, Result};

use crate::guard::RuntimeGuard;
use crate::slot::{Dialer, impl_client_methods};
use crate::stream;
use crate::tls::ClientTls;
use crate::transfer::TransferMeta;

/// Sends messages to a queue, which confirms each of them.
///
/// Create one with [`Runtime::queue_producer`](crate::Runtime::queue_producer). To have several
/// messages in flight, call [`send`](Self::send) concurrently. Clones share the connections.
///
/// ```no_run
/// # async fn example(runtime: weida::Runtime, tls: weida::ClientTls, url: &str) -> weida::Result<()> {
/// let jobs = runtime.queue_producer(tls);
/// jobs.connect(url).await?;
/// jobs.send(b"resize 7.png").await?; // The queue has the job.
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct QueueProducer {
    dialer: Arc<Dialer>,
    _runtime: Arc<RuntimeGuard>,
}

impl QueueProducer {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        Self {
            dialer: Arc::new(Dialer::new(&runtime.pool, tls, None)),
            _runtime: runtime,
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    impl_client_methods! {
        /// Connects to a queue and reconnects if the connection is lost.
        ///
        /// # Errors
        ///
        /// Same as [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Removes a dialed address and returns whether it was known.
        disconnect;
        peer_count;
    }

    /// Sends a message and waits for the queue's confirmation. There is no timeout and no retry.
    ///
    /// Returns [`Acknowledgement::Stored`] if the queue has synced the message to disk, or
    /// [`Acknowledgement::Accepted`] if it holds the message in memory.
    ///
    /// ```no_run
    /// # async fn f(jobs: weida::QueueProducer) -> weida::Result<()> {
    /// if jobs.send(b"resize 7.png").await? == weida::streams::Acknowledgement::Stored {
    ///     println!("the job is on the queue's disk");
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the queue is full, the message is too large, this peer may not send
    ///   to the queue, or it is anonymous and has numbered the message. The reply has one code for
    ///   all of these. [`Pusher::send_confirmed`](crate::Pusher::send_confirmed) to the same path
    ///   tells a full queue and a large message apart.
    /// - [`Error::UnknownEndpoint`] if there is no queue at the path.
    /// - [`Error::Unsupported`] if the endpoint at the path is not a queue.
    /// - [`Error::Indeterminate`] or [`Error::NoReply`] if the queue may have the message. Sending
    ///   it again can cause a duplicate, unless it is
    ///   [numbered](TransferMeta::with_producer_sequence).
    /// - Otherwise the same as [`Peer::open`](crate::Peer::open).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the message may still be queued.
    pub async fn send(&self, body: impl AsRef<[u8]>) -> Result<Acknowledgement> {
        self.send_with(TransferMeta::default(), body).await
    }

    /// Like [`QueueProducer::send`], with metadata such as a topic.
    ///
    /// ```no_run
    /// # async fn f(jobs: weida::QueueProducer) -> weida::Result<()> {
    /// // The queue recognizes a numbered message that is sent again.
    /// let meta = weida::TransferMeta::default().with_producer_sequence("uploads", 7)?;
    /// jobs.send_with(meta, b"resize 7.png").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`QueueProducer::send`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`QueueProducer::send`].
    pub async fn send_with(
        &self,
        meta: TransferMeta,
        body: impl AsRef<[u8]>,
    ) -> Result<Acknowledgement> {
        let body = body.as_ref();
        let meta = meta.with_content_len(body.len() as u64);
        let reply = stream::request(&self.dialer, &meta, body).await?;
        reply.meta().achieved.ok_or(Error::Unsupported)
    }
}

impl fmt::Debug for QueueProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueProducer").finish_non_exhaustive()
    }
}
