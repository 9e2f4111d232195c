//! The QUIC binding of a listener: accepts connections and enforces connection limits.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn::{Connecting, ConnectionError, Endpoint, Incoming};
use tokio_util::sync::CancellationToken;
use weida_core::{Fingerprint, PeerIdentity, Result, codes};

use super::limiter::{ConnectionLimiter, ConnectionPermit, HandshakePermit};
use crate::connection::{Connection, ConnectionId, PeerAuth, PendingHello, WeakConnection, hello};
use crate::dispatch::{ConnectionRegistry, EndpointTable};
use crate::drain::HANDSHAKE_GRACE;
use crate::guard::RuntimeGuard;
use crate::link::{Link, varint};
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
    /// Starts serving `table` on `socket`, which may be inherited from another process.
    pub(super) fn serve(
        runtime: &Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        socket: NetworkSocket,
        tls: &ServerTls,
        origin: SocketOrigin,
    ) -> Result<Self> {
        let shared = &runtime.shared;
        shared.check_open()?;
        let mut config = quinn::ServerConfig::with_crypto(tls::server_crypto(tls)?);
        config.transport_config(quic_config::server(&shared.config.limits));
        let local_addr = socket.local_addr()?;
        let reset = tls.identity.loaded_identity()?.reset_key(local_addr);
        let suppress_resets = reset.suppression();
        let taken_over = CancellationToken::new();
        if origin == SocketOrigin::Inherited {
            suppress_resets.set(true);
            let (suppress_resets, exec) = (Arc::clone(&suppress_resets), shared.exec.clone());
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
            requires_client_auth: tls.client_trust.is_some(),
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

pub(crate) struct BindingInner {
    endpoint: Endpoint,
    socket: NetworkSocket,
    local_addr: SocketAddr,
    /// Cancelled when the predecessor's close packets have been sent.
    taken_over: CancellationToken,
    stop: CancellationToken,
    limiter: Arc<ConnectionLimiter>,
    /// Whether clients must present a certificate.
    requires_client_auth: bool,
    stats: Mutex<BindingStats>,
    shared: Arc<RuntimeShared>,
    connections: Arc<ConnectionRegistry>,
    table: Arc<EndpointTable>,
    /// Open connections, bounded by `max_connections`.
    live: Mutex<HashMap<ConnectionId, WeakConnection>>,
}

impl BindingInner {
    pub(super) fn connections(&self) -> Vec<Connection> {
        self.live
            .lock()
            .values()
            .filter_map(WeakConnection::upgrade)
            .collect()
    }

    pub(super) fn socket(&self) -> &NetworkSocket {
        &self.socket
    }

    /// Stops accepting new connections. Existing ones stay open.
    pub(super) fn stop_accepting(&self) {
        self.stop.cancel();
    }

    /// Closes all connections, including those still in the handshake.
    pub(super) fn close_with(&self, code: quinn::VarInt, reason: &[u8]) {
        self.endpoint.close(code, reason);
    }

    /// Records that the predecessor's close packets were sent, so that stateless resets resume
    /// shortly.
    pub(super) fn mark_taken_over(&self) {
        self.taken_over.cancel();
    }
}

impl BindingControl for BindingInner {
    fn close_now(&self) {
        self.stop.cancel();
        self.endpoint
            .close(varint(codes::SHUTDOWN), b"binding closed");
    }

    fn handshakes_done(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.limiter.handshakes_done())
    }

    fn wait_idle(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.endpoint.wait_idle())
    }

    fn release_address(&self) {
        self.socket.close();
    }
}

/// Accepts connections until the binding stops.
async fn accept(binding: Arc<BindingInner>) {
    let mut connections = binding.shared.exec.scope();
    loop {
        let incoming = tokio::select! {
            biased;
            () = binding.stop.cancelled() => break,
            incoming = binding.endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else {
            break;
        };
        if let Some((admitted, permit, handshake_permit)) = binding.admit(incoming) {
            connections.spawn(serve(
                Arc::clone(&binding),
                admitted,
                permit,
                handshake_permit,
            ));
        }
    }
    // The endpoint has closed all connections. Give their tasks time to finish.
    connections
        .wait_within(binding.shared.config.shutdown_timeout)
        .await;
}

impl BindingInner {
    /// Admits, refuses or retries a connection attempt before any state is allocated for it.
    fn admit(&self, incoming: Incoming) -> Option<(Incoming, ConnectionPermit, HandshakePermit)> {
        let config = &self.shared.config;
        if self.shared.is_draining() {
            incoming.refuse();
            return None;
        }
        if !incoming.remote_address_validated()
            && self.limiter.handshakes() >= config.retry_above_handshakes
        {
            // `retry` fails only for validated addresses, which were excluded above.
            drop(incoming.retry());
            return None;
        }
        let permit = self.limiter.admit_connection(config.max_connections);
        let admitted = permit.and_then(|permit| {
            let now = self.shared.exec.now();
            let handshake_permit = self.limiter.admit_handshake(config.max_handshakes, now)?;
            Some((permit, handshake_permit))
        });
        let Some((permit, handshake_permit)) = admitted else {
            tracing::debug!(
                binding = %self.local_addr,
                "connection refused: connection or handshake limit reached"
            );
            self.stats.lock().refused_at_limit += 1;
            incoming.refuse();
            return None;
        };
        Some((incoming, permit, handshake_permit))
    }
}

impl BindingInner {
    /// Completes a handshake.
    ///
    /// Without client authentication, HELLO is sent as 0.5-RTT data, which saves the client a round
    /// trip. With client authentication, HELLO signals that the client's key was accepted, so it
    /// must wait for the handshake.
    async fn handshake(
        &self,
        connecting: Connecting,
    ) -> Result<(quinn::Connection, Option<PendingHello>), ConnectionError> {
        if self.requires_client_auth {
            return Ok((connecting.await?, None));
        }
        // `into_0rtt` always succeeds on the server side.
        let (quic, complete) = match connecting.into_0rtt() {
            Ok(early) => early,
            Err(connecting) => return Ok((connecting.await?, None)),
        };
        let pending_hello = hello::start_early(&self.shared.config, &Link::Quic(quic.clone()));
        // The result indicates whether 0-RTT data was accepted, and we never use any.
        let _: bool = complete.await;
        match quic.close_reason() {
            // The peer may have connected, sent data and closed before this task ran, and that data
            // must still be delivered. Keying material is available only if the handshake
            // completed.
            Some(error) if quic.export_keying_material(&mut [0], b"", b"").is_err() => Err(error),
            Some(_) | None => Ok((quic, pending_hello)),
        }
    }
}

/// Runs one incoming connection from the handshake until its messages are delivered.
async fn serve(
    binding: Arc<BindingInner>,
    incoming: Incoming,
    permit: ConnectionPermit,
    handshake_permit: HandshakePermit,
) {
    let start = binding.shared.exec.now();
    let result = match incoming.accept() {
        Ok(connecting) => {
            // quinn's idle timer restarts with every packet, so a client could otherwise hold a
            // handshake permit forever.
            let limit = binding.shared.config.limits.hello_timeout();
            let result = binding.handshake(connecting);
            let result = binding.shared.exec.timeout(limit, result);
            tokio::select! {
                biased;
                result = result => result.unwrap_or(Err(ConnectionError::TimedOut)),
                () = handshake_permit.evicted() => Err(ConnectionError::TimedOut),
            }
        }
        Err(error) => Err(error),
    };
    drop(handshake_permit);
    let (quic, hello) = match result {
        Ok(result) => result,
        Err(error) => {
            binding.stats.lock().handshakes_failed += 1;
            tracing::debug!(binding = %binding.local_addr, %error, "handshake failed");
            return;
        }
    };
    let (peer, chain) = tls::authenticated_peer(&quic);
    let shared = &binding.shared;
    // The per-peer limit does not apply to anonymous clients.
    let peer_permit = match peer.as_ref().and_then(PeerIdentity::key) {
        None => None,
        Some(key) => {
            let max = shared.config.max_connections_per_peer;
            let Some(acquired) = binding.limiter.admit_peer(key, max) else {
                binding.stats.lock().refused_at_limit += 1;
                let reason = format!("more than {max} connections from one peer");
                quic.close(varint(codes::LIMIT_EXCEEDED), reason.as_bytes());
                return;
            };
            Some(acquired)
        }
    };
    let table = Arc::clone(&binding.table);
    let (link, auth) = (Link::Quic(quic), PeerAuth { peer, chain });
    let connection = binding.connections.start(link, auth, table, hello);
    binding
        .live
        .lock()
        .insert(connection.id(), connection.downgrade());
    binding.stats.lock().accepted += 1;
    if connection.ready().await.is_ok() {
        let elapsed = shared.exec.now() - start;
        binding.stats.lock().record_handshake(elapsed);
    }
    let cause = connection.closed().await;
    binding.stats.lock().record_close(&cause);
    binding.live.lock().remove(&connection.id());
    // Keep the permits until the connection's messages have been queued.
    connection.wait_until_delivered().await;
    drop((permit, peer_permit));
}
