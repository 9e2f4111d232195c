//! The state that a QUIC binding shares with its accept task and its connections.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn::Endpoint;
use tokio_util::sync::CancellationToken;
use weida_core::codes;

use super::limiter::ConnectionLimiter;
use crate::access::BindingAccess;
use crate::connection::{Connection, ConnectionId, WeakConnection};
use crate::dispatch::{ConnectionRegistry, EndpointTable};
use crate::link::varint;
use crate::network::NetworkSocket;
use crate::shared::{BindingControl, RuntimeShared};
use crate::tls::ClientVerifier;
use crate::totals::BindingStats;

pub(crate) struct BindingInner {
    pub(super) endpoint: Endpoint,
    pub(super) socket: NetworkSocket,
    pub(super) local_addr: SocketAddr,
    /// Cancelled when the predecessor's close packets have been sent.
    pub(super) taken_over: CancellationToken,
    pub(super) stop: CancellationToken,
    pub(super) limiter: Arc<ConnectionLimiter>,
    /// Set if clients are asked for a certificate.
    pub(super) client_verifier: Option<Arc<ClientVerifier>>,
    /// Set if the listener has an access policy.
    pub(super) access: Option<Arc<BindingAccess>>,
    pub(super) stats: Mutex<BindingStats>,
    pub(super) shared: Arc<RuntimeShared>,
    pub(super) connections: Arc<ConnectionRegistry>,
    pub(super) table: Arc<EndpointTable>,
    /// Open connections, bounded by `max_connections`.
    pub(super) live: Mutex<HashMap<ConnectionId, WeakConnection>>,
}

impl BindingInner {
    pub(super) fn connections(&self) -> Vec<Connection> {
        self.live
            .lock()
            .values()
            .filter_map(WeakConnection::upgrade)
            .collect()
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
