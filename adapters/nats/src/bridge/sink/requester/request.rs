//! Sends one request to NATS responders, and waits for the first reply or collects several.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::{Instant, timeout_at};
use weida_bridge::{Outcome, Reply};

use crate::bridge::headers::to_reply;
use crate::bridge::service_error::service_error_outcome;
use crate::client::{ClientHandle, OutgoingMessage, RequestError};
use crate::codec::Subject;
use crate::config::ReplyPolicy;

/// Request timeout for routes that set none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The "no responders" status.
const NO_RESPONDERS: u16 = 503;

/// Sends a request, and waits until the route's timeout or the requester's deadline, whichever is
/// earlier.
pub(super) async fn send_request(
    client: &ClientHandle,
    message: OutgoingMessage,
    policy: ReplyPolicy,
    timeout: Option<Duration>,
    deadline: Option<Instant>,
) -> Result<Outcome, RequestError> {
    let now = Instant::now();
    let latest = now + timeout.unwrap_or(DEFAULT_TIMEOUT);
    let deadline = deadline.map_or(latest, |deadline| deadline.min(latest));
    match policy {
        ReplyPolicy::First => {
            let timeout = deadline.saturating_duration_since(now);
            let reply = client.request(&message, timeout).await?;
            let error = service_error_outcome(&reply.headers);
            Ok(error.unwrap_or_else(|| Outcome::Reply(Box::new(to_reply(&reply)))))
        }
        ReplyPolicy::Many {
            max_replies,
            window,
        } => collect_replies(client, message, max_replies, deadline.min(now + window)).await,
    }
}

/// Collects replies until there are `max_replies` or the deadline has passed.
async fn collect_replies(
    client: &ClientHandle,
    message: OutgoingMessage,
    max_replies: usize,
    deadline: Instant,
) -> Result<Outcome, RequestError> {
    let inbox = Subject::parse(&client.new_inbox()).map_err(|_| RequestError::Denied)?;
    let mut reader = client.subscribe(inbox.as_str(), None).await?;
    client.publish(message, Some(&inbox)).await?;
    let mut replies = Vec::new();
    while replies.len() < max_replies {
        let Ok(reply) = timeout_at(deadline, reader.next()).await else {
            break;
        };
        let reply = reply.ok_or(RequestError::Closed)?;
        if matches!(reply.status, Some((NO_RESPONDERS, _))) {
            return Err(RequestError::NoResponders);
        }
        // Service errors and malformed replies are skipped.
        if reply.header_error.is_none() && service_error_outcome(&reply.headers).is_none() {
            replies.push(reply.payload);
        }
    }
    if replies.is_empty() {
        return Err(RequestError::TimedOut);
    }
    Ok(Outcome::Reply(Box::new(Reply {
        payload: cbor_array(&replies),
        content_type: Some("application/cbor".into()),
        ..Reply::default()
    })))
}

/// Encodes a CBOR array of byte strings (RFC 8949 §3).
fn cbor_array(items: &[Bytes]) -> Bytes {
    let bytes = items.iter().map(|item| item.len() + 9).sum::<usize>();
    let mut out = BytesMut::with_capacity(bytes + 9);
    write_cbor_header(&mut out, 4, items.len());
    for item in items {
        write_cbor_header(&mut out, 2, item.len());
        out.put_slice(item);
    }
    out.freeze()
}

/// Writes the major type and length of a CBOR item in the shortest form.
fn write_cbor_header(out: &mut BytesMut, major_type: u8, length: usize) {
    let length = (length as u64).to_be_bytes();
    let (info, argument): (u8, &[u8]) = match &length {
        [0, 0, 0, 0, 0, 0, 0, small @ ..24] => (*small, &[]),
        [0, 0, 0, 0, 0, 0, 0, rest @ ..] => (24, rest),
        [0, 0, 0, 0, 0, 0, rest @ ..] => (25, rest),
        [0, 0, 0, 0, rest @ ..] => (26, rest),
        all => (27, all),
    };
    out.put_u8(major_type << 5 | info);
    out.put_slice(argument);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_encoded_as_a_cbor_array() {
        let encode = |items: &[&'static [u8]]| {
            let items: Vec<Bytes> = items.iter().copied().map(Bytes::from_static).collect();
            cbor_array(&items)
        };
        assert_eq!(&*encode(&[b"a", b"", b"bc"]), b"\x83\x41a\x40\x42bc");
        assert_eq!(encode(&[&[0; 24]])[..3], [0x81, 0x58, 24]);
        assert_eq!(encode(&[&[0; 256]])[..4], [0x81, 0x59, 1, 0]);
    }
}
