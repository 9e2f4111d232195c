//! One weida transfer becomes one envelope: who sent it, what its header says, the whole payload within a cap.
//!
//! Unless it is streamed (`streamed.rs`), a payload is collected here, up to the route's
//! `max_message_bytes` and within [`COLLECT_TIME`] [weida BR-13]. What is refused is refused before it is read where
//! that is possible: a peer hears of a stop for certain only while it is still writing [weida TX-6].

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use tracing::{debug, info};
use weida::{IncomingMeta, IncomingTransfer};
use weida_bridge::metrics::{RefusedCause, RefusedOp};
use weida_bridge::{Captures, Claim, DropCause, Envelope, WEIDA};
use weida_core::Topic;

use super::extension::{Described, describe};
use crate::grants::{Proved, WeidaGrants};
use crate::route::RouteHandle;

/// How long a payload may take to arrive, so that stalled senders cannot hold a route's places for ever.
pub(super) const COLLECT_TIME: Duration = Duration::from_secs(30);
/// Payload bytes taken from a stream at once.
const CHUNK_BYTES: usize = 64 << 10;

/// Why a transfer is not taken. It is stopped with REJECTED by dropping it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Refused {
    /// Its header names nothing that the route's destination can be called.
    BadName,
    /// Its topic holds characters that foreign clients close their connection over.
    BadTopic,
    /// Its header carries more than crosses a route, or a mark that cannot be used.
    Header(DropCause),
    /// Larger than the route takes.
    TooLarge,
    /// It broke off, or took too long.
    Incomplete,
}

impl Refused {
    const fn cause(self) -> RefusedCause {
        match self {
            Self::BadName | Self::BadTopic => RefusedCause::BadName,
            Self::Header(DropCause::NameTooLong) => RefusedCause::NameTooLong,
            Self::Header(DropCause::MetaTooLarge) => RefusedCause::MetaTooLarge,
            Self::Header(_) | Self::Incomplete => RefusedCause::Malformed,
            Self::TooLarge => RefusedCause::TooLarge,
        }
    }

    const fn reason(self) -> &'static str {
        match self {
            Self::BadName => "the message has no topic, but the route's destination requires one",
            Self::BadTopic => {
                "the topic contains control characters, which make MQTT clients disconnect"
            }
            Self::Header(_) => "a header cannot be forwarded",
            Self::TooLarge => "the payload exceeds the size limit of the route or listener",
            Self::Incomplete => "the payload was incomplete or timed out",
        }
    }

    /// How a copy is counted that was lost for this.
    const fn drop_cause(self) -> DropCause {
        match self {
            Self::BadName | Self::BadTopic => DropCause::BadName,
            Self::Header(cause) => cause,
            Self::TooLarge => DropCause::TooLarge,
            Self::Incomplete => DropCause::BadPayload,
        }
    }

    /// Counts a copy of a remote publisher that the route asked for and cannot take. Nobody hears of a refused copy, so it
    /// is a loss of the route.
    pub(super) fn lose(self, route: &RouteHandle, payload_bytes: usize) {
        route.parts().ledger.lost(payload_bytes, self.drop_cause());
        debug!(route = %route.id(), reason = self.reason(), "dropped message from weida publisher");
    }

    /// Counts it at the listener and says whose transfer it was and why. The peer hears it too, so it was no message of the
    /// route.
    pub(super) fn tell(
        self,
        route: &RouteHandle,
        grants: &WeidaGrants,
        transfer: &IncomingTransfer,
    ) {
        route.parts().stats.refused(self.cause());
        grants.refusals().count(RefusedOp::Publish, self.cause());
        info!(
            code = "WEI002",
            route = %route.id(),
            listener = grants.refusals().listener(),
            cause = self.cause().as_str(),
            reason = self.reason(),
            topic = transfer.meta().topic.as_deref().map(Claim).map(tracing::field::debug),
            peer = %Proved::by(transfer.meta().peer.as_ref()),
            addr = transfer.remote_address().map(tracing::field::display),
            "rejected message from weida peer"
        );
    }
}

/// Reads a header and judges it for one route, before the payload is read.
pub(super) fn judge(
    route: &RouteHandle,
    meta: &IncomingMeta,
    now: Instant,
    max_bytes: usize,
) -> Result<Described, Refused> {
    let described = describe(meta, now).map_err(Refused::Header)?;
    admit(route, &described, meta.content_len, max_bytes)?;
    Ok(described)
}

/// Whether one route takes what this header describes.
pub(super) fn admit(
    route: &RouteHandle,
    described: &Described,
    content_len: Option<u64>,
    max_bytes: usize,
) -> Result<(), Refused> {
    if described.removed > 0 {
        route.parts().stats.reserved_name(described.removed);
    }
    let named = described
        .topic
        .as_ref()
        .is_some_and(|topic| !topic.as_str().is_empty());
    if !named {
        // Absent is the empty topic; whether that will do is up to the destination's template.
        let nothing = Captures::new(&WEIDA, "#", "").meta(&described.meta);
        if route.config().route.topic.render(&nothing).is_err() {
            return Err(Refused::BadName);
        }
    } else if let Some(topic) = described.topic.as_ref().map(Topic::as_str)
        && !topic.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        && !can_be_spelled(route, topic, described)
    {
        return Err(Refused::BadTopic);
    }
    if content_len.is_some_and(|bytes| bytes > max_bytes as u64) {
        return Err(Refused::TooLarge);
    }
    Ok(())
}

/// Whether foreign clients can be sent what a topic with unusual characters becomes. Only such topics are rendered here, ahead of
/// the payload; the adapter judges every one.
fn can_be_spelled(route: &RouteHandle, topic: &str, described: &Described) -> bool {
    let captures = Captures::new(&WEIDA, "#", topic).meta(&described.meta);
    // What cannot be rendered without the route's filter is left to the adapter.
    let rendered = route.config().route.topic.render(&captures);
    let told = route.config().to.foreign();
    rendered.map_or(true, |name| told.is_none_or(|it| it.can_be_told(&name)))
}

/// Reads the payload, up to `max_bytes`, and builds the envelope of `route`.
///
/// # Cancel safety
/// Dropped midway, the transfer is stopped with REJECTED.
pub(super) async fn collect(
    route: &RouteHandle,
    described: Described,
    transfer: &mut IncomingTransfer,
    received_at: Instant,
    max_bytes: usize,
) -> Result<Envelope, Refused> {
    let payload = tokio::time::timeout(COLLECT_TIME, read(transfer, max_bytes))
        .await
        .map_err(|_elapsed| Refused::Incomplete)??;
    Ok(envelope(route, described, transfer, payload, received_at))
}

/// The envelope of `route` with what a transfer's header says.
pub(super) fn envelope(
    route: &RouteHandle,
    described: Described,
    transfer: &IncomingTransfer,
    payload: Bytes,
    received_at: Instant,
) -> Envelope {
    let empty = || Topic::try_from("").unwrap_or_default();
    let topic = described.topic.unwrap_or_else(empty);
    let mut envelope = Envelope::new(route.id().clone(), topic, payload, received_at);
    envelope.content_type = described.content_type;
    envelope.trace = described.trace;
    envelope.expires_at = described.expires_at;
    envelope.meta = described.meta;
    envelope.via = described.via;
    envelope.peer = transfer.meta().peer;
    note_spelling(route, &envelope);
    envelope
}

/// Counts a topic that the foreign side cannot spell as it came: it would come back spelled otherwise [mqtt 10].
pub(super) fn note_spelling(route: &RouteHandle, envelope: &Envelope) {
    if !WEIDA.is_canonical(envelope.topic.as_str()) {
        route.parts().stats.respelled();
    }
}

/// The whole payload: no copy when it arrived in one piece, one copy otherwise.
async fn read(transfer: &mut IncomingTransfer, max_bytes: usize) -> Result<Bytes, Refused> {
    let broken = |_error| Refused::Incomplete;
    let mut whole = Bytes::new();
    let mut pieces = BytesMut::new();
    while let Some(piece) = transfer.read_chunk(CHUNK_BYTES).await.map_err(broken)? {
        if whole.len() + pieces.len() + piece.len() > max_bytes {
            return Err(Refused::TooLarge);
        }
        if whole.is_empty() && pieces.is_empty() {
            whole = piece;
        } else {
            if pieces.is_empty() {
                pieces = BytesMut::from(&*std::mem::take(&mut whole));
            }
            pieces.extend_from_slice(&piece);
        }
    }
    Ok(if pieces.is_empty() {
        whole
    } else {
        pieces.freeze()
    })
}
