//! The `Runtime`, which creates endpoints and owns their connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use weida_core::{EndpointAddr, Result};

use crate::config::{DialOptions, RuntimeConfig};
use crate::connection::FlowTable;
use crate::dispatch::ServedConnection;
use crate::drain::{self, Drained};
use crate::endpoint::{
    ConsumerOptions, Dish, Paired, Pusher, QueueConsumer, QueueProducer, Requester, Subscriber,
    Surveyor,
};
use crate::exec::{Exec, OwnedRuntime};
use crate::guard::RuntimeGuard;
use crate::listener::Listener;
use crate::quic_config::Handshake;
use crate::shared::RuntimeShared;
use crate::stream::{Peer, RawConnection};
use crate::tls::ClientTls;
use crate::totals::{LiveConnection, TransportTotals};

/// The entry point of the library. It owns the executor handle, sockets, connections and counters.
///
/// Clones refer to the same runtime, and separate runtimes are independent. All background work
/// runs on the Tokio runtime given at creation, so any executor can poll the returned futures.
///
/// # Ending
///
/// A runtime ends when you call [`shutdown`](Self::shutdown), when its last handle is dropped
/// (endpoints hold one too), or when its Tokio runtime shuts down. It then keeps delivering what
/// was sent for up to [`RuntimeConfig::linger`], and logs a warning with the number of messages
/// that are left. So a program can send and return from `main`. Only `shutdown` and `drain` also
/// wait for the requests that a replier has accepted. Neither waits for those of an
/// [`Acceptor`](crate::Acceptor), whose exchanges may last for any time.
///
/// A drop returns at once, and the runtime lingers in the background. Only the shutdown of the
/// Tokio runtime waits for that, or with [`owned`](Self::owned) the exit of the thread that dropped
/// the handle. A panic and [`std::process::exit`] do not linger.
///
/// Use [`drain`](Self::drain) to choose the deadline and get the counts, and
/// [`close_now`](Self::close_now) to give up what is in flight. After a drop, the ports stay bound
/// until the runtime has closed. To rebind one immediately, await one of these methods or
/// [`Binding::close`](crate::Binding::close).
#[derive(Clone, Debug)]
pub struct Runtime {
    pub(crate) guard: Arc<RuntimeGuard>,
}

impl Runtime {
    /// Creates a runtime on the current Tokio runtime.
    ///
    /// ```no_run
    /// # async fn f() -> weida::Result<()> {
    /// let mut config = weida::RuntimeConfig::default();
    /// config.linger = std::time::Duration::from_secs(10);
    /// let runtime = weida::Runtime::new(config)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`](crate::Error::Runtime) if called outside a Tokio runtime.
    pub fn new(config: RuntimeConfig) -> Result<Self> {
        Ok(Self::with_exec(Exec::current()?, config, None))
    }

    /// Creates a runtime on the Tokio runtime of `handle`.
    pub fn with_handle(handle: Handle, config: RuntimeConfig) -> Self {
        Self::with_exec(Exec::from_handle(handle), config, None)
    }

    /// Creates a runtime with its own Tokio runtime of [`RuntimeConfig::worker_threads`] threads.
    /// The threads stop in the background after the last handle is dropped.
    ///
    /// ```no_run
    /// # fn f() -> weida::Result<()> {
    /// let mut config = weida::RuntimeConfig::default();
    /// config.worker_threads = 2;
    /// let runtime = weida::Runtime::owned(config)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`](crate::Error::Runtime) if the thread count is zero, and
    /// [`Error::Io`](crate::Error::Io) if the threads cannot be started.
    pub fn owned(config: RuntimeConfig) -> Result<Self> {
        let owned = OwnedRuntime::new(config.worker_threads)?;
        Ok(Self::with_exec(owned.exec(), config, Some(owned)))
    }

    fn with_exec(exec: Exec, config: RuntimeConfig, owned: Option<OwnedRuntime>) -> Self {
        Self {
            guard: Arc::new(RuntimeGuard::new(exec, config, owned)),
        }
    }

    /// Returns the number of outgoing transfers that were reset because their deadline passed.
    pub fn expired_transfers(&self) -> u64 {
        self.shared().expired_transfers.load(Ordering::Relaxed)
    }

    /// Returns the number of messages from lost connections that were still waiting for queue
    /// capacity when the runtime shut down.
    ///
    /// Such messages are never dropped earlier: a lost connection counts against
    /// [`max_connections`](RuntimeConfig::max_connections) until they are queued. Messages with
    /// sequence numbers are not counted.
    #[doc(hidden)]
    pub fn given_up_arrivals(&self) -> u64 {
        self.shared().undelivered.load(Ordering::Relaxed)
    }

    /// Returns the number of outbox messages discarded by all endpoints, including dropped ones. An
    /// outbox discards its messages when reconnection is abandoned, or if no peer is connected when
    /// the runtime drains or a dropped endpoint has lingered.
    pub fn abandoned_bodies(&self) -> u64 {
        self.shared().pending_writes.abandoned()
    }

    /// Returns the number of duplicate messages discarded by bounded deduplication. Always 0
    /// without that guarantee.
    pub fn suppressed_duplicates(&self) -> u64 {
        self.shared().suppressed_duplicates.load(Ordering::Relaxed)
    }

    /// Returns the number of datagrams discarded because their flow was unknown or not registered
    /// in time.
    pub fn stray_datagrams(&self) -> u64 {
        let connections = self.guard.connections.all();
        let flows = connections
            .iter()
            .filter_map(|connection| connection.flows());
        self.shared().stray_datagrams.load(Ordering::Relaxed)
            + flows.map(FlowTable::unmatched_datagrams).sum::<u64>()
    }

    /// Returns cumulative transport counters for dialed and accepted connections, including closed
    /// ones. Failed handshakes are not included.
    pub fn transport_totals(&self) -> TransportTotals {
        self.guard.connections.totals()
    }

    /// Returns all open connections, both dialed and accepted.
    pub fn connections(&self) -> Vec<LiveConnection> {
        let mut connections = self.guard.connections.all();
        connections.retain(|connection| connection.is_live());
        let describe = |connection: &ServedConnection| {
            LiveConnection::new(connection, connection.table().filter_count(connection))
        };
        connections.iter().map(describe).collect()
    }

    /// Closes the connections whose peer is no longer trusted with REJECTED, and returns their
    /// number. This covers dialed and accepted connections.
    ///
    /// A peer loses its trust if [`TrustSource::update`](crate::TrustSource::update) removes its
    /// key or CA, or if its CA-signed certificate expires. Results are cached, so this method is
    /// cheap enough to call every second.
    pub fn disconnect_untrusted(&self) -> usize {
        let mut untrusted = self.guard.connections.all();
        untrusted.retain(|connection| !connection.is_closed() && !connection.is_trusted());
        for connection in &untrusted {
            connection.close(weida_core::codes::REJECTED, "the key is no longer trusted");
        }
        untrusted.len()
    }

    /// Creates a listener with no endpoints and no bindings.
    pub fn listener(&self) -> Listener {
        Listener::new(Arc::clone(&self.guard))
    }

    /// Creates a client for raw streams, without a messaging pattern.
    pub fn peer(&self, tls: impl Into<ClientTls>) -> Peer {
        Peer::new(Arc::clone(&self.guard), tls.into())
    }

    /// Opens a connection of its own to the host of `addr`, whose path is ignored.
    ///
    /// # Errors
    ///
    /// Same as [`Peer::connect`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the attempt.
    #[doc(hidden)]
    pub async fn dial(
        &self,
        addr: &EndpointAddr,
        tls: &ClientTls,
        options: &DialOptions,
    ) -> Result<RawConnection> {
        RawConnection::dial(&self.guard, addr, tls, options, None).await
    }

    /// Like [`dial`](Self::dial), but returns the connection that endpoints use for `addr` and
    /// `tls`, and opens it if necessary. The caller can so find out what the peer is before it
    /// chooses an endpoint.
    ///
    /// The connection closes when nothing has used it for [`Limits::idle_timeout`](crate::Limits).
    ///
    /// # Errors
    ///
    /// Same as [`Peer::connect`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the attempt.
    #[doc(hidden)]
    pub async fn dial_shared(
        &self,
        addr: &EndpointAddr,
        tls: &ClientTls,
        handshake: Handshake,
    ) -> Result<RawConnection> {
        RawConnection::dial_shared(&self.guard, addr, tls, handshake).await
    }

    /// Like [`dial`](Self::dial), but sends the QUIC packets over `stream`, whose other end is in
    /// [`Binding::serve_tunnel`](crate::Binding::serve_tunnel).
    ///
    /// A Tokio socket stops working when its Tokio runtime shuts down. To deliver what was sent
    /// through the tunnel, call [`shutdown`](Self::shutdown) before `main` returns.
    ///
    /// # Errors
    ///
    /// Also fails if the stream ends.
    #[doc(hidden)]
    pub async fn dial_tunnel(
        &self,
        addr: &EndpointAddr,
        tls: &ClientTls,
        options: &DialOptions,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
    ) -> Result<RawConnection> {
        RawConnection::dial_tunnel(&self.guard, addr, tls, options, stream).await
    }

    /// Creates a requester that connects with `tls`. A plain [`Trust`](crate::Trust) connects
    /// anonymously.
    pub fn requester(&self, tls: impl Into<ClientTls>) -> Requester {
        Requester::new(Arc::clone(&self.guard), tls.into())
    }

    /// Creates a pusher that connects with `tls`.
    pub fn pusher(&self, tls: impl Into<ClientTls>) -> Pusher {
        Pusher::new(Arc::clone(&self.guard), tls.into())
    }

    /// Creates a subscriber that connects with `tls`.
    ///
    /// It queues up to [`RuntimeConfig::endpoint_queue`] messages. If it stops reading, the
    /// publisher drops its messages without slowing other subscribers.
    pub fn subscriber(&self, tls: impl Into<ClientTls>) -> Subscriber {
        Subscriber::new(Arc::clone(&self.guard), tls.into())
    }

    /// Creates a producer for a message queue that connects with `tls`.
    pub fn queue_producer(&self, tls: impl Into<ClientTls>) -> QueueProducer {
        QueueProducer::new(Arc::clone(&self.guard), tls.into())
    }

    /// Creates a consumer of a message queue that connects with `tls`.
    pub fn queue_consumer(
        &self,
        tls: impl Into<ClientTls>,
        options: ConsumerOptions,
    ) -> QueueConsumer {
        QueueConsumer::new(Arc::clone(&self.guard), tls.into(), options)
    }

    /// Creates a dish that connects to radios with `tls`.
    ///
    /// It queues up to [`RuntimeConfig::endpoint_queue`] segments. If it stops reading, new
    /// segments are dropped without slowing the radio.
    pub fn dish(&self, tls: impl Into<ClientTls>) -> Dish {
        Dish::new(Arc::clone(&self.guard), tls.into())
    }

    /// Creates the dialing end of a pair, which connects with `tls`. See [`Listener::pair`] for the
    /// bound end.
    pub fn pair(&self, tls: impl Into<ClientTls>) -> Paired {
        Paired::dialing(Arc::clone(&self.guard), tls.into())
    }

    /// Creates a surveyor that connects with `tls`. Unlike a requester, it sends each request to
    /// all its peers.
    pub fn surveyor(&self, tls: impl Into<ClientTls>) -> Surveyor {
        Surveyor::new(Arc::clone(&self.guard), tls.into())
    }

    /// Waits for the replies to accepted requests and delivers what was sent, for up to
    /// [`RuntimeConfig::linger`] in total. Then closes like [`Runtime::close_now`]. Requests and
    /// messages that are left are logged; see [Ending](#ending).
    ///
    /// Within that time, it also waits for the replies and confirmations that other tasks await.
    ///
    /// A request that no [`Replier`](crate::Replier) has accepted yet fails with
    /// [`Error::Rejected`](crate::Error::Rejected), so its sender can safely retry it.
    ///
    /// Unlike [`Runtime::drain`], this also waits for a peer that is not connected yet.
    ///
    /// ```no_run
    /// # async fn f(runtime: weida::Runtime, pusher: weida::Pusher) -> weida::Result<()> {
    /// pusher.send(b"last reading").await?;
    /// runtime.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Same as [`Runtime::close_now`]. Messages in flight may then be lost.
    pub async fn shutdown(self) {
        drain::shutdown(&self.guard).await;
    }

    /// Closes all connections with SHUTDOWN and waits up to [`RuntimeConfig::shutdown_timeout`] for
    /// the sockets to become idle.
    ///
    /// Data in flight may be lost; see [`Runtime::shutdown`] for a graceful alternative. When this
    /// returns, all ports are released even if other handles exist.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops this handle. Anything still open is closed when the last handle
    /// is dropped.
    pub async fn close_now(self) {
        let limit = self.shared().config.shutdown_timeout;
        drain::close(&self.guard, limit).await;
    }

    /// Shuts down within `deadline`, and returns what was delivered.
    ///
    /// Finishes the accepted requests like [`Runtime::shutdown`], stops accepting new work, and
    /// waits for finished transfers to be acknowledged. Then closes like [`Runtime::close_now`]
    /// within the remaining time, but allows at least 100 ms for sending close packets.
    ///
    /// The result counts transport receipts, not application acknowledgements. Unfinished transfers
    /// are not included. Outbox messages are written if their peer is connected, and count as
    /// outstanding otherwise.
    ///
    /// ```no_run
    /// # async fn f(runtime: weida::Runtime) -> weida::Result<()> {
    /// let drained = runtime.drain(std::time::Duration::from_secs(5)).await;
    /// if drained.outstanding > 0 {
    ///     eprintln!("{} messages may be lost", drained.outstanding);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Same as [`Runtime::close_now`]. After cancellation, the runtime still accepts no new requests,
    /// and the counts are lost.
    pub async fn drain(self, deadline: Duration) -> Drained {
        drain::drain(&self.guard, deadline).await
    }

    /// Returns the configuration of this runtime.
    pub fn config(&self) -> &RuntimeConfig {
        &self.shared().config
    }

    /// Returns the executor on which this runtime runs its background work.
    pub fn exec(&self) -> &Exec {
        &self.shared().exec
    }

    fn shared(&self) -> &Arc<RuntimeShared> {
        &self.guard.shared
    }
}

#[cfg(test)]
mod tests;
