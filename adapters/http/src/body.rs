//! Reads bodies within a size limit.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::Bytes;
use hyper::body::{Body, Incoming};

/// The reason why a body was not read to its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body is larger than {0} bytes")]
    TooLarge(usize),
    #[error("the body is incomplete: {0}")]
    Incomplete(#[from] hyper::Error),
}

/// Appends `body` to `out`, which then has at most `limit` bytes. A declared length is checked
/// first, but memory is allocated only for bytes that have arrived.
///
/// The bytes are copied, so that a queued message does not keep the connection's buffer alive.
///
/// # Cancel safety
/// `out` keeps what was read.
pub(crate) async fn read(
    body: &mut Incoming,
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<(), BodyError> {
    if body.size_hint().lower() > limit as u64 {
        return Err(BodyError::TooLarge(limit));
    }
    while let Some(chunk) = next_chunk(body).await? {
        if out.len() + chunk.len() > limit {
            return Err(BodyError::TooLarge(limit));
        }
        out.extend_from_slice(&chunk);
    }
    Ok(())
}

/// Returns the next part of `body`, or `None` at its end. Trailers are ignored.
pub(crate) async fn next_chunk(body: &mut Incoming) -> hyper::Result<Option<Bytes>> {
    let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
    let data = |frame: hyper::body::Frame<Bytes>| frame.into_data().unwrap_or_default();
    Ok(frame.transpose()?.map(data))
}
