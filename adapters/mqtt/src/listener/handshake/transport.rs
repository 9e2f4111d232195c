//! The steps before CONNECT is decoded: PROXY header, connection limits, TLS and WebSocket upgrade.

use std::future::{pending, poll_fn};
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_engine::access::auth::{AdmitError, Permit};
use weida_net::ServerTls;
use weida_net::accept::{self, ProxyError};

use super::super::context::ServerContext;
use super::super::rejection::ConnectRejection;
use super::super::stream::Stream;
use super::super::upgrade::upgrade;
use super::Handshake;
use crate::broker::auth::ClientAddr;
use crate::codec::{Connect, ReasonCode};
use crate::metrics::RejectionCause;
use crate::state::Event;

/// Returns the client's address and the result of its limits, or `None` if a load balancer names no
/// client.
pub(super) async fn admit(
    server: &ServerContext,
    stream: &mut Stream,
    peer: ClientAddr,
    deadline: Instant,
) -> Option<(ClientAddr, Result<Permit, AdmitError>)> {
    let (Stream::Plain(socket), ClientAddr::Net(address)) = (stream, peer) else {
        return Some((peer, server.admission.admit(None)));
    };
    let proxies = &server.config.options.proxy_protocol;
    let cause = match accept::admit(socket, address, proxies, &server.admission, deadline).await {
        Ok(client) => return Some((ClientAddr::Net(client.address), client.permit)),
        Err(ProxyError::Closed(_)) => return None,
        Err(ProxyError::Malformed | ProxyError::TimedOut) => RejectionCause::Malformed,
        Err(ProxyError::Evicted) => RejectionCause::RateLimited,
    };
    server.count_rejected_connect(cause);
    None
}

/// Waits until the client has sent something, and the listener has room for its handshake.
///
/// The error has no cause for a client that has sent nothing, unless it was evicted.
pub(super) async fn wait_for_turn(
    stream: &Stream,
    permit: &Permit,
    deadline: Instant,
    stop: &CancellationToken,
) -> Result<(), Option<RejectionCause>> {
    let turn = async {
        match stream {
            Stream::Plain(socket) => accept::wait_for_turn(socket, permit).await,
            Stream::Unix(socket) => {
                permit
                    .wait_for_turn(socket.readable(), pending::<()>())
                    .await
            }
            Stream::Tls(_) | Stream::WebSocket(_) => true,
        }
    };
    let cause = tokio::select! {
        biased;
        has_turn = turn => {
            if has_turn {
                return Ok(());
            }
            RejectionCause::RateLimited
        }
        () = stop.cancelled() => RejectionCause::Draining,
        () = sleep_until(deadline) => RejectionCause::Malformed,
    };
    let has_input = matches!(stream, Stream::Plain(socket) if accept::has_input(socket));
    Err((has_input || permit.is_evicted()).then_some(cause))
}

impl Handshake<'_> {
    /// Waits until the client leaves after its CONNECT. It never does if it has sent further
    /// packets without waiting for CONNACK, because those must still be handled.
    pub(super) async fn client_left(&mut self, stream: &mut Stream) {
        const DISCONNECT: u8 = 0xe0;
        if self.read.bytes.is_empty() {
            // The buffer stays empty if the connection has ended or failed.
            drop(poll_fn(|cx| self.read.poll_fill(stream, cx)).await);
        }
        if self
            .read
            .bytes
            .first()
            .is_some_and(|byte| *byte != DISCONNECT)
        {
            pending::<()>().await;
        }
    }

    /// Performs the TLS and WebSocket handshakes, as configured. For a connection without a permit,
    /// it also returns one of the few slots in which that can get a negative CONNACK.
    pub(super) async fn open(
        &mut self,
        mut stream: Stream,
        permit: &Result<Permit, AdmitError>,
    ) -> Option<(Stream, Option<OwnedSemaphorePermit>)> {
        let server = self.server;
        let mut rejection_slot = None;
        if let Err(error) = permit {
            // Without TLS, a few rejected connections get a reason code. The rest are closed.
            rejection_slot = Arc::clone(&server.rejection_slots).try_acquire_owned().ok();
            if rejection_slot.is_none() || server.tls.is_some() {
                server.count_rejected_connect(ConnectRejection::from(*error).cause);
                return None;
            }
        }
        if server.tls.is_some() || server.mqtt().websocket.is_some() {
            stream.enable_quickack();
            // Boxed, because these handshakes need more memory than all other steps.
            stream = Box::pin(self.upgrade_transport(stream, permit.as_ref().ok())).await?;
        }
        Some((stream, rejection_slot))
    }

    /// Performs the TLS and WebSocket handshakes, if configured.
    async fn upgrade_transport(
        &mut self,
        mut stream: Stream,
        permit: Option<&Permit>,
    ) -> Option<Stream> {
        let server = self.server;
        if let Some(tls) = &server.tls {
            stream = self.accept_tls(tls, stream, permit).await?;
        }
        if let Some(rules) = &server.mqtt().websocket {
            let max = server.config.max_packet_bytes();
            match upgrade(stream, &mut self.read, rules, max).await {
                Ok(upgraded) => stream = upgraded,
                Err(cause) => {
                    server.count_rejected_connect(cause);
                    return None;
                }
            }
        }
        Some(stream)
    }

    async fn accept_tls(
        &mut self,
        tls: &ServerTls,
        stream: Stream,
        permit: Option<&Permit>,
    ) -> Option<Stream> {
        let Stream::Plain(socket) = stream else {
            return None;
        };
        match tls.accept_with(socket, permit).await {
            Ok((tls, client)) => {
                self.tls = Some(Box::new(client));
                Some(Stream::Tls(Box::new(tls)))
            }
            Err(error) => {
                info!(%error, "TLS handshake failed");
                self.server.record_tls_failure(&error, self.remote);
                None
            }
        }
    }

    /// Reads CONNECT, buffering at most 64 KiB.
    pub(super) async fn read_connect(
        &mut self,
        stream: &mut Stream,
    ) -> Result<Box<Connect>, Option<ConnectRejection>> {
        match self.next_event(stream).await? {
            Event::Connect(connect) => Ok(connect),
            // The state machine allows no other first packet.
            _ => Err(None),
        }
    }

    /// Reads one complete packet.
    pub(super) async fn next_event(
        &mut self,
        stream: &mut Stream,
    ) -> Result<Event, Option<ConnectRejection>> {
        let mut has_read = false;
        loop {
            let now = Instant::now().into_std();
            match self.connection.receive(&mut self.read.bytes, now) {
                Ok(Some(event)) => return Ok(event),
                Ok(None) if has_read => stream.enable_quickack(),
                Ok(None) => has_read = true,
                Err(violation) => {
                    self.server.metrics.malformed(violation.rule());
                    let reason = violation.reason_code();
                    let cause = match reason {
                        ReasonCode::UnsupportedProtocolVersion
                        | ReasonCode::BadAuthenticationMethod
                        | ReasonCode::QosNotSupported
                        | ReasonCode::RetainNotSupported => RejectionCause::Unsupported,
                        ReasonCode::PacketTooLarge => RejectionCause::TooLarge,
                        ReasonCode::ClientIdentifierNotValid => RejectionCause::BadName,
                        _ => RejectionCause::Malformed,
                    };
                    return Err(Some(ConnectRejection::new(reason, cause)));
                }
            }
            match poll_fn(|cx| self.read.poll_fill(stream, cx)).await {
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    return Err(Some(ConnectRejection::new(
                        ReasonCode::MalformedPacket,
                        RejectionCause::Malformed,
                    )));
                }
                // The client has left between packets, as a health check does.
                Ok(0) | Err(_) if self.read.bytes.is_empty() => return Err(None),
                Ok(0) | Err(_) => {
                    self.server
                        .count_rejected_connect(RejectionCause::Malformed);
                    return Err(None);
                }
                Ok(_) => {}
            }
        }
    }
}
