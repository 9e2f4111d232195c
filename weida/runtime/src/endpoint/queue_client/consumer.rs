//! Receives the messages of a queue.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use weida_core::{Error, Result};

use super::options::ConsumerOptions;
use super::session::Sessions;
use crate::guard::RuntimeGuard;
use crate::slot::{ConnectionHook, Dialer, impl_client_methods};
use crate::tls::ClientTls;
use crate::transfer::{Acker, IncomingTransfer, Message};

/// Receives messages from a queue, which gives each of them to one of its consumers.
///
/// Create one with [`Runtime::queue_consumer`](crate::Runtime::queue_consumer). Delivery is
/// at-least-once: the queue delivers a message again until a consumer acknowledges it. Messages
/// are received in the order in which the queue sent them, even if packets are lost.
///
/// Clones share the connections and the prefetched messages, so each message goes to one of them.
/// The consumer ends with its last clone, or when one of them is [closed](Self::close).
///
/// ```no_run
/// # async fn example(runtime: weida::Runtime, tls: weida::ClientTls, url: &str) -> weida::Result<()> {
/// let jobs = runtime.queue_consumer(tls, weida::ConsumerOptions::default());
/// jobs.connect(url).await?;
/// loop {
///     let job = jobs.recv().await?;
///     match std::fs::write("latest", job.payload()) {
///         Ok(()) => job.ack_pipelined(),
///         Err(_) => job.requeue(),
///     }
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct QueueConsumer {
    state: Arc<ConsumerState>,
}

struct ConsumerState {
    dialer: Dialer,
    sessions: Arc<Sessions>,
    /// The deliveries that cancelled calls of `recv` were reading.
    interrupted: Mutex<VecDeque<PartialDelivery>>,
    has_interrupted: Notify,
    _runtime: Arc<RuntimeGuard>,
}

/// A delivery, and its payload so far.
type PartialDelivery = (IncomingTransfer, Acker, Vec<u8>);

/// Leaves its delivery to the next call of `recv` if it is dropped.
struct ReadGuard<'a> {
    state: &'a ConsumerState,
    delivery: Option<PartialDelivery>,
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.take() {
            self.state.interrupted.lock().push_back(delivery);
            self.state.has_interrupted.notify_one();
        }
    }
}

impl QueueConsumer {
    pub(crate) fn new(
        runtime: Arc<RuntimeGuard>,
        tls: ClientTls,
        options: ConsumerOptions,
    ) -> Self {
        let capacity = runtime.shared.config.endpoint_queue;
        let sessions = Arc::new(Sessions::new(options, tls.identity.clone(), capacity));
        let hook = Arc::clone(&sessions) as Arc<dyn ConnectionHook>;
        let state = Arc::new(ConsumerState {
            dialer: Dialer::new(&runtime.pool, tls, Some(hook)),
            sessions,
            interrupted: Mutex::default(),
            has_interrupted: Notify::new(),
            _runtime: runtime,
        });
        Self { state }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.dialer
    }

    impl_client_methods! {
        /// Connects to the queue at `url`, subscribes and grants credit. All three are repeated if
        /// the connection is lost.
        ///
        /// A queue does not acknowledge a subscription. So without a
        /// [`durable_name`](ConsumerOptions::durable_name), `Ok` does not mean that the queue exists
        /// or that it admits this peer.
        ///
        /// Each consumer of one address has its own connection. A server accepts
        /// [64 from one key](crate::RuntimeConfig::max_connections_per_peer) by default. Clones need
        /// none.
        ///
        /// # Errors
        ///
        /// - [`Error::Protocol`] if the filter is invalid.
        /// - [`Error::LimitExceeded`] if the instance name is too long.
        /// - [`Error::Runtime`] if the prefetch exceeds [`ConsumerOptions::MAX_PREFETCH`].
        /// - [`Error::AlreadyRegistered`] if this consumer already has this address.
        /// - [`Error::Rejected`] if the peer refuses the durable subscription: this endpoint is
        ///   anonymous or not authorized, the name is invalid, or there are too many subscriptions.
        /// - [`Error::UnknownEndpoint`] or [`Error::Unsupported`] if the path does not register
        ///   durable subscriptions.
        /// - Otherwise the same as [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Unsubscribes at `url` and removes the address. Returns whether it was known.
        disconnect;
        peer_count;
    }

    /// Receives the next message. Keeps waiting across reconnects.
    ///
    /// ```no_run
    /// # async fn f(jobs: weida::QueueConsumer) -> weida::Result<()> {
    /// let job = jobs.recv().await?;
    /// println!("{}", String::from_utf8_lossy(job.payload()));
    /// job.ack().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if the message exceeds [`ConsumerOptions::max_message_bytes`]. It
    ///   is [rejected](Acker::reject), and the next call continues.
    /// - Otherwise the same as [`QueueConsumer::recv_transfer`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<Message> {
        let max_bytes = self.state.sessions.options.max_message_bytes;
        loop {
            let mut guard = ReadGuard {
                state: &self.state,
                delivery: None,
            };
            let (transfer, _, payload) = guard.delivery.insert(self.next_delivery().await?);
            let read = poll_fn(|cx| transfer.poll_capped(cx, payload, max_bytes)).await;
            let (transfer, acker, payload) = guard.delivery.take().expect("it was set above");
            match read {
                Ok(()) => return Ok(Message::new(transfer, payload, acker)),
                Err(error @ Error::LimitExceeded(None)) => {
                    drop(acker.reject());
                    return Err(error);
                }
                // The transfer was interrupted, and the queue delivers it again.
                Err(_) => acker.release(),
            }
        }
    }

    /// Returns an interrupted delivery, or waits for a new one. It holds no lock while it waits,
    /// because the stream of a clone may stay unpolled for any time.
    async fn next_delivery(&self) -> Result<PartialDelivery> {
        loop {
            let interrupted = self.state.interrupted.lock().pop_front();
            if let Some(delivery) = interrupted {
                return Ok(delivery);
            }
            tokio::select! {
                biased;
                received = self.recv_transfer() => {
                    let (transfer, acker) = received?;
                    return Ok((transfer, acker, Vec::new()));
                }
                () = self.state.has_interrupted.notified() => {}
            }
        }
    }

    /// Receives the next message without reading its payload, for payloads that are streamed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`] if the runtime has shut down, [`Error::NotConnected`] if a
    /// clone has closed the consumer, or the cause if reconnection was abandoned for all addresses.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv_transfer(&self) -> Result<(IncomingTransfer, Acker)> {
        let sessions = &self.state.sessions;
        let inbox = &sessions.inbox;
        loop {
            if sessions.dropped.is_cancelled() {
                return Err(Error::NotConnected);
            }
            let transfer = self
                .dialer()
                .recv(|| inbox.try_pop(), || inbox.pop())
                .await?;
            if sessions.is_for_predecessor(&transfer) {
                // It would overtake the messages that the predecessor has returned.
                Acker::new(&transfer, None).release();
            } else if !transfer.is_connection_lost() {
                // The messages of a lost connection are skipped, because the queue requeues them.
                let acker = sessions.acker(&transfer);
                return Ok((transfer, acker));
            }
        }
    }

    /// Unsubscribes, returns the prefetched messages to the queue, and waits until the queue has
    /// received all earlier acknowledgements or the connection is lost, for up to
    /// [`RuntimeConfig::linger`](crate::RuntimeConfig::linger) or one second, whichever is longer.
    /// Dropping the last clone does the same in the background. Messages that were received can still
    /// be acknowledged.
    ///
    /// This closes all clones, and ends their streams.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the consumer is still closed.
    pub async fn close(self) {
        let tasks = self.state.sessions.tasks.clone();
        let shared = Arc::clone(self.state.dialer.shared());
        self.state.close();
        drop(self);
        // A program that ends without lingering still expects this call to confirm its
        // acknowledgements.
        let limit = shared.config.linger.max(Duration::from_secs(1));
        shared.exec.timeout(limit, tasks.wait()).await;
    }

    /// Closes the consumer, and deletes its durable subscription with all its messages.
    ///
    /// # Errors
    ///
    /// - [`Error::Unsupported`] if the consumer has no
    ///   [`durable_name`](ConsumerOptions::durable_name).
    /// - [`Error::NotConnected`] if it is not connected.
    /// - [`Error::Rejected`] if this peer may no longer subscribe at the path.
    /// - The connection's error, after which the subscription may or may not exist.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the subscription may or may not exist.
    pub async fn delete_subscription(self) -> Result<()> {
        let deleted = self.state.sessions.delete_subscription().await;
        self.state.close();
        deleted
    }
}

impl ConsumerState {
    fn close(&self) {
        self.sessions.dropped.cancel();
        // A program that ends now still returns its prefetched messages.
        let tasks = self.sessions.tasks.clone();
        tasks.close();
        if !tasks.is_empty() {
            let closed = async move { tasks.wait().await };
            self.dialer.shared().spawn_sender(closed);
        }
        self.dialer.close();
        let interrupted = std::mem::take(&mut *self.interrupted.lock());
        for (_transfer, acker, _) in interrupted {
            acker.release();
        }
    }
}

impl Drop for ConsumerState {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for QueueConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueConsumer")
            .field("options", &self.state.sessions.options)
            .finish_non_exhaustive()
    }
}
