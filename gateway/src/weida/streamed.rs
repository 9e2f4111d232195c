//! Bodies that pass piece by piece: into a weida transfer, and out of one (`docs/decisions/0045-streamed-bodies.md`).

use bytes::BytesMut;
use futures_util::stream::try_unfold;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use weida::{IncomingTransfer, OutgoingTransfer};
use weida_bridge::body::{Body, Length, PACE_TIME, Place};
use weida_bridge::{DeliveryClass, DropCause};

use super::extension::max_prefix_bytes;
use crate::topology::route::RouteHandle;

/// Bytes taken from a transfer at once.
const PIECE_BYTES: usize = 60 << 10;

/// Writes a body as it comes. The outer error says why it is given up, the inner one is the transfer's; after either the transfer is to be
/// dropped, which resets it.
pub(super) async fn write(
    body: &Body,
    transfer: &mut OutgoingTransfer,
) -> Result<Result<(), weida::Error>, DropCause> {
    let mut pieces = body.take().ok_or(DropCause::Internal)?;
    loop {
        let Some(piece) = pieces.next().await? else {
            return Ok(Ok(()));
        };
        // A peer may wait for this very body while others that it has not read fill its window: only an end of this one frees it.
        let written = timeout(PACE_TIME, transfer.write_chunk(piece)).await;
        if let Err(error) = written.map_err(|_elapsed| DropCause::Expired)? {
            return Ok(Err(error));
        }
    }
}

/// Returns a place in the route and the payload's length, if a push can be streamed.
pub(super) fn place(
    route: &RouteHandle,
    transfer: &IncomingTransfer,
    max_bytes: usize,
) -> Option<(Place, usize)> {
    // The length stands in front of a body on the other side.
    let bytes = usize::try_from(transfer.meta().content_len?).ok()?;
    let streaming = route.streaming().filter(|it| bytes > it.above_bytes())?;
    if bytes > max_bytes || max_prefix_bytes(transfer.meta()) > 0 {
        return None;
    }
    // Who has only a receipt lets go with it: then we alone could send the message again.
    if transfer.meta().report.is_empty()
        && route.config().route.delivery != DeliveryClass::AtMostOnce
    {
        return None;
    }
    Some((streaming.place()?, bytes))
}

/// The payload of a transfer, read when the destination asks. Dropped before its end, the transfer is stopped.
pub(super) fn read(place: Place, bytes: usize, transfer: IncomingTransfer) -> Body {
    let pieces = try_unfold(transfer, |mut transfer| async move {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        match transfer.read_buf(&mut piece).await {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some((piece.freeze(), transfer))),
            Err(_broken) => Err(DropCause::BadPayload),
        }
    });
    place.body(Length::Exactly(bytes), pieces)
}
