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

use std::future::pending;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug, field};
use weida_engine::access::auth::{AdmitError, Permit};
use weida_net::TlsClient;

use self::authorize::AcquiredSession;
use self::teardown::{AdmittedClient, ServedClient, SessionGaugeGuard};
use super::connection::{ConnectionDriver, ServedConnection};
use super::context::ServerContext;
use super::login_watch::LoginWatch;
use super::rejection::{ConnectRejection, LoggedProperties};
use super::stream::Stream;
use crate::broker::auth::ClientAddr;
use crate::broker::io::{ReadBuffer, WriteBuffer, close};
use crate::broker::session::DisconnectRequest;
use crate::codec::{ClientId, Connect, PacketType, Utf8Bytes};
use crate::metrics::{CloseCause, RejectionCause};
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
        let admitted = Handshake::new(&server).run(stream, remote, &stop).await;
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

/// Returns a future that completes if the connection has a permit and is evicted.
fn evicted(permit: &Result<Permit, AdmitError>) -> impl Future<Output = ()> + use<> {
    let eviction = permit.as_ref().ok().map(Permit::evicted);
    async {
        match eviction {
            Some(eviction) => eviction.await,
            None => pending().await,
        }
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
    /// The client's address, once any PROXY header has been read.
    remote: Option<ClientAddr>,
    tls: Option<Box<TlsClient>>,
    /// The unverified user name of a SCRAM exchange.
    scram_user: Option<String>,
}

impl<'a> Handshake<'a> {
    fn new(server: &'a Arc<ServerContext>) -> Self {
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
            remote: None,
            tls: None,
            scram_user: None,
        }
    }

    /// Counts the connection, and performs the handshake unless the connection is evicted first.
    async fn run(
        self,
        mut stream: Stream,
        peer: ClientAddr,
        stop: &CancellationToken,
    ) -> Option<(ServedConnection, AdmittedClient)> {
        let server = self.server;
        let (remote, permit) = transport::admit(server, &mut stream, peer, self.deadline).await?;
        Span::current().record("addr", field::display(remote));
        if let Ok(permit) = &permit
            && let Err(cause) = transport::wait_for_turn(&stream, permit, self.deadline, stop).await
        {
            if let Some(cause) = cause {
                server.count_rejected_connect(cause);
            }
            return None;
        }
        let eviction = evicted(&permit);
        // Boxed, so that a waiting connection does not hold this memory.
        let connect = Box::pin(self.connect(stream, remote, permit, stop));
        tokio::select! {
            biased;
            admitted = connect => admitted,
            () = eviction => {
                server.count_rejected_connect(RejectionCause::RateLimited);
                None
            }
        }
    }

    /// Opens the transport, reads CONNECT, and admits or refuses the client.
    async fn connect(
        mut self,
        stream: Stream,
        remote: ClientAddr,
        permit: Result<Permit, AdmitError>,
        stop: &CancellationToken,
    ) -> Option<(ServedConnection, AdmittedClient)> {
        self.remote = Some(remote);
        let transport = timeout_at(self.deadline, self.open(stream, &permit)).await;
        let Ok(transport) = transport else {
            self.server
                .count_rejected_connect(RejectionCause::Malformed);
            return None;
        };
        let (mut stream, _rejection_slot) = transport?;
        let connect = tokio::select! {
            biased;
            () = stop.cancelled() => {
                // A client that is still in its handshake at shutdown gets no response.
                self.server.count_rejected_connect(RejectionCause::Draining);
                return None;
            }
            read = timeout_at(self.deadline, self.read_connect(&mut stream)) => match read {
                Ok(Ok(connect)) => connect,
                Ok(Err(rejection)) => {
                    Box::pin(self.refuse(stream, rejection, None)).await;
                    return None;
                }
                Err(_) => {
                    self.server.count_rejected_connect(RejectionCause::Malformed);
                    return None;
                }
            },
        };
        let rejection = match &permit {
            Ok(slot) => match self.admit(&mut stream, remote, &connect, stop, slot).await {
                Ok(admitted) => {
                    return self.start_session(stream, &connect, admitted, permit.ok()?);
                }
                Err(rejection) => rejection,
            },
            Err(error) => Some((*error).into()),
        };
        Box::pin(self.refuse(stream, rejection, Some(&connect))).await;
        None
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

    /// Sends a negative CONNACK if the version has one, and closes.
    async fn refuse(
        &mut self,
        stream: Stream,
        rejection: impl Into<Option<ConnectRejection>>,
        connect: Option<&Connect>,
    ) {
        let Some(rejection) = rejection.into() else {
            return;
        };
        self.server.count_rejected_connect(rejection.cause);
        let user = connect.and_then(|connect| connect.user_name.as_ref());
        let user = self
            .scram_user
            .as_deref()
            .or_else(|| user.map(|name| name.as_str()));
        let certificate = self.tls.as_deref().and_then(TlsClient::certificate);
        rejection.log(connect, user, certificate.as_ref());
        self.server
            .record_connect_rejection(rejection, connect, user, self.remote);
        let mut write = WriteBuffer::default();
        if let Some(connack) = self.connection.close(rejection.reason) {
            // An encoding error leaves the client without a CONNACK.
            let _: Result<usize, _> = self.connection.write(&connack, write.control());
        }
        close(stream, write).await;
    }
}
