//! Authenticates a peer during the handshake, using built-in credential lists or ZAP (27/ZAP).

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use subtle::ConstantTimeEq as _;
use tokio::time::Instant;

use super::gate::GatedConnection;
use super::stream::Stream;
use super::{SharedSocket, inproc};
use crate::core::PeerOrigin;
use crate::engine::context::Context;
use crate::error::Error;
use crate::message::Message;
use crate::options::{CurveAuth, PlainAuth, Security};
use crate::zap::{ZAP_ENDPOINT, ZapHandler, ZapReply, ZapRequest, decode_reply};
use crate::zmtp::{Credentials, Metadata, ProtocolCode};

/// A function that sends a request to the ZAP handler socket of a context. It needs a DEALER socket,
/// so the `socket` module provides it.
pub(crate) type ZapClient = fn(Context, Message) -> ZapResponse;

/// The reply that a [`ZapClient`] waits for.
pub(crate) type ZapResponse = Pin<Box<dyn Future<Output = Result<Message, Error>> + Send>>;

/// The result of authenticating a peer.
#[derive(Debug)]
pub(crate) enum AuthResult {
    Accepted {
        user_id: Option<String>,
        metadata: Metadata,
    },
    /// ZAP status 300, 400 or 500.
    Refused(u16),
    /// The ZAP handler's reply was malformed or missing.
    Invalid(ProtocolCode),
    /// The peer was refused less than `refuse_hold_down` ago, and is refused again with the same
    /// reason.
    HeldDown(String),
}

/// Returns whether peers must be authenticated even with the NULL mechanism.
pub(crate) fn null_requires_auth(shared: &SharedSocket) -> bool {
    !shared.options.zap_domain.is_empty() || shared.options.refuse_hold_down.is_some()
}

/// Authenticates a peer. Waits only if a ZAP handler is called.
pub(crate) async fn authenticate(
    shared: &SharedSocket,
    stream: &Stream,
    gated: Option<&dyn GatedConnection>,
    identity: Bytes,
    credentials: Credentials,
) -> AuthResult {
    let remote = stream.remote_address();
    let key = match &credentials {
        Credentials::Curve(key) => Some(key.0),
        _ => None,
    };
    if let Some(reason) = hold_down_reason(shared, key, None, remote) {
        return AuthResult::HeldDown(reason);
    }
    let accepted = |user_id| AuthResult::Accepted {
        user_id,
        metadata: Metadata::new(),
    };
    let result = match (&shared.options.security, &credentials) {
        (Security::PlainServer(PlainAuth::Users(users)), Credentials::Plain { user, password }) => {
            // Compare even for an unknown user, so that timing does not reveal which users exist.
            let expected = users.get(&user[..]).map_or(&[][..], |expected| expected);
            if constant_time_eq(expected, password) && users.contains_key(&user[..]) {
                accepted(Some(String::from_utf8_lossy(user).into_owned()))
            } else {
                AuthResult::Refused(400)
            }
        }
        (Security::CurveServer { auth, .. }, Credentials::Curve(key)) => match auth {
            CurveAuth::Any => accepted(None),
            CurveAuth::Keys(keys) if keys.contains(key) => accepted(None),
            CurveAuth::Keys(_) => AuthResult::Refused(400),
            CurveAuth::Zap => call_zap_handler(shared, stream, gated, identity, credentials).await,
        },
        (Security::Null, Credentials::Null) if shared.options.zap_domain.is_empty() => {
            accepted(None)
        }
        _ => call_zap_handler(shared, stream, gated, identity, credentials).await,
    };
    if let AuthResult::Accepted {
        user_id: Some(user),
        ..
    } = &result
        && let Some(reason) = hold_down_reason(shared, key, Some(user), remote)
    {
        return AuthResult::HeldDown(reason);
    }
    result
}

async fn call_zap_handler(
    shared: &SharedSocket,
    stream: &Stream,
    gated: Option<&dyn GatedConnection>,
    identity: Bytes,
    credentials: Credentials,
) -> AuthResult {
    let request = ZapRequest {
        domain: shared.options.zap_domain.clone(),
        address: stream.zap_address(),
        identity,
        credentials,
    };
    let handler = shared.context.zap_handler();
    let reply = match gated
        .map(|gated| gated as &dyn ZapHandler)
        .or(handler.as_deref())
    {
        Some(handler) => handler.authenticate(request).await,
        None if inproc::is_bound(&shared.context, ZAP_ENDPOINT) => {
            match call_zap_socket(shared, &request).await {
                Ok(reply) => reply,
                Err(code) => return AuthResult::Invalid(code),
            }
        }
        None => ZapReply::Failure,
    };
    match reply {
        ZapReply::Accept { user_id, metadata } => AuthResult::Accepted {
            user_id: (!user_id.is_empty()).then_some(user_id),
            metadata,
        },
        ZapReply::TryLater => AuthResult::Refused(300),
        ZapReply::Deny => AuthResult::Refused(400),
        ZapReply::Failure => AuthResult::Refused(500),
    }
}

/// Sends the request to the ZAP handler socket that is bound to `ZAP_ENDPOINT`.
async fn call_zap_socket(
    shared: &SharedSocket,
    request: &ZapRequest,
) -> Result<ZapReply, ProtocolCode> {
    let context = Context {
        inner: Arc::clone(&shared.context),
    };
    let request_id = Bytes::copy_from_slice(&rand::random::<[u8; 8]>());
    let request = Message::multipart(request.to_frames(&request_id));
    let reply = (shared.zap_client)(context, request).await;
    let reply = reply.map_err(|_| ProtocolCode::ZAP_UNSPECIFIED)?;
    decode_reply(reply.frames(), &request_id)
}

/// Returns the reason of the peer's last refusal while `refuse_hold_down` applies to it.
fn hold_down_reason(
    shared: &SharedSocket,
    key: Option<[u8; 32]>,
    user: Option<&str>,
    remote: Option<SocketAddr>,
) -> Option<String> {
    let hold_down = shared.options.refuse_hold_down?;
    let remote = if shared.options.refuse_hold_down_by_ip {
        remote
    } else {
        None
    };
    let origin = PeerOrigin::new(key, user, remote)?;
    shared
        .core
        .lock()
        .refusals
        .hold_down_reason(&origin, hold_down, Instant::now())
}

/// Compares two passwords in a time that depends only on the length of `presented`.
fn constant_time_eq(expected: &[u8], presented: &[u8]) -> bool {
    // `ct_eq` returns early for slices of different lengths.
    let padded = expected.iter().copied().chain(std::iter::repeat(0));
    let mut is_equal = expected.len().ct_eq(&presented.len());
    for (byte, expected) in presented.iter().zip(padded) {
        is_equal &= byte.ct_eq(&expected);
    }
    is_equal.into()
}
