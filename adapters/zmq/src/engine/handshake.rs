//! A handshake over a stream.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, timeout_at};

use super::Shared;
use super::auth::{self, Verdict};
use super::stream::Stream;
use crate::context::lock;
use crate::core::AttachError;
use crate::monitor::EventKind;
use crate::options::{Security, SocketOptions};
use crate::zmtp::curve::CurveRandom;
use crate::zmtp::{
    Credentials, Established, Handshake, LocalPeer, Mechanism, Metadata, Progress, ProtocolCode,
    SocketType, Violation,
};

/// A peer that has passed.
#[derive(Debug)]
pub(crate) struct Passed {
    pub(crate) established: Box<Established>,
    pub(crate) user_id: Option<String>,
    pub(crate) metadata: Metadata,
    /// What arrived behind the handshake.
    pub(crate) rest: BytesMut,
}

/// A handshake that did not get there.
#[derive(Debug)]
pub(crate) struct Failed {
    /// Set when dialling again is pointless.
    pub(crate) fatal: Option<String>,
}

fn mechanism(shared: &Shared) -> Mechanism {
    let random = || CurveRandom::generate(&mut rand::rng());
    match &shared.options.security {
        Security::Null => Mechanism::Null {
            authenticate: auth::null_needs_verdict(shared),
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

fn local(shared: &Shared, options: &SocketOptions, accepted: bool) -> LocalPeer {
    LocalPeer {
        socket_type: shared.kind,
        identity: options.routing_id.clone(),
        properties: options.metadata.clone(),
        require_socket_type: options.require_socket_type,
        check_identity: accepted && shared.kind == SocketType::Router,
    }
}

/// Runs the handshake within `handshake_ivl`, and reports how it ended.
pub(crate) async fn run(
    shared: &Arc<Shared>,
    stream: &Stream,
    endpoint: &str,
    remote: Option<SocketAddr>,
    accepted: bool,
) -> Result<Passed, Failed> {
    let deadline = Instant::now() + shared.options.handshake_ivl;
    let mut handshake = Handshake::new(local(shared, &shared.options, accepted), mechanism(shared));
    let result = timeout_at(deadline, steps(shared, stream, remote, &mut handshake)).await;
    let violation = match result {
        Ok(Ok(passed)) => return Ok(passed),
        Ok(Err(Stop::Violation(violation))) => violation,
        Ok(Err(Stop::HeldDown(reason))) => {
            shared.emit(EventKind::PeerRefused, endpoint, 0, reason);
            return Err(Failed { fatal: None });
        }
        Ok(Err(Stop::Zap(code))) => {
            let detail = "invalid or missing reply from the authentication handler";
            shared.emit(
                EventKind::HandshakeFailedProtocol,
                endpoint,
                code.value(),
                detail,
            );
            return Err(Failed { fatal: None });
        }
        Ok(Err(Stop::Duplicate(routing_id))) => {
            duplicate(shared, endpoint, &routing_id, remote);
            return Err(Failed { fatal: None });
        }
        Ok(Err(Stop::Io(detail))) => {
            shared.emit(EventKind::HandshakeFailedNoDetail, endpoint, 0, detail);
            return Err(Failed { fatal: None });
        }
        Err(_) => {
            shared.emit(EventKind::HandshakeFailedNoDetail, endpoint, 110, "timeout");
            return Err(Failed { fatal: None });
        }
    };
    report(shared, endpoint, &violation);
    Err(Failed {
        fatal: violation.stops_dialling().then(|| fatal_reason(violation)),
    })
}

fn fatal_reason(violation: Violation) -> String {
    match violation {
        Violation::PeerError { reason } => match reason.as_str() {
            "300" | "400" | "500" => format!("authentication failed with ZAP status {reason}"),
            _ => reason,
        },
        violation => violation.to_string(),
    }
}

fn report(shared: &Shared, endpoint: &str, violation: &Violation) {
    let detail = violation.to_string();
    match violation {
        Violation::AuthenticationRefused { status } => {
            shared.emit(
                EventKind::HandshakeFailedAuth,
                endpoint,
                u32::from(*status),
                detail,
            );
        }
        Violation::PeerError { reason } => match reason.as_str() {
            "300" | "400" | "500" => {
                let status = reason.parse().unwrap_or(0);
                shared.emit(EventKind::HandshakeFailedAuth, endpoint, status, detail);
            }
            _ => shared.emit(EventKind::PeerError, endpoint, 0, reason.clone()),
        },
        _ => shared.emit(
            EventKind::HandshakeFailedProtocol,
            endpoint,
            violation.code().value(),
            detail,
        ),
    }
}

enum Stop {
    Violation(Violation),
    HeldDown(String),
    Duplicate(Bytes),
    Zap(ProtocolCode),
    Io(&'static str),
}

impl From<Violation> for Stop {
    fn from(violation: Violation) -> Self {
        Self::Violation(violation)
    }
}

async fn flush(stream: &Stream, handshake: &mut Handshake) -> Result<(), Stop> {
    let out = handshake.take_output();
    stream
        .write_all(&out, &[])
        .await
        .map_err(|_| Stop::Io("connection lost"))
}

async fn steps(
    shared: &Shared,
    stream: &Stream,
    remote: Option<SocketAddr>,
    handshake: &mut Handshake,
) -> Result<Passed, Stop> {
    let mut buffer = BytesMut::with_capacity(512);
    let mut user_id = None;
    let mut metadata = Metadata::new();
    loop {
        let progress = match handshake.advance(&mut buffer) {
            Ok(progress) => progress,
            Err(violation) => {
                // The last word is best effort: the peer broke the protocol.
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
                    Ok(0) => return Err(Stop::Io("closed by the peer")),
                    Ok(_) => {}
                    Err(_) => return Err(Stop::Io("connection lost")),
                }
                continue;
            }
            Progress::Done(established) => Some(established),
            Progress::Admit => {
                check_identity(shared, stream, handshake, None, user_id.as_deref()).await?;
                Some(handshake.admit()?)
            }
            Progress::Authenticate(credentials) => {
                flush(stream, handshake).await?;
                let identity = handshake
                    .claimed_identity()
                    .cloned()
                    .unwrap_or_else(Bytes::new);
                let key = match &credentials {
                    Credentials::Curve(key) => Some(key.0),
                    _ => None,
                };
                match auth::judge(shared, stream, remote, identity, credentials).await {
                    Verdict::Admitted {
                        user_id: user,
                        metadata: more,
                    } => {
                        user_id = user;
                        metadata = more;
                        check_identity(shared, stream, handshake, key, user_id.as_deref()).await?;
                        handshake.accept()?
                    }
                    Verdict::Refused(status) => {
                        let violation = handshake.refuse(status);
                        flush(stream, handshake).await?;
                        return Err(violation.into());
                    }
                    Verdict::Invalid(code) => return Err(Stop::Zap(code)),
                    Verdict::HeldDown(reason) => {
                        handshake.refuse_with(&reason);
                        flush(stream, handshake).await?;
                        return Err(Stop::HeldDown(reason));
                    }
                }
            }
        };
        if let Some(established) = established {
            flush(stream, handshake).await?;
            return Ok(Passed {
                established,
                user_id,
                metadata,
                rest: buffer,
            });
        }
    }
}

/// Ends the handshake of a peer whose routing id is in use, where that is the policy; others pass.
async fn check_identity(
    shared: &Shared,
    stream: &Stream,
    handshake: &mut Handshake,
    key: Option<[u8; 32]>,
    user_id: Option<&str>,
) -> Result<(), Stop> {
    if shared.kind != SocketType::Router {
        return Ok(());
    }
    let Some(routing_id) = handshake
        .claimed_identity()
        .filter(|id| !id.is_empty())
        .cloned()
    else {
        return Ok(());
    };
    let judged = lock(&shared.core).incumbent(&routing_id, None, key, user_id);
    let Err(error) = judged else {
        return Ok(());
    };
    if let AttachError::DuplicateRoutingId { tell: true } = error {
        handshake.refuse_with("routing id in use");
        flush(stream, handshake).await?;
    }
    Err(Stop::Duplicate(routing_id))
}

/// The event for a peer whose routing id is in use. It may be the same one that came back, or somebody else: both addresses
/// are told. [zmq 15]
pub(crate) fn duplicate(
    shared: &Shared,
    endpoint: &str,
    routing_id: &[u8],
    remote: Option<SocketAddr>,
) {
    let peers = lock(&shared.core).peers();
    let incumbent = peers.iter().find(|it| it.0.routing_id == routing_id);
    let shown = |address: Option<SocketAddr>| {
        address.map_or_else(|| "a local peer".to_owned(), |it| it.to_string())
    };
    let detail = format!(
        "duplicate routing id, claimed by {} and in use by {}: {:?}",
        shown(remote),
        shown(incumbent.and_then(|it| it.0.remote_address)),
        Bytes::copy_from_slice(routing_id),
    );
    let code = ProtocolCode::UNSPECIFIED.value();
    shared.emit(EventKind::HandshakeFailedProtocol, endpoint, code, detail);
}
