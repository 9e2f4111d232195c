//! Runs the ZMTP handshake state machine over a stream.

use std::future::{pending, poll_fn};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;

use super::SharedSocket;
use super::auth::{self, AuthResult};
use super::gate::GatedConnection;
use super::stream::Stream;
use crate::core::AttachError;
use crate::monitor::EventKind;
use crate::options::Security;
use crate::zmtp::curve::CurveRandom;
use crate::zmtp::{
    Credentials, Established, Handshake, LocalPeer, Mechanism, Metadata, Progress, ProtocolCode,
    SocketType, Violation,
};

/// The Linux error number that libzmq reports for a handshake timeout.
const ETIMEDOUT: u32 = 110;

/// The size of a CURVE HELLO (26/CURVEZMQ). Less input causes no public-key operation.
const CURVE_HELLO_BYTES: usize = 200;

/// The input at which a waiting handshake stops reading.
const READ_AHEAD_BYTES: usize = 512;

/// The result of a successful handshake.
#[derive(Debug)]
pub(crate) struct HandshakeSuccess {
    pub(crate) established: Box<Established>,
    pub(crate) user_id: Option<String>,
    pub(crate) metadata: Metadata,
    /// Bytes that were read past the end of the handshake.
    pub(crate) rest: BytesMut,
}

/// A failed handshake.
#[derive(Debug)]
pub(crate) struct HandshakeFailure {
    /// The reason, if reconnecting would fail in the same way.
    pub(crate) fatal: Option<String>,
}

fn mechanism(shared: &SharedSocket) -> Mechanism {
    let random = || CurveRandom::generate(&mut rand::rng());
    let renewed = shared.options.renew_security.as_ref().map(|renew| {
        let mut security = shared.options.security.clone();
        renew.0(&mut security);
        security
    });
    match renewed.as_ref().unwrap_or(&shared.options.security) {
        Security::Null => Mechanism::Null {
            authenticate: auth::null_requires_auth(shared),
        },
        Security::PlainClient { user, password } => Mechanism::PlainClient {
            user: user.clone(),
            password: password.clone(),
        },
        Security::PlainServer(_) => Mechanism::PlainServer,
        Security::CurveClient { secret, server } => Mechanism::CurveClient {
            secret: secret.clone(),
            server: *server,
            random: random(),
        },
        Security::CurveServer { secret, .. } => Mechanism::CurveServer {
            secret: secret.clone(),
            random: random(),
        },
    }
}

fn local_peer(shared: &SharedSocket, accepted: bool) -> LocalPeer {
    let options = &shared.options;
    LocalPeer {
        socket_type: shared.kind,
        identity: options.routing_id.clone(),
        properties: options.metadata.clone(),
        require_socket_type: options.require_socket_type,
        check_identity: accepted && shared.kind == SocketType::Router,
    }
}

/// Runs the handshake within `handshake_ivl`, and emits a monitor event if it fails.
pub(crate) async fn run(
    shared: &Arc<SharedSocket>,
    stream: &Stream,
    endpoint: &str,
    gated: Option<&dyn GatedConnection>,
    accepted: bool,
) -> Result<HandshakeSuccess, HandshakeFailure> {
    let limit = shared.options.handshake_ivl;
    let remote = stream.remote_address();
    let mut handshake = Handshake::new(local_peer(shared, accepted), mechanism(shared));
    let mut has_input = false;
    let result = timeout(
        limit,
        drive(
            shared,
            stream,
            gated,
            accepted,
            &mut handshake,
            &mut has_input,
        ),
    )
    .await;
    let is_silent = gated.is_some() && accepted && !has_input;
    let emit = |kind, value, detail: &str| shared.emit(kind, endpoint, value, detail);
    let mut fatal = None;
    match result {
        Ok(Ok(success)) => return Ok(success),
        Ok(Err(HandshakeError::Violation(violation))) => {
            report_violation(shared, endpoint, &violation);
            fatal = violation.is_permanent().then(|| fatal_reason(violation));
        }
        Ok(Err(HandshakeError::HeldDown(reason))) => emit(EventKind::PEER_REFUSED, 0, &reason),
        Ok(Err(HandshakeError::Zap(code))) => {
            let detail = "invalid or missing reply from the authentication handler";
            emit(EventKind::HANDSHAKE_FAILED_PROTOCOL, code.value(), detail);
        }
        Ok(Err(HandshakeError::DuplicateRoutingId(routing_id))) => {
            report_duplicate_id(shared, endpoint, &routing_id, remote);
        }
        Ok(Err(HandshakeError::Io(_))) | Err(_) if is_silent => {
            emit(EventKind::HANDSHAKE_FAILED_NO_DETAIL, 0, NOTHING_SENT);
        }
        Ok(Err(HandshakeError::Io(detail))) => {
            emit(EventKind::HANDSHAKE_FAILED_NO_DETAIL, 0, detail)
        }
        Err(_) => emit(EventKind::HANDSHAKE_FAILED_NO_DETAIL, ETIMEDOUT, "timeout"),
    }
    Err(HandshakeFailure { fatal })
}

/// The detail of the event for a connection that has ended without a byte, at a socket with a gate.
pub(crate) const NOTHING_SENT: &str = "the peer sent nothing";

fn fatal_reason(violation: Violation) -> String {
    match violation {
        Violation::PeerError { reason } => match reason.as_str() {
            "300" | "400" | "500" => format!("authentication failed with ZAP status {reason}"),
            _ => reason,
        },
        violation => violation.to_string(),
    }
}

fn report_violation(shared: &SharedSocket, endpoint: &str, violation: &Violation) {
    let (kind, value) = match violation {
        Violation::AuthenticationRefused { status } => {
            (EventKind::HANDSHAKE_FAILED_AUTH, u32::from(*status))
        }
        Violation::PeerError { reason } => match reason.as_str() {
            "300" | "400" | "500" => (
                EventKind::HANDSHAKE_FAILED_AUTH,
                reason.parse().unwrap_or(0),
            ),
            _ => return shared.emit(EventKind::PEER_ERROR, endpoint, 0, reason),
        },
        _ => (
            EventKind::HANDSHAKE_FAILED_PROTOCOL,
            violation.code().value(),
        ),
    };
    shared.emit(kind, endpoint, value, violation);
}

enum HandshakeError {
    Violation(Violation),
    HeldDown(String),
    DuplicateRoutingId(Bytes),
    Zap(ProtocolCode),
    Io(&'static str),
}

impl From<Violation> for HandshakeError {
    fn from(violation: Violation) -> Self {
        Self::Violation(violation)
    }
}

async fn flush(stream: &Stream, handshake: &mut Handshake) -> Result<(), HandshakeError> {
    let out = handshake.take_output();
    stream
        .write_all(&mut [IoSlice::new(&out)], || {})
        .await
        .map_err(|_| HandshakeError::Io("connection lost"))
}

/// Waits until the peer closes the connection, and keeps what it sends before that. Cancel safe.
async fn closed(stream: &Stream, buffer: &mut BytesMut) {
    while buffer.len() < READ_AHEAD_BYTES {
        buffer.reserve(READ_AHEAD_BYTES);
        if matches!(stream.read(buffer).await, Ok(0) | Err(_)) {
            return;
        }
    }
    pending().await
}

async fn drive(
    shared: &SharedSocket,
    stream: &Stream,
    gated: Option<&dyn GatedConnection>,
    accepted: bool,
    handshake: &mut Handshake,
    has_input: &mut bool,
) -> Result<HandshakeSuccess, HandshakeError> {
    let mut buffer = BytesMut::with_capacity(512);
    let mut user_id = None;
    let mut metadata = Metadata::new();
    if accepted && let Some(gated) = gated {
        // A peer may wait for our greeting before it sends its own.
        flush(stream, handshake).await?;
        let first_bytes = Box::pin(poll_fn(|cx| stream.poll_readable(cx).map(drop)));
        let closed = Box::pin(closed(stream, &mut buffer));
        let has_turn = gated.wait_for_turn(first_bytes, closed).await;
        *has_input = !buffer.is_empty();
        if !has_turn {
            return Err(HandshakeError::Io("too many handshakes"));
        }
    }
    let is_curve = matches!(shared.options.security, Security::CurveServer { .. });
    loop {
        if is_curve
            && buffer.len() >= CURVE_HELLO_BYTES
            && let Some(gated) = gated
        {
            gated.pace_key_exchange().await;
        }
        let progress = match handshake.advance(&mut buffer) {
            Ok(progress) => progress,
            Err(violation) => {
                // Sending ERROR is best effort, because the peer has violated the protocol.
                let sent = flush(stream, handshake).await;
                drop(sent);
                return Err(violation.into());
            }
        };
        let established = match progress {
            Progress::NeedMore => {
                flush(stream, handshake).await?;
                buffer.reserve(512);
                match stream.read(&mut buffer).await {
                    Ok(0) => return Err(HandshakeError::Io("closed by the peer")),
                    Ok(bytes) => {
                        *has_input = true;
                        if let Some(gated) = gated {
                            gated.record_handshake_input(bytes);
                        }
                    }
                    Err(_) => return Err(HandshakeError::Io("connection lost")),
                }
                continue;
            }
            Progress::Done(established) => Some(established),
            Progress::CheckIdentity => {
                check_identity(shared, stream, handshake, None, user_id.as_deref()).await?;
                Some(handshake.accept_identity()?)
            }
            Progress::Authenticate(credentials) => {
                flush(stream, handshake).await?;
                let identity = handshake
                    .announced_identity()
                    .cloned()
                    .unwrap_or_else(Bytes::new);
                let key = match &credentials {
                    Credentials::Curve(key) => Some(key.0),
                    _ => None,
                };
                // A PLAIN client sends no message before WELCOME, so none is lost with it.
                let is_plain = matches!(credentials, Credentials::Plain { .. });
                let check = auth::authenticate(shared, stream, gated, identity, credentials);
                let result = tokio::select! {
                    biased;
                    result = check => result,
                    () = closed(stream, &mut buffer), if is_plain => {
                        return Err(HandshakeError::Io("closed by the peer"));
                    }
                };
                match result {
                    AuthResult::Accepted {
                        user_id: user,
                        metadata: zap_metadata,
                    } => {
                        user_id = user;
                        metadata = zap_metadata;
                        check_identity(shared, stream, handshake, key, user_id.as_deref()).await?;
                        handshake.accept()?
                    }
                    AuthResult::Refused(status) => {
                        let violation = handshake.refuse(status);
                        flush(stream, handshake).await?;
                        return Err(violation.into());
                    }
                    AuthResult::Invalid(code) => return Err(HandshakeError::Zap(code)),
                    AuthResult::HeldDown(reason) => {
                        handshake.refuse_with(&reason);
                        flush(stream, handshake).await?;
                        return Err(HandshakeError::HeldDown(reason));
                    }
                }
            }
        };
        if let Some(established) = established {
            flush(stream, handshake).await?;
            return Ok(HandshakeSuccess {
                established,
                user_id,
                metadata,
                rest: buffer,
            });
        }
    }
}

/// Fails the handshake if the peer's routing ID is in use and `router_duplicate` forbids a
/// handover.
async fn check_identity(
    shared: &SharedSocket,
    stream: &Stream,
    handshake: &mut Handshake,
    key: Option<[u8; 32]>,
    user_id: Option<&str>,
) -> Result<(), HandshakeError> {
    if shared.kind != SocketType::Router {
        return Ok(());
    }
    let Some(routing_id) = handshake
        .announced_identity()
        .filter(|id| !id.is_empty())
        .cloned()
    else {
        return Ok(());
    };
    let result = shared
        .core
        .lock()
        .check_routing_id(&routing_id, None, key, user_id);
    let Err(error) = result else {
        return Ok(());
    };
    if let AttachError::DuplicateRoutingId { send_error: true } = error {
        handshake.refuse_with("routing id in use");
        flush(stream, handshake).await?;
    }
    Err(HandshakeError::DuplicateRoutingId(routing_id))
}

/// Emits the event for a duplicate routing ID. It names both addresses, so that an operator can
/// distinguish a reconnecting peer from a different one.
pub(crate) fn report_duplicate_id(
    shared: &SharedSocket,
    endpoint: &str,
    routing_id: &[u8],
    remote: Option<SocketAddr>,
) {
    let peers = shared.core.lock().peers();
    let owner = peers.iter().find(|peer| peer.info.routing_id == routing_id);
    let display_address = |address: Option<SocketAddr>| {
        address.map_or_else(|| "a local peer".to_owned(), |address| address.to_string())
    };
    let detail = format!(
        "duplicate routing id, claimed by {} and in use by {}: {:?}",
        display_address(remote),
        display_address(owner.and_then(|peer| peer.info.remote_address)),
        Bytes::copy_from_slice(routing_id),
    );
    let code = ProtocolCode::UNSPECIFIED.value();
    shared.emit(EventKind::HANDSHAKE_FAILED_PROTOCOL, endpoint, code, detail);
}
