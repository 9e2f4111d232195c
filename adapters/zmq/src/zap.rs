//! The ZeroMQ Authentication Protocol (27/ZAP): requests, replies and handlers.

use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;

use crate::zmtp::{Credentials, Metadata, ProtocolCode, Violation};

/// The endpoint that a REP or ROUTER socket binds to act as its context's ZAP handler.
pub const ZAP_ENDPOINT: &str = "inproc://zeromq.zap.01";

const VERSION: &[u8] = b"1.0";

/// An authentication request.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ZapRequest {
    /// The socket's `zap_domain`.
    pub domain: String,
    /// The peer's IP address, or `uid:gid:pid` for an `ipc` connection.
    pub address: String,
    /// The routing ID that the peer announced. Empty if it is not known yet.
    pub identity: Bytes,
    /// The peer's credentials.
    pub credentials: Credentials,
}

/// The result of an authentication request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ZapReply {
    /// Status 200: accept the peer.
    Accept {
        /// Becomes [`crate::PeerInfo::user_id`].
        user_id: String,
        /// Properties to add to the peer's metadata.
        metadata: Metadata,
    },
    /// Status 300: close the connection without ERROR, so that the peer may retry.
    TryLater,
    /// Status 400: reject the peer.
    Deny,
    /// Status 500: the handler failed.
    Failure,
}

impl ZapReply {
    /// Returns a reply that accepts the peer with this user ID.
    #[must_use]
    pub fn accept(user_id: impl Into<String>) -> Self {
        Self::Accept {
            user_id: user_id.into(),
            metadata: Metadata::new(),
        }
    }
}

/// The future returned by [`ZapHandler::authenticate`].
pub type ZapFuture<'a> = Pin<Box<dyn Future<Output = ZapReply> + Send + 'a>>;

/// Authenticates peers during the handshake.
///
/// The returned future is dropped when `handshake_ivl` expires, so it must be cancel safe.
pub trait ZapHandler: Send + Sync + 'static {
    /// Authenticates one peer.
    fn authenticate(&self, request: ZapRequest) -> ZapFuture<'_>;
}

impl<F> ZapHandler for F
where
    F: Fn(ZapRequest) -> ZapReply + Send + Sync + 'static,
{
    fn authenticate(&self, request: ZapRequest) -> ZapFuture<'_> {
        let reply = self(request);
        Box::pin(std::future::ready(reply))
    }
}

impl ZapRequest {
    /// Encodes the request, including the empty delimiter frame that a DEALER must send.
    pub(crate) fn to_frames(&self, request_id: &Bytes) -> Vec<Bytes> {
        let (mechanism, credentials): (&'static [u8], Vec<Bytes>) = match &self.credentials {
            Credentials::Null => (b"NULL", Vec::new()),
            Credentials::Plain { user, password } => (
                b"PLAIN",
                vec![user.clone(), Bytes::copy_from_slice(password)],
            ),
            Credentials::Curve(key) => (b"CURVE", vec![Bytes::copy_from_slice(&key.0)]),
        };
        let mut frames = vec![
            Bytes::new(),
            Bytes::from_static(VERSION),
            request_id.clone(),
            Bytes::copy_from_slice(self.domain.as_bytes()),
            Bytes::copy_from_slice(self.address.as_bytes()),
            self.identity.clone(),
            Bytes::from_static(mechanism),
        ];
        frames.extend(credentials);
        frames
    }
}

/// Decodes the reply of a ZAP handler socket, which must have exactly seven frames.
pub(crate) fn decode_reply(frames: &[Bytes], request_id: &Bytes) -> Result<ZapReply, ProtocolCode> {
    let [delimiter, version, id, status, _text, user_id, metadata] = frames else {
        return Err(ProtocolCode::ZAP_MALFORMED_REPLY);
    };
    if !delimiter.is_empty() {
        return Err(ProtocolCode::ZAP_MALFORMED_REPLY);
    }
    if version != VERSION {
        return Err(ProtocolCode::ZAP_BAD_VERSION);
    }
    if id != request_id {
        return Err(ProtocolCode::ZAP_BAD_REQUEST_ID);
    }
    match &status[..] {
        b"200" => {
            let metadata = Metadata::decode(metadata, &Violation::MalformedReady)
                .map_err(|_| ProtocolCode::ZAP_INVALID_METADATA)?;
            Ok(ZapReply::Accept {
                user_id: String::from_utf8_lossy(user_id).into_owned(),
                metadata,
            })
        }
        b"300" => Ok(ZapReply::TryLater),
        b"400" => Ok(ZapReply::Deny),
        b"500" => Ok(ZapReply::Failure),
        _ => Err(ProtocolCode::ZAP_INVALID_STATUS_CODE),
    }
}

#[cfg(test)]
mod tests {
    use proptest::strategy::Strategy;

    use super::*;

    fn reply(frames: &[&'static [u8]]) -> Result<ZapReply, ProtocolCode> {
        let frames: Vec<Bytes> = frames
            .iter()
            .map(|frame| Bytes::from_static(frame))
            .collect();
        decode_reply(&frames, &Bytes::from_static(b"7"))
    }

    #[test]
    fn reply_decoding_is_strict() {
        assert_eq!(
            reply(&[b"", b"1.0", b"7", b"200", b"OK", b"ann", b""]),
            Ok(ZapReply::accept("ann"))
        );
        assert_eq!(
            reply(&[b"", b"1.0", b"7", b"300", b"", b"", b""]),
            Ok(ZapReply::TryLater)
        );
        assert_eq!(
            reply(&[b"", b"1.0", b"7", b"400", b"", b"", b""]),
            Ok(ZapReply::Deny)
        );
        assert_eq!(
            reply(&[b"", b"1.0", b"7", b"500", b"", b"", b""]),
            Ok(ZapReply::Failure)
        );
        for (frames, code) in [
            (
                &[&b""[..], b"1.0", b"7", b"200", b"OK", b"ann"][..],
                ProtocolCode::ZAP_MALFORMED_REPLY,
            ),
            (
                &[b"", b"1.0", b"7", b"200", b"OK", b"ann", b"", b""],
                ProtocolCode::ZAP_MALFORMED_REPLY,
            ),
            (
                &[b"x", b"1.0", b"7", b"200", b"OK", b"ann", b""],
                ProtocolCode::ZAP_MALFORMED_REPLY,
            ),
            (
                &[b"", b"1.1", b"7", b"200", b"OK", b"ann", b""],
                ProtocolCode::ZAP_BAD_VERSION,
            ),
            (
                &[b"", b"1.0", b"8", b"200", b"OK", b"ann", b""],
                ProtocolCode::ZAP_BAD_REQUEST_ID,
            ),
            (
                &[b"", b"1.0", b"7", b"201", b"OK", b"ann", b""],
                ProtocolCode::ZAP_INVALID_STATUS_CODE,
            ),
            (
                &[b"", b"1.0", b"7", b"200", b"OK", b"ann", b"\x01a\0"],
                ProtocolCode::ZAP_INVALID_METADATA,
            ),
        ] {
            assert_eq!(reply(frames), Err(code));
        }
    }

    proptest::proptest! {
        #[test]
        fn only_status_200_with_the_request_id_accepts(
            frames in proptest::collection::vec(
                proptest::prop_oneof![
                    proptest::sample::select(vec![
                        &b""[..], b"1.0", b"7", b"200", b"400", b"\x01a\0\0\0\0",
                    ])
                        .prop_map(Bytes::from_static),
                    proptest::collection::vec(0u8..=255, 0..9).prop_map(Bytes::from),
                ],
                5..9,
            ),
        ) {
            let reply = decode_reply(&frames, &Bytes::from_static(b"7"));
            if let Ok(ZapReply::Accept { .. }) = reply {
                proptest::prop_assert_eq!(frames.len(), 7);
                let head = [&b""[..], b"1.0", b"7", b"200"];
                proptest::prop_assert_eq!(&frames[..4], &head[..]);
            }
        }
    }
}
