//! The QUIC binding of a listener: its socket and its open connections.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Endpoint;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use weida_core::{Error, Fingerprint, PeerIdentity, Result, codes};

use super::Listener;
use super::accept::accept;
use super::binding_inner::BindingInner;
use crate::access::BindingAccess;
use crate::drain::HANDSHAKE_GRACE;
use crate::guard::RuntimeGuard;
use crate::network::NetworkSocket;
use crate::quic_config;
use crate::shared::{BindingControl, RuntimeShared};
use crate::tls::{self, ServerTls};
use crate::totals::BindingStats;

/// A QUIC socket on which a [`Listener`](crate::Listener) accepts connections.
///
/// The binding serves until [`Binding::close`] is called or its runtime shuts down. Dropping this
/// handle does not close it.
pub struct Binding {
    inner: Arc<BindingInner>,
    runtime: Arc<RuntimeGuard>,
}

impl Binding {
    /// Starts serving `listener` on `socket`, which may be inherited from another process.
    pub(super) fn serve(
        listener: &Listener,
        socket: NetworkSocket,
        tls: &ServerTls,
        origin: SocketOrigin,
    ) -> Result<Self> {
        let Listener {
            runtime,
            table,
            policy,
        } = listener;
        let shared = &runtime.shared;
        shared.check_open()?;
        let crypto = tls::server_crypto(tls)?;
        let mut limits = shared.config.limits.clone();
        // The peer's capabilities are unknown during the handshake. `serve` times out the others.
        limits.idle_timeout = shared
            .config
            .capability_idle_timeout
            .unwrap_or(limits.idle_timeout);
        let mut config = quinn::ServerConfig::with_crypto(crypto.config);
        config
            .max_incoming(MAX_ATTEMPTS)
            .incoming_buffer_size(ATTEMPT_BUFFER_BYTES)
            .incoming_buffer_size_total(ATTEMPT_BUFFER_BYTES_TOTAL)
            .transport_config(match policy {
                Some(_) => quic_config::restricted_server(&limits),
                None => quic_config::server(&limits),
            });
        let access = policy.clone().map(|policy| BindingAccess {
            policy,
            limits: shared.config.limits.clone(),
            max_permitted: shared.config.max_connections,
            permitted: AtomicUsize::new(0),
            is_tunnel: matches!(socket, NetworkSocket::Tunnel(_)),
        });
        let local_addr = socket.local_addr()?;
        let reset = tls.identity.loaded_identity()?.reset_key(local_addr);
        let suppress_resets = reset.suppression();
        let taken_over = CancellationToken::new();
        if origin == SocketOrigin::Inherited {
            suppress_resets.set(true);
            let suppress_resets = Arc::clone(&suppress_resets);
            let exec = shared.exec.clone();
            let takeover = taken_over.clone();
            shared.tasks.spawn(async move {
                if exec
                    .timeout(RESET_SUPPRESSION, takeover.cancelled())
                    .await
                    .is_some()
                {
                    exec.sleep(RESET_SUPPRESSION_AFTER_TAKEOVER).await;
                }
                suppress_resets.set(false);
            });
        }
        let endpoint = Endpoint::new_with_abstract_socket(
            socket.endpoint_config(Some(reset)),
            Some(config),
            socket.quinn(),
            shared.exec.quinn(),
        )?;
        let inner = Arc::new(BindingInner {
            endpoint,
            socket,
            local_addr,
            taken_over,
            stop: shared.stop.child_token(),
            limiter: Arc::default(),
            client_verifier: crypto.verifier,
            access: access.map(Arc::new),
            stats: Mutex::default(),
            shared: Arc::clone(shared),
            connections: Arc::clone(&runtime.connections),
            table: Arc::clone(table),
            live: Mutex::default(),
        });
        let weak: Weak<BindingInner> = Arc::downgrade(&inner);
        shared.track_binding(weak);
        shared.tasks.spawn(accept(Arc::clone(&inner)));
        Ok(Self {
            inner,
            runtime: Arc::clone(runtime),
        })
    }

    /// Returns the bound address, including the port that the system picked.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr
    }

    /// Stops accepting, closes this binding's connections with SHUTDOWN, and waits up to
    /// [`RuntimeConfig::shutdown_timeout`](crate::RuntimeConfig::shutdown_timeout) for the socket
    /// to become idle.
    ///
    /// When this returns, the port is released even if other handles exist.
    ///
    /// # Cancel safety
    ///
    /// Accepting stops at the first poll. If the future is dropped early, the next call or the
    /// runtime's shutdown closes the connections and releases the port.
    pub async fn close(&self) {
        let shared = &self.runtime.shared;
        let limit = shared.config.shutdown_timeout;
        self.inner.stop_accepting();
        let handshakes = self.inner.handshakes_done();
        shared
            .exec
            .timeout(HANDSHAKE_GRACE.min(limit), handshakes)
            .await;
        self.inner.close_now();
        shared.exec.timeout(limit, self.inner.wait_idle()).await;
        self.inner.release_address();
    }

    /// Serves the QUIC packets that the peer at `remote` sends on `stream`, until the stream or the
    /// binding ends. The caller limits the number of streams, and their time without a connection.
    ///
    /// # Errors
    ///
    /// - [`Error::Unsupported`] unless the binding is from
    ///   [`Listener::bind_tunnels`](crate::Listener::bind_tunnels).
    /// - [`Error::Io`] if the stream ends, or `remote` already has a tunnel.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the stream. Its connection then times out.
    #[doc(hidden)]
    pub async fn serve_tunnel(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        remote: SocketAddr,
    ) -> Result<()> {
        let NetworkSocket::Tunnel(socket) = &self.inner.socket else {
            return Err(Error::Unsupported);
        };
        Ok(socket.open(remote)?.run(stream).await?)
    }

    pub(super) fn inner(&self) -> &Arc<BindingInner> {
        &self.inner
    }

    pub(super) fn shared(&self) -> &Arc<RuntimeShared> {
        &self.runtime.shared
    }

    /// Returns the number of open connections on this binding.
    pub fn connection_count(&self) -> usize {
        let connections = self.inner.connections();
        connections
            .iter()
            .filter(|connection| connection.is_live())
            .count()
    }

    /// Returns cumulative connection counters and handshake durations.
    pub fn stats(&self) -> BindingStats {
        self.inner.stats.lock().clone()
    }

    /// Closes all connections of `peer` on this binding with REJECTED and returns their number.
    ///
    /// This is not a ban: the peer may reconnect according to its own policy. Anonymous clients
    /// cannot be disconnected this way.
    pub fn disconnect(&self, peer: Fingerprint) -> usize {
        let mut closed = 0;
        for connection in self.inner.connections() {
            let key = connection.peer().as_ref().and_then(PeerIdentity::key);
            // Include connections that have not completed HELLO yet.
            if key == Some(peer) && !connection.is_closed() {
                connection.close(codes::REJECTED, "disconnected by the application");
                closed += 1;
            }
        }
        closed
    }
}

impl fmt::Debug for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Binding")
            .field("local_addr", &self.inner.local_addr)
            .finish_non_exhaustive()
    }
}

/// Origin of a binding's socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketOrigin {
    /// This process bound the socket.
    Bound,
    /// The socket was inherited, possibly from a predecessor that still has clients.
    Inherited,
}

/// Maximum time for which a binding on an inherited socket suppresses stateless resets while
/// waiting for `take_over`. This is shorter than typical idle timeouts, so clients of a crashed
/// predecessor still get a reset.
const RESET_SUPPRESSION: Duration = Duration::from_secs(5);

/// Time for which resets stay suppressed after `take_over`. A client that receives its close packet
/// and a reset together would report the reset and delay its reconnect.
const RESET_SUPPRESSION_AFTER_TAKEOVER: Duration = Duration::from_secs(1);

/// Maximum number of connection attempts that wait for the accept task.
const MAX_ATTEMPTS: usize = 2048;
/// Maximum size of the packets that quinn buffers for one such attempt, and for all of them.
const ATTEMPT_BUFFER_BYTES: u64 = 32 << 10;
const ATTEMPT_BUFFER_BYTES_TOTAL: u64 = 4 << 20;
