//! The blocking runtime, listener, binding and event stream.

use std::future::Future;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use weida_core::{Fingerprint, Result};

use super::wait::{BlockingExecutor, ensure_blocking_allowed, park_until};
use super::{
    Publisher, Puller, Pusher, QueueConsumer, QueueProducer, Replier, Requester, Subscriber,
};
use crate::tls::{ClientTls, ServerTls};
use crate::{
    BindingStats, ConsumerOptions, Drained, LocalBinding, PeerEvent, RuntimeConfig, UnixBinding,
};

/// A blocking [`weida::Runtime`](crate::Runtime).
///
/// Clones share the same runtime. An owned tokio runtime stops when the last clone, endpoint and
/// transfer have been dropped.
#[derive(Clone, Debug)]
pub struct Runtime {
    wait: BlockingExecutor,
}

impl Runtime {
    /// Creates a runtime that owns its tokio runtime and worker threads.
    ///
    /// # Errors
    ///
    /// See [`weida::Runtime::owned`](crate::Runtime::owned). Returns
    /// [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn new(config: RuntimeConfig) -> Result<Self> {
        ensure_blocking_allowed()?;
        crate::Runtime::owned(config).map(Self::from)
    }

    /// Sets the timeout for handles created from now on. Existing handles are not affected.
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            wait: self.wait.with_limit(limit),
        }
    }

    /// Returns the underlying asynchronous runtime.
    pub fn as_async(&self) -> &crate::Runtime {
        self.wait.runtime()
    }

    /// Runs `future` to completion, subject to this runtime's timeout. Use it for operations that
    /// have no blocking wrapper.
    ///
    /// # Errors
    ///
    /// On timeout, drops the future and returns [`Error::Io`](crate::Error::Io) of kind `TimedOut`.
    /// Returns [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn block_on<F: Future>(&self, future: F) -> Result<F::Output> {
        self.wait.block_on(future)
    }

    /// Creates a listener with no endpoints or bindings.
    pub fn listener(&self) -> Listener {
        Listener {
            inner: self.as_async().listener(),
            wait: self.wait.clone(),
        }
    }

    /// Creates a requester that connects with `tls`.
    pub fn requester(&self, tls: impl Into<ClientTls>) -> Requester {
        Requester::new(self.as_async().requester(tls), &self.wait)
    }

    /// Creates a pusher that connects with `tls`.
    pub fn pusher(&self, tls: impl Into<ClientTls>) -> Pusher {
        Pusher::new(self.as_async().pusher(tls), &self.wait)
    }

    /// Creates a subscriber that connects with `tls`.
    pub fn subscriber(&self, tls: impl Into<ClientTls>) -> Subscriber {
        Subscriber::new(self.as_async().subscriber(tls), &self.wait)
    }

    /// Creates a producer for a queue that connects with `tls`.
    pub fn queue_producer(&self, tls: impl Into<ClientTls>) -> QueueProducer {
        QueueProducer::new(self.as_async().queue_producer(tls), &self.wait)
    }

    /// Creates a consumer of a queue that connects with `tls`.
    pub fn queue_consumer(
        &self,
        tls: impl Into<ClientTls>,
        options: ConsumerOptions,
    ) -> QueueConsumer {
        QueueConsumer {
            inner: self.as_async().queue_consumer(tls, options),
            wait: self.wait.clone(),
        }
    }

    /// Delivers what was sent, for a bounded time, and closes all connections; see
    /// [`weida::Runtime::shutdown`](crate::Runtime::shutdown).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn shutdown(self) -> Result<()> {
        let runtime = self.wait.into_runtime();
        let limit = shutdown_limit(&runtime, runtime.config().linger);
        let mut closing = Box::pin(runtime.shutdown());
        park_until(limit, |cx| closing.as_mut().poll(cx))
    }

    /// Closes all connections at once; see
    /// [`weida::Runtime::close_now`](crate::Runtime::close_now).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn close_now(self) -> Result<()> {
        let runtime = self.wait.into_runtime();
        let limit = shutdown_limit(&runtime, Duration::ZERO);
        let mut closing = Box::pin(runtime.close_now());
        park_until(limit, |cx| closing.as_mut().poll(cx))
    }

    /// Waits up to `deadline` for finished transfers to reach the peers' transports, then shuts
    /// down. This does not confirm that they were processed; see
    /// [`weida::Runtime::drain`](crate::Runtime::drain).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn drain(self, deadline: Duration) -> Result<Drained> {
        let runtime = self.wait.into_runtime();
        let limit = shutdown_limit(&runtime, deadline);
        let mut draining = Box::pin(runtime.drain(deadline));
        park_until(limit, |cx| draining.as_mut().poll(cx))
    }
}

/// Returns the timeout for a shutdown: its own bound plus a margin. It expires only if the tokio
/// runtime has stopped.
fn shutdown_limit(runtime: &crate::Runtime, deadline: Duration) -> Duration {
    let close = runtime.config().shutdown_timeout;
    deadline
        .saturating_add(close)
        .saturating_add(Duration::from_secs(5))
}

impl From<crate::Runtime> for Runtime {
    /// Wraps an existing runtime. Its tokio runtime must be driven by threads other than those that
    /// block.
    fn from(runtime: crate::Runtime) -> Self {
        Self {
            wait: BlockingExecutor::new(runtime),
        }
    }
}

// === impl Listener ===

/// A blocking [`weida::Listener`](crate::Listener).
#[derive(Clone, Debug)]
pub struct Listener {
    inner: crate::Listener,
    wait: BlockingExecutor,
}

impl Listener {
    /// Accepts QUIC connections on `addr`. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// See [`weida::Listener::bind_quic`](crate::Listener::bind_quic). Returns
    /// [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn bind_quic(&self, addr: SocketAddr, tls: impl Into<ServerTls>) -> Result<Binding> {
        let bound = self.wait.run(self.inner.bind_quic(addr, tls))?;
        Ok(self.binding(bound))
    }

    /// Accepts QUIC connections on an already bound UDP socket.
    ///
    /// # Errors
    ///
    /// See [`Listener::bind_quic`].
    pub fn bind_quic_socket(
        &self,
        socket: UdpSocket,
        tls: impl Into<ServerTls>,
    ) -> Result<Binding> {
        let bound = self.wait.run(self.inner.bind_quic_socket(socket, tls))?;
        Ok(self.binding(bound))
    }

    /// Accepts connections at the in-process address `weida+inproc://BUS`. Does not block.
    ///
    /// # Errors
    ///
    /// See [`weida::Listener::bind_inproc`](crate::Listener::bind_inproc).
    pub fn bind_inproc(&self, bus: &str) -> Result<LocalBinding> {
        self.inner.bind_inproc(bus)
    }

    /// Accepts connections on a Unix socket. Does not block.
    ///
    /// # Errors
    ///
    /// See [`weida::Listener::bind_unix`](crate::Listener::bind_unix).
    pub fn bind_unix(&self, path: impl AsRef<Path>) -> Result<UnixBinding> {
        self.inner.bind_unix(path)
    }

    /// Registers a replier at `path`.
    ///
    /// # Errors
    ///
    /// See [`weida::Listener::replier`](crate::Listener::replier).
    pub fn replier(&self, path: &str) -> Result<Replier> {
        Ok(Replier::new(self.inner.replier(path)?, &self.wait))
    }

    /// Registers a puller at `path`.
    ///
    /// # Errors
    ///
    /// See [`weida::Listener::replier`](crate::Listener::replier).
    pub fn puller(&self, path: &str) -> Result<Puller> {
        Ok(Puller::new(self.inner.puller(path)?, &self.wait))
    }

    /// Registers a publisher at `path`.
    ///
    /// # Errors
    ///
    /// See [`weida::Listener::replier`](crate::Listener::replier).
    pub fn publisher(&self, path: &str) -> Result<Publisher> {
        Ok(Publisher::new(self.inner.publisher(path)?, &self.wait))
    }

    fn binding(&self, inner: crate::Binding) -> Binding {
        Binding {
            inner,
            wait: self.wait.clone(),
        }
    }
}

// === impl Binding ===

/// A blocking [`weida::Binding`](crate::Binding).
#[derive(Debug)]
pub struct Binding {
    inner: crate::Binding,
    wait: BlockingExecutor,
}

impl Binding {
    /// Returns the bound address, including a port chosen by the system.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    /// Stops accepting, closes this binding's connections and frees the port.
    ///
    /// # Errors
    ///
    /// [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn close(&self) -> Result<()> {
        let limit = shutdown_limit(self.wait.runtime(), Duration::ZERO);
        self.wait
            .clone()
            .with_limit(limit)
            .block_on(self.inner.close())
    }

    /// Returns the number of open connections.
    pub fn connection_count(&self) -> usize {
        self.inner.connection_count()
    }

    /// Returns this binding's connection and handshake statistics.
    pub fn stats(&self) -> BindingStats {
        self.inner.stats()
    }

    /// Closes all connections of `peer` and returns their number.
    pub fn disconnect(&self, peer: Fingerprint) -> usize {
        self.inner.disconnect(peer)
    }
}

// === impl PeerEvents ===

/// A blocking stream of an endpoint's connection events.
#[derive(Debug)]
pub struct PeerEvents {
    inner: crate::PeerEvents,
    wait: BlockingExecutor,
}

impl PeerEvents {
    pub(super) fn new(inner: crate::PeerEvents, wait: &BlockingExecutor) -> Self {
        Self {
            inner,
            wait: wait.clone(),
        }
    }

    /// Sets the timeout of [`recv`](Self::recv).
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            inner: self.inner,
            wait: self.wait.with_limit(limit),
        }
    }

    /// Receives the next event, or `None` once the endpoint has been dropped. A timeout loses no
    /// event.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`](crate::Error::Io) of kind `TimedOut` on timeout, and
    /// [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn recv(&mut self) -> Result<Option<PeerEvent>> {
        self.wait.block_on(self.inner.recv())
    }
}
