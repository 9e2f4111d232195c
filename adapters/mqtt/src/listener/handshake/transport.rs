//! The steps before CONNECT is decoded: the entrance, and the WebSocket upgrade.

use std::future::{pending, poll_fn};

use tokio::time::{Instant, timeout_at};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tracing::{Span, field};
use weida_engine::access::auth::{AdmitError, Permit};
use weida_engine::metrics::RefusedCause;
use weida_net::accept::{BoundedSocket, Deadline, Entrance as _, EntranceError};

use super::super::rejection::ConnectRejection;
use super::super::stream::{Stream, enable_quickack};
use super::super::upgrade::upgrade;
use super::{Handshake, HandshakeError};
use crate::broker::auth::ClientAddr;
use crate::codec::{Connect, ReasonCode};
use crate::state::Event;

impl Handshake<'_> {
    /// Takes the connection through the listener's entrance. Returns `None` if it ends there.
    pub(super) async fn enter(
        &mut self,
        stream: Stream,
        stop: &CancellationToken,
    ) -> Option<(Stream, Permit)> {
        let server = self.server;
        let deadline = Deadline {
            at: self.deadline,
            stop,
        };
        let (socket, peer) = match (stream, self.remote) {
            (Stream::Plain(socket), ClientAddr::Net(peer)) => (socket, peer),
            (Stream::Unix(socket), _) if server.tls.is_none() => {
                Span::current().record("addr", field::display(self.remote));
                let permit = server.admit_local(&socket, deadline).await.ok()?;
                return Some((Stream::Unix(socket), permit));
            }
            _ => return None,
        };
        let prepare = |socket| {
            if server.tls.is_some() {
                enable_quickack(&socket);
            }
            socket
        };
        let client = match server.admit(socket, peer, deadline, prepare).await {
            Ok(client) => client,
            Err(EntranceError::OverLimit(limit, socket)) if server.tls.is_none() => {
                let answer = timeout_at(self.deadline, self.report_limit(*socket, limit));
                Box::pin(stop.run_until_cancelled(answer)).await;
                return None;
            }
            Err(_) => return None,
        };
        self.remote = ClientAddr::Net(client.address);
        self.tls = client.tls.map(Box::new);
        let stream = match client.stream {
            Either::Left(socket) => Stream::Plain(socket),
            Either::Right(tls) => Stream::Tls(tls),
        };
        Some((stream, client.permit))
    }

    /// Sends a negative CONNACK to a client that the entrance has refused at a limit. Only a few
    /// clients at a time get one.
    async fn report_limit(&mut self, socket: BoundedSocket, limit: AdmitError) {
        self.is_refused = true;
        let Ok(_slot) = self.server.rejection_slots.try_acquire() else {
            return;
        };
        let Ok(mut stream) = self.upgrade(Stream::Plain(socket)).await else {
            return;
        };
        let reason = match (self.read_connect(&mut stream).await, limit) {
            (Ok(_), AdmitError::TooFast) => ReasonCode::ConnectionRateExceeded,
            (Ok(_), AdmitError::TooMany) => ReasonCode::QuotaExceeded,
            (Err(HandshakeError::Rejected(rejection)), _) => rejection.reason,
            (Err(HandshakeError::Closed), _) => return,
        };
        self.close(stream, reason).await;
    }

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

    /// Performs the WebSocket handshake, if configured.
    pub(super) async fn upgrade(&mut self, stream: Stream) -> Result<Stream, RefusedCause> {
        let Some(rules) = &self.server.mqtt().websocket else {
            return Ok(stream);
        };
        stream.enable_quickack();
        let max = self.server.config.max_packet_bytes();
        // Boxed, because it needs more memory than all other steps.
        Box::pin(upgrade(stream, &mut self.read, rules, max)).await
    }

    /// Reads CONNECT, buffering at most 64 KiB.
    pub(super) async fn read_connect(
        &mut self,
        stream: &mut Stream,
    ) -> Result<Box<Connect>, HandshakeError> {
        match self.next_event(stream).await? {
            Event::Connect(connect) => Ok(connect),
            // The state machine allows no other first packet.
            _ => Err(HandshakeError::Closed),
        }
    }

    /// Reads one complete packet.
    pub(super) async fn next_event(
        &mut self,
        stream: &mut Stream,
    ) -> Result<Event, HandshakeError> {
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
                        | ReasonCode::RetainNotSupported => RefusedCause::Unsupported,
                        ReasonCode::PacketTooLarge => RefusedCause::TooLarge,
                        ReasonCode::ClientIdentifierNotValid => RefusedCause::BadName,
                        _ => RefusedCause::Malformed,
                    };
                    return Err(HandshakeError::Rejected(ConnectRejection::new(
                        reason, cause,
                    )));
                }
            }
            match poll_fn(|cx| self.read.poll_fill(stream, cx)).await {
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    return Err(HandshakeError::Rejected(ConnectRejection::new(
                        ReasonCode::MalformedPacket,
                        RefusedCause::Malformed,
                    )));
                }
                // The client has left between packets, as a health check does.
                Ok(0) | Err(_) if self.read.bytes.is_empty() => return Err(HandshakeError::Closed),
                Ok(0) | Err(_) => {
                    self.record_refusal(RefusedCause::Malformed);
                    return Err(HandshakeError::Closed);
                }
                Ok(_) => {}
            }
        }
    }
}
