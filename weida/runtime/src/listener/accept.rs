//! Accepts the QUIC connections of a binding, and enforces its connection limits.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connecting, ConnectionError, Incoming};
use weida_core::{PeerIdentity, codes};

use super::binding_inner::BindingInner;
use super::flow_control;
use super::limiter::{ConnectionPermit, HandshakePermit, Source};
use crate::access::{AcceptedConnection, LISTENER_FULL};
use crate::connection::{Connection, PeerAuth, PendingHello, hello};
use crate::dispatch::ServedConnection;
use crate::link::{Link, varint};
use crate::tls::{self, TrustCheck};

/// A binding with an access policy slows new connections down when quinn keeps this many closed ones
/// for each of `max_handshakes`. quinn keeps them for three probe timeouts (RFC 9000 §10.2).
const CLOSING_PER_HANDSHAKE: usize = 2;

/// Accepts connections until the binding stops.
pub(super) async fn accept(binding: Arc<BindingInner>) {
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
        let max_closing = config.max_handshakes.saturating_mul(CLOSING_PER_HANDSHAKE);
        let is_churning = self.access.is_some() && self.closing() >= max_closing;
        if !incoming.remote_address_validated()
            && (is_churning || self.limiter.handshakes() >= config.retry_above_handshakes)
        {
            // `retry` fails only for validated addresses, which were excluded above.
            drop(incoming.retry());
            return None;
        }
        let max_connections = match &self.access {
            None => config.max_connections,
            Some(access) if access.is_full() => 0,
            // Handshakes and restricted connections do not use the slots of permitted ones.
            Some(_) => config
                .max_connections
                .saturating_mul(2)
                .saturating_add(config.max_handshakes),
        };
        let source = Source::of(incoming.remote_address().ip());
        let now = self.shared.exec.now();
        let permit = self.limiter.admit_connection(max_connections);
        let admitted = permit.and_then(|permit| {
            if is_churning && !self.limiter.admit_slowly(source, now) {
                return None;
            }
            let handshake_permit =
                self.limiter
                    .admit_handshake(config.max_handshakes, source, now)?;
            Some((permit, handshake_permit))
        });
        let Some((permit, handshake_permit)) = admitted else {
            tracing::debug!(
                binding = %self.local_addr,
                "connection refused: connection or handshake limit reached"
            );
            self.count_refusal(LISTENER_FULL);
            incoming.refuse();
            return None;
        };
        Some((incoming, permit, handshake_permit))
    }

    fn count_refusal(&self, limit: &'static str) {
        self.stats.lock().refused_at_limit += 1;
        if let Some(access) = &self.access {
            access.policy.on_limit(limit);
        }
    }

    /// Returns the number of closed connections that quinn still keeps.
    fn closing(&self) -> usize {
        self.endpoint
            .open_connections()
            .saturating_sub(self.limiter.connections())
    }

    /// Completes a handshake.
    ///
    /// Without client authentication, HELLO is sent as 0.5-RTT data, which saves the client a round
    /// trip. With client authentication, HELLO signals that the client's key was accepted, so it
    /// must wait for the handshake.
    async fn handshake(
        &self,
        mut connecting: Connecting,
    ) -> Result<(quinn::Connection, Option<PendingHello>), ConnectionError> {
        if self.client_verifier.is_some() {
            return Ok((connecting.await?, None));
        }
        // A ClientHello with a post-quantum key share spans two packets, and no stream can be
        // opened until both have arrived.
        connecting.handshake_data().await?;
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
    // With an access policy, a peer that stays silent can be evicted until its HELLO arrives.
    let handshake_permit = binding.access.is_some().then_some(handshake_permit);
    let (quic, hello) = match result {
        Ok(result) => result,
        Err(error) => {
            let mut stats = binding.stats.lock();
            stats.handshakes_failed += 1;
            if is_abandoned(&error) {
                stats.handshakes_abandoned += 1;
            } else if tls::is_distrusted(&error) {
                stats.handshakes_distrusted += 1;
            }
            drop(stats);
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
                binding.count_refusal("one key has too many connections");
                let reason = format!("more than {max} connections from one peer");
                quic.close(varint(codes::LIMIT_EXCEEDED), reason.as_bytes());
                return;
            };
            Some(acquired)
        }
    };
    let (access, supervisor) = Option::unzip(binding.access.as_ref().map(|access| {
        let accepted = AcceptedConnection::new(quic.clone(), peer, Arc::clone(access));
        (accepted.clone(), access.policy.accept(accepted))
    }));
    if let Some(access) = access.as_ref().filter(|access| access.is_closed_locally()) {
        return access.end();
    }
    let trust = binding
        .client_verifier
        .as_ref()
        .and_then(TrustCheck::for_client);
    let auth = PeerAuth {
        peer,
        chain,
        trust,
        access,
    };
    let connection = Connection::new(shared, Link::Quic(quic), auth);
    let connection = ServedConnection::new(connection, Arc::clone(&binding.table));
    let id = connection.id();
    // List the connection first, because the receiver of its first message may disconnect it.
    binding.live.lock().insert(id, connection.downgrade());
    binding.connections.serve(&connection, hello);
    if let (Some(access), Some(registry)) = (connection.access(), binding.table.registry()) {
        let counted = Arc::downgrade(registry);
        let listed = Arc::downgrade(registry);
        access.read_subscriptions_with(
            Box::new(move || counted.upgrade().map_or(0, |all| all.filters_of(id))),
            Box::new(move || listed.upgrade().map_or_else(Vec::new, |all| all.list(id))),
        );
    }
    binding.stats.lock().accepted += 1;
    let lifetime = async {
        tokio::select! {
            biased;
            ready = connection.ready() => if ready.is_ok() {
                let elapsed = shared.exec.now() - start;
                binding.stats.lock().record_handshake(elapsed);
            },
            () = evicted(handshake_permit.as_ref()) => {
                connection.close(codes::LIMIT_EXCEEDED, "too many connections without HELLO");
            }
        }
        drop(handshake_permit);
        if shared.config.capability_idle_timeout.is_some() && !connection.shares_capability() {
            close_when_idle(&connection).await;
        }
        connection.closed().await
    };
    let supervise = async {
        if let Some(supervisor) = supervisor {
            supervisor.await;
        }
        pending().await
    };
    let adjust_credit = async {
        if let Some(access) = connection.access() {
            flow_control::run(&connection, access).await;
        }
        pending().await
    };
    let cause = tokio::select! {
        biased;
        cause = lifetime => cause,
        cause = adjust_credit => cause,
        cause = supervise => cause,
    };
    binding.stats.lock().record_close(&cause);
    binding.live.lock().remove(&id);
    // Keep the permits until the connection's messages have been queued.
    connection.wait_until_delivered().await;
    if let Some(access) = connection.access() {
        access.end();
    }
    drop((permit, peer_permit));
}

/// Returns whether a handshake has ended without either side objecting to the other.
fn is_abandoned(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::TimedOut | ConnectionError::ApplicationClosed(_) => true,
        // An application's close has this code during the handshake (RFC 9000 §10.2.3).
        ConnectionError::ConnectionClosed(close) => {
            close.error_code == quinn::TransportErrorCode::APPLICATION_ERROR
        }
        _ => false,
    }
}

/// Waits until the handshake is evicted, which is never without a permit.
async fn evicted(permit: Option<&HandshakePermit>) {
    match permit {
        Some(permit) => permit.evicted().await,
        None => pending().await,
    }
}

/// Closes a connection that has negotiated a longer idle timeout than it may use.
async fn close_when_idle(connection: &Connection) {
    // A client with the usual timeout is left to QUIC's own timer.
    let period = connection.limits().idle_timeout + Duration::from_secs(1);
    loop {
        let before = connection.link().bytes_received();
        if connection
            .exec()
            .timeout(period, connection.closed())
            .await
            .is_some()
        {
            return;
        }
        if connection.link().bytes_received() == before {
            return connection.close_timed_out("idle timeout");
        }
    }
}
