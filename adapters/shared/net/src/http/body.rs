//! The bodies of requests and responses.

use bytes::Bytes;
use http_body_util::combinators::{BoxBody, UnsyncBoxBody};
use http_body_util::{BodyExt as _, Full};
use hyper::HeaderMap;
use hyper::body::Body as _;

/// The body of a request. [`full_body`] creates one from bytes.
pub type RequestBody = UnsyncBoxBody<Bytes, tower::BoxError>;

/// The body of a response, as a stream. [`read_body`] collects it.
pub type ResponseBody = BoxBody<Bytes, hyper::Error>;

/// The reason why a body was not read to its end.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body exceeds this limit.
    #[error("the body is larger than {0} bytes")]
    TooLarge(usize),
    /// The connection ended, or the framing is invalid.
    #[error("the body is incomplete: {0}")]
    Incomplete(#[from] hyper::Error),
}

/// Returns a body with a known length.
#[must_use]
pub fn full_body(bytes: Bytes) -> RequestBody {
    Full::new(bytes).map_err(Into::into).boxed_unsync()
}

/// Appends `body` to `out`, which then has at most `limit` bytes, and returns the trailers.
///
/// The bytes are copied, so that a queued message does not keep the connection's buffer alive.
///
/// # Errors
///
/// Fails if the body is incomplete or too large. A declared length is checked first, but memory is
/// allocated only for bytes that have arrived.
///
/// # Cancel safety
///
/// `out` keeps what was read.
pub async fn read_body(
    mut body: ResponseBody,
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<Option<HeaderMap>, BodyError> {
    if body.size_hint().lower() > limit as u64 {
        return Err(BodyError::TooLarge(limit));
    }
    let mut trailers = None;
    while let Some(frame) = body.frame().await {
        match frame?.into_data() {
            Ok(data) if out.len() + data.len() > limit => return Err(BodyError::TooLarge(limit)),
            Ok(data) => out.extend_from_slice(&data),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    Ok(trailers)
}
