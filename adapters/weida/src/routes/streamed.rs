//! Streams message bodies chunk by chunk into and out of weida transfers. See
//! `docs/decisions/0045-streamed-bodies.md`.

use bytes::BytesMut;
use futures_util::stream::try_unfold;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use weida::{IncomingTransfer, OutgoingTransfer};
use weida_bridge::message::body::{Body, Length, PROGRESS_TIMEOUT, StreamPermit};
use weida_bridge::{DeliveryClass, DropCause};

use crate::routes::headers::max_prefix_bytes;
use crate::routes::route::WeidaRoute;

/// Maximum bytes read from a transfer at once.
const CHUNK_BYTES: usize = 60 << 10;

/// Writes a body as its chunks arrive.
///
/// The outer error is the reason why the body was abandoned, and the inner error comes from the
/// transfer. After either, the caller must drop the transfer, which resets the stream.
pub(crate) async fn write(
    body: &Body,
    transfer: &mut OutgoingTransfer,
) -> Result<Result<(), weida::Error>, DropCause> {
    let mut chunks = body.take().ok_or(DropCause::Internal)?;
    loop {
        let Some(chunk) = chunks.next().await? else {
            return Ok(Ok(()));
        };
        // The peer may be waiting for this body while other, unread transfers fill its window. Only
        // a timeout breaks that deadlock.
        let written = timeout(PROGRESS_TIMEOUT, transfer.write_chunk(chunk)).await;
        if let Err(error) = written.map_err(|_elapsed| DropCause::Expired)? {
            return Ok(Err(error));
        }
    }
}

/// Reserves one of the route's permits for streamed bodies, and returns it with the payload's
/// length. Returns `None` if the transfer must be read whole instead.
pub(crate) fn reserve_stream_permit(
    route: &WeidaRoute,
    transfer: &IncomingTransfer,
    max_bytes: usize,
) -> Option<(StreamPermit, usize)> {
    // The destination protocol needs the length before the body.
    let bytes = usize::try_from(transfer.meta().content_len?).ok()?;
    let streaming = route
        .streaming()
        .filter(|streaming| bytes > streaming.above_bytes())?;
    if bytes > max_bytes || max_prefix_bytes(transfer.meta()) > 0 {
        return None;
    }
    // A sender that requests no delivery report discards the message as soon as QUIC has
    // acknowledged the whole stream (the transport receipt of `docs/wire-protocol.md#dispatch`). On
    // an at-least-once route, the gateway must then keep the whole body, so that it can resend it.
    if transfer.meta().report.is_empty() && route.spec().route.delivery != DeliveryClass::AtMostOnce
    {
        return None;
    }
    Some((streaming.try_acquire()?, bytes))
}

/// Returns a body that reads the transfer on demand. Dropping it early stops the transfer.
pub(crate) fn read(permit: StreamPermit, bytes: usize, transfer: IncomingTransfer) -> Body {
    let chunks = try_unfold(transfer, |mut transfer| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        match transfer.read_buf(&mut chunk).await {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some((chunk.freeze(), transfer))),
            Err(_error) => Err(DropCause::BadPayload),
        }
    });
    permit.body(Length::Exactly(bytes), chunks)
}
