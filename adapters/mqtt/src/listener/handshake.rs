//! Takes an accepted connection through the transport handshake and CONNECT to a session.
//!
//! The checks run in this order: decoding, version, shutdown and limits, rate, authentication,
//! client ID authorization, will, takeover. A rejected client therefore never disturbs an existing
//! session.

mod authorize;
#[cfg(feature = "scram")]
mod scram;
mod teardown;
mod transport;

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug};
use weida_engine::access::auth::Permit;
use weida_engine::adapter::refusal::RefusedClient;
use weida_engine::metrics::RefusedCause;
use weida_net::TlsClient;
use weida_net::accept::Entrance as _;

use self::authorize::AcquiredSession;
use self::teardown::{AdmittedClient, ServedClient, SessionGaugeGuard};
use super::connection::{ConnectionDriver, ServedConnection};
use super::context::ServerContext;
use super::login_watch::LoginWatch;
use super::rejection::{ConnectRejection, HexCode, LoggedProperties};
use super::stream::Stream;
use crate::broker::auth::ClientAddr;
use crate::broker::io::{ReadBuffer, WriteBuffer, close};
use crate::broker::session::DisconnectRequest;
use crate::codec::{ClientId, Connect, PacketType, ReasonCode, Utf8Bytes};
use crate::metrics::CloseCause;
use crate::state::{AcceptParams, Connection};

/// Serves one accepted connection until it ends. The handshake logs in `span`.
///
/// This is not an `async fn`, whose future would keep space for the arguments.
pub(super) fn serve_connection(
    server: Arc<ServerContext>,
    stream: Stream,
    remote: ClientAddr,
    stop: CancellationToken,
    span: Span,
) -> impl Future<Output = ()> {
    let handshake = async move {
        let admitted = Handshake::new(&server, remote).run(stream, &stop).await;
        if admitted.is_none() {
            server.metrics.count_closed(CloseCause::Handshake);
        }
        Some(ServedClient::new(server, admitted?, stop))
    };
    // Boxed, because the handshake needs more memory than an idle client should hold.
    let handshake = Box::pin(handshake.instrument(span));
    async move {
        let Some(mut client) = handshake.await else {
            return;
        };
        let ended = client.serve().await;
        client.close(ended).await;
    }
}

/// The reason why a handshake ends without a session.
#[derive(Debug)]
enum HandshakeError {
    /// The client gets a negative CONNACK, if its version has one.
    Rejected(ConnectRejection),
    /// The connection ends without a CONNACK. A refusal, if it is one, is already recorded.
    Closed,
}

impl From<ConnectRejection> for HandshakeError {
    fn from(rejection: ConnectRejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// A connection whose handshake is in progress.
struct Handshake<'a> {
    server: &'a Arc<ServerContext>,
    started_at: Instant,
    deadline: Instant,
    read: ReadBuffer,
    connection: Connection,
    /// The SCRAM server-final message, to be sent in CONNACK.
    server_proof: Option<bytes::Bytes>,
    /// The peer's address, until a PROXY header names the client.
    remote: ClientAddr,
    tls: Option<Box<TlsClient>>,
    /// The unverified user name of a SCRAM exchange.
    scram_user: Option<String>,
    /// Whether the entrance has already recorded a refusal.
    is_refused: bool,
}

impl<'a> Handshake<'a> {
    fn new(server: &'a Arc<ServerContext>, remote: ClientAddr) -> Self {
        let started_at = Instant::now();
        let deadline = started_at + server.config.handshake_timeout();
        let connection = Connection::new(Arc::clone(&server.protocol_limits), deadline.into_std());
        Self {
            server,
            started_at,
            deadline,
            read: ReadBuffer::new(),
            connection,
            server_proof: None,
            remote,
            tls: None,
            scram_user: None,
            is_refused: false,
        }
    }

    /// Records that the connection ends without a CONNACK.
    fn record_refusal(&self, cause: RefusedCause) {
        if !self.is_refused {
            self.server.refuse(cause, RefusedClient::at(self.remote));
        }
    }

    /// Performs the handshake, unless the connection is refused or evicted first.
    async fn run(
        mut self,
        stream: Stream,
        stop: &CancellationToken,
    ) -> Option<(ServedConnection, AdmittedClient)> {
        let server = self.server;
        let (stream, permit) = self.enter(stream, stop).await?;
        let remote = self.remote;
        let eviction = permit.evicted();
        // Boxed, so that a waiting connection does not hold this memory.
        let connect = Box::pin(self.connect(stream, permit, stop));
        tokio::select! {
            biased;
            admitted = connect => admitted,
            () = eviction => {
                server.refuse(RefusedCause::Limit, RefusedClient::at(remote));
                None
            }
        }
    }

    /// Reads CONNECT, and admits or refuses the client.
    async fn connect(
        mut self,
        stream: Stream,
        permit: Permit,
        stop: &CancellationToken,
    ) -> Option<(ServedConnection, AdmittedClient)> {
        let upgraded = timeout_at(self.deadline, self.upgrade(stream)).await;
        let mut stream = match upgraded.unwrap_or(Err(RefusedCause::Malformed)) {
            Ok(stream) => stream,
            Err(cause) => {
                self.record_refusal(cause);
                return None;
            }
        };
        let connect = tokio::select! {
            biased;
            () = stop.cancelled() => {
                // A client that is still in its handshake at shutdown gets no response.
                self.record_refusal(RefusedCause::Draining);
                return None;
            }
            read = timeout_at(self.deadline, self.read_connect(&mut stream)) => match read {
                Ok(Ok(connect)) => connect,
                Ok(Err(error)) => {
                    Box::pin(self.refuse(stream, error, None)).await;
                    return None;
                }
                Err(_) => {
                    self.record_refusal(RefusedCause::Malformed);
                    return None;
                }
            },
        };
        match self.admit(&mut stream, &connect, stop, &permit).await {
            Ok(admitted) => self.start_session(stream, &connect, admitted, permit),
            Err(error) => {
                Box::pin(self.refuse(stream, error, Some(&connect))).await;
                None
            }
        }
    }

    fn start_session(
        mut self,
        stream: Stream,
        connect: &Connect,
        admitted: AcquiredSession,
        permit: Permit,
    ) -> Option<(ServedConnection, AdmittedClient)> {
        let AcquiredSession {
            session_guard,
            assigned_id: assigned,
            registration,
        } = admitted;
        let access = session_guard.client_handle.access();
        let mut response_information = None;
        if connect.properties.request_response_information == Some(true)
            && let Some(prefix) = access.response_topics()
        {
            response_information = Utf8Bytes::parse(prefix.as_str()).ok();
        }
        let admission = AcceptParams {
            session_present: session_guard.resumed,
            session_expiry_secs: session_guard.on_disconnect.expiry_secs,
            assigned_client_id: assigned.and_then(|id| ClientId::parse(&id).ok()),
            authentication_data: self.server_proof.take(),
            ordered: access.is_ordered(),
            response_information,
        };
        let connack = self.connection.accept(admission, Instant::now().into_std());
        self.server.metrics.packets_in(PacketType::Connect).add(1);
        self.server.metrics.connected(connect.version).add(1);
        debug!(
            claimed_id = ?session_guard.client_handle.session().key().client_id,
            version = ?connect.version,
            labels = ?LoggedProperties(&connect.properties.user_properties),
            "client connected"
        );
        let gauge = SessionGaugeGuard::new(&self.server.metrics);
        self.server
            .metrics
            .handshakes
            .observe(self.started_at.elapsed().as_secs_f64());
        let mut driver = ConnectionDriver::new(
            Arc::clone(self.server),
            stream,
            self.read,
            self.connection,
            Arc::clone(&session_guard.client_handle),
            LoginWatch::new(&session_guard.client_handle, permit, registration),
        );
        let connected = AdmittedClient {
            session_guard,
            gauge,
        };
        if driver.send_connack(&connack).is_err() {
            // The CONNACK exceeds the client's Maximum Packet Size, so the connection is unusable.
            connected
                .session_guard
                .client_handle
                .close(DisconnectRequest::Shutdown);
        }
        Some((ServedConnection::new(driver), connected))
    }

    /// Records the refusal, if there is one, and tells the client.
    async fn refuse(&mut self, stream: Stream, error: HandshakeError, connect: Option<&Connect>) {
        let HandshakeError::Rejected(rejection) = error else {
            return;
        };
        let user = connect.and_then(|connect| connect.user_name.as_ref());
        let user = user.map(|name| name.as_str());
        let client = RefusedClient {
            user: self.scram_user.as_deref().or(user),
            client_id: connect.map(|connect| connect.client_id.as_str()),
            certificate: self.tls.as_deref().and_then(TlsClient::logged_certificate),
            response: Some(HexCode(rejection.reason).to_string()),
            ..RefusedClient::at(self.remote)
        };
        self.server.refuse(rejection, client);
        self.close(stream, rejection.reason).await;
    }

    /// Sends a negative CONNACK if the version has one, and closes.
    async fn close(&mut self, stream: Stream, reason: ReasonCode) {
        let mut write = WriteBuffer::default();
        if let Some(connack) = self.connection.close(reason) {
            // An encoding error leaves the client without a CONNACK.
            let _: Result<usize, _> = self.connection.write(&connack, write.control());
        }
        close(stream, write).await;
    }
}
