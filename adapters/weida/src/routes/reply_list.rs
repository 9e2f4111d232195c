//! The reply format between gateways for error replies and for requests with several replies.
//!
//! Each reply is a `u32` length, followed by wrapped metadata and the payload. The topic of the
//! metadata holds the failure code. `docs/decisions/0046-between-gateways.md` specifies the format.

use bytes::{BufMut as _, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::Instant;
use weida::{IncomingMeta, OutgoingTransfer, TransferMeta};
use weida_broker::transfer::write_payload;
use weida_engine::{DropCause, Envelope, Outcome, Refusal, Reply, RequestFailure, Topic};

use crate::errors::SendFailure;
use crate::routes::headers::{
    ACCEPTED_REPLIES, MAX_PREFIX_BYTES, REPLY_LIST, insert, unwrap_payload, wrap,
};

// The values of `ACCEPTED_REPLIES`.
const ONE: u64 = 1;
const SEVERAL: u64 = 2;

const VERSION: u64 = 1;

/// Announces in the header of a request that its sender can read a list.
pub(crate) fn offer(meta: &mut TransferMeta, request: &Envelope) {
    let accepted = if request.accepts_several_replies {
        SEVERAL
    } else {
        ONE
    };
    insert(&mut meta.extensions, ACCEPTED_REPLIES, accepted);
}

/// Returns whether the sender of a request can read a list.
pub(crate) fn is_offered(request: &IncomingMeta) -> bool {
    accepted(request).is_some()
}

/// Returns whether the sender of a request forwards more than one reply.
pub(crate) fn accepts_several(request: &IncomingMeta) -> bool {
    accepted(request) == Some(SEVERAL)
}

fn accepted(request: &IncomingMeta) -> Option<u64> {
    request.extension(ACCEPTED_REPLIES)?.as_uint()
}

/// Returns the frame header of a list.
pub(crate) fn header() -> TransferMeta {
    let mut meta = TransferMeta::default();
    insert(&mut meta.extensions, REPLY_LIST, VERSION);
    meta
}

/// Returns whether a reply transfer holds a list.
pub(crate) fn is_list(reply: &IncomingMeta) -> bool {
    reply
        .extension(REPLY_LIST)
        .and_then(|value| value.as_uint())
        == Some(VERSION)
}

/// Appends a reply to a list.
pub(crate) async fn write(list: &mut OutgoingTransfer, reply: Reply) -> Result<(), weida::Error> {
    write_payload(list, Some(encode_prefix(&reply)), reply.payload).await
}

fn encode_prefix(reply: &Reply) -> Bytes {
    let failure = reply.failure.map_or("", RequestFailure::as_str);
    let metadata = wrap(failure, reply.content_type.as_deref(), &reply.headers);
    let length = u32::try_from(metadata.len() + reply.payload.len()).unwrap_or(u32::MAX);
    let mut prefix = Vec::with_capacity(4 + metadata.len());
    prefix.put_u32(length);
    prefix.put_slice(&metadata);
    prefix.into()
}

/// Reads the next reply of a list. Its payload may have up to `max_bytes`.
///
/// # Errors
/// Fails at the end of the list, and if the reply is malformed or too large.
pub(crate) async fn read(
    list: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> Result<Reply, SendFailure> {
    let interrupted = |error| {
        let reason = format!("the reply was interrupted: {error}");
        SendFailure::Final(Outcome::Indeterminate, reason)
    };
    let too_large = || SendFailure::refused(Refusal::TooLarge, "the reply is too large");
    let length = list.read_u32().await.map_err(interrupted)?;
    if length as usize > max_bytes.saturating_add(MAX_PREFIX_BYTES) {
        return Err(too_large());
    }
    let mut entry = list.take(length.into());
    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes).await.map_err(interrupted)?;
    let mut envelope = Envelope::new(Topic::default(), bytes.into(), Instant::now());
    if entry.limit() > 0 || unwrap_payload(&mut envelope).is_none() {
        return Err(SendFailure::dropped(
            DropCause::BadPayload,
            "the reply is malformed",
        ));
    }
    if envelope.payload.len() > max_bytes {
        return Err(too_large());
    }
    let mut failures = RequestFailure::ALL.into_iter();
    Ok(Reply {
        failure: failures.find(|failure| failure.as_str() == envelope.topic.as_str()),
        payload: envelope.payload,
        content_type: envelope.content_type,
        headers: envelope.headers,
        ..Reply::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_complete_replies_within_the_limit_are_read() {
        let mut reply = Reply {
            payload: "no such order".into(),
            failure: Some(RequestFailure::UnknownEndpoint),
            ..Reply::default()
        };
        reply.headers.push("code", "404").unwrap();
        let entry = [encode_prefix(&reply), reply.payload.clone()].concat();
        let mut list = &entry.repeat(2)[..];
        for _ in 0..2 {
            assert_eq!(read(&mut list, 13).await.as_ref(), Ok(&reply));
        }
        assert!(read(&mut &entry[..], 12).await.is_err());
        for end in 0..entry.len() {
            assert!(read(&mut &entry[..end], 13).await.is_err(), "{end}");
        }
    }
}
