//! Bodies that pass piece by piece: into a weida transfer, and out of one (`docs/decisions/0045-streamed-bodies.md`).

use bytes::BytesMut;
use futures_util::stream::try_unfold;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use weida::{IncomingTransfer, OutgoingTransfer};
use weida_bridge::body::{Body, Length, PACE_TIME, Place};
use weida_bridge::{DeliveryClass, DropCause, FabricError, Outcome};

use crate::policy::message::Mark;
use crate::route::RouteHandle;

type Answer = Result<Outcome, FabricError>;

/// Bytes taken from a transfer at once.
const PIECE_BYTES: usize = 60 << 10;

/// Writes a body as it comes. The outer error says why it is given up, the inner one is the transfer's; after either the transfer is to be
/// dropped, which resets it.
pub(super) async fn write(
    body: &Body,
    transfer: &mut OutgoingTransfer,
    mark: &Mark,
) -> Result<Result<(), weida::Error>, DropCause> {
    let mut pieces = body.take().ok_or(DropCause::Internal)?;
    loop {
        // A slow source does not make the destination one that takes nothing.
        mark.waiting();
        let Some(piece) = pieces.next().await? else {
            return Ok(Ok(()));
        };
        mark.unsent();
        // A peer may wait for this very body while others that it has not read fill its window: only an end of this one frees it.
        let written = timeout(PACE_TIME, transfer.write_chunk(piece)).await;
        if let Err(error) = written.map_err(|_elapsed| DropCause::Expired)? {
            return Ok(Err(error));
        }
    }
}

/// The end of an attempt with a body. Once that was begun no other attempt can follow, which an error would ask for.
pub(super) async fn ended(body: Body, attempt: impl Future<Output = Answer>) -> Answer {
    match attempt.await {
        Ok(outcome) if outcome.reached().is_some() => {
            body.count_delivered();
            Ok(outcome)
        }
        Err(_) if body.is_taken() => Ok(Outcome::Indeterminate),
        answer => answer,
    }
}

/// A place in its route and its length, for a push that need not be collected. `is_told`: its pusher ordered a report.
pub(super) fn place(
    route: &RouteHandle,
    transfer: &IncomingTransfer,
    is_told: bool,
) -> Option<(Place, usize)> {
    // The length stands in front of a body on the other side.
    let bytes = usize::try_from(transfer.meta().content_len?).ok()?;
    let streaming = route.streaming().filter(|it| bytes > it.above_bytes())?;
    // Who has only a receipt lets go with it: then we alone could send the message again.
    if !is_told && route.config().route.delivery != DeliveryClass::AtMostOnce {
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
