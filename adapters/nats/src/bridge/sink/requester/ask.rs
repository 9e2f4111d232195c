//! Requests of weida peers to responders at the broker. [nats 6]

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::{Instant, timeout_at};
use weida_bridge::{Outcome, Reply};

use crate::bridge::headers::to_reply;
use crate::bridge::settle::of_service_error;
use crate::client::{Line, Outgoing, Unsent};
use crate::codec::Subject;
use crate::config::Answers;

/// A requester waits for so long where its route does not say.
const PATIENCE: Duration = Duration::from_secs(10);
/// Nobody subscribes to what was asked.
const NOBODY: u16 = 503;

/// Asks, and waits as long as the route and its requester do.
pub(super) async fn ask(
    line: &Line,
    message: Outgoing,
    answers: Answers,
    within: Option<Duration>,
    until: Option<Instant>,
) -> Result<Outcome, Unsent> {
    let now = Instant::now();
    let longest = now + within.unwrap_or(PATIENCE);
    let until = until.map_or(longest, |until| until.min(longest));
    match answers {
        Answers::First => {
            let within = until.saturating_duration_since(now);
            let answer = line.request(&message, within).await?;
            let error = of_service_error(&answer.headers);
            Ok(error.unwrap_or_else(|| Outcome::Reply(Box::new(to_reply(&answer)))))
        }
        Answers::Many {
            max_replies,
            window,
        } => gather(line, message, max_replies, until.min(now + window)).await,
    }
}

/// Collects what comes until there is enough or the time is over.
async fn gather(
    line: &Line,
    message: Outgoing,
    max_replies: usize,
    until: Instant,
) -> Result<Outcome, Unsent> {
    let inbox = Subject::parse(&line.new_inbox()).map_err(|_| Unsent::Denied)?;
    let mut reader = line.subscribe(inbox.as_str(), None).await?;
    line.publish(message, Some(&inbox)).await?;
    let mut replies = Vec::new();
    while replies.len() < max_replies {
        let Ok(answer) = timeout_at(until, reader.next()).await else {
            break;
        };
        match answer.ok_or(Unsent::Ended)? {
            Ok(answer)
                if answer
                    .status
                    .as_ref()
                    .is_some_and(|(code, _)| *code == NOBODY) =>
            {
                return Err(Unsent::NoResponders);
            }
            Ok(answer) if of_service_error(&answer.headers).is_none() => {
                replies.push(answer.payload);
            }
            // One that cannot, or that nobody can read, is no answer.
            Ok(_) | Err(_) => {}
        }
    }
    if replies.is_empty() {
        return Err(Unsent::TimedOut);
    }
    Ok(Outcome::Reply(Box::new(Reply {
        payload: array(&replies),
        content_type: Some("application/cbor".into()),
        ..Reply::default()
    })))
}

/// A CBOR array of byte strings. [RFC 8949 3]
fn array(items: &[Bytes]) -> Bytes {
    let bytes = items.iter().map(|item| item.len() + 9).sum::<usize>();
    let mut out = BytesMut::with_capacity(bytes + 9);
    head(&mut out, 4, items.len());
    for item in items {
        head(&mut out, 2, item.len());
        out.put_slice(item);
    }
    out.freeze()
}

/// The kind of an item and its length, in the fewest bytes.
fn head(out: &mut BytesMut, kind: u8, length: usize) {
    let kind = kind << 5;
    match length {
        0..=23 => out.put_u8(kind | u8::try_from(length).unwrap_or(0)),
        _ => match (
            u8::try_from(length),
            u16::try_from(length),
            u32::try_from(length),
        ) {
            (Ok(length), _, _) => {
                out.put_u8(kind | 24);
                out.put_u8(length);
            }
            (_, Ok(length), _) => {
                out.put_u8(kind | 25);
                out.put_u16(length);
            }
            (_, _, Ok(length)) => {
                out.put_u8(kind | 26);
                out.put_u32(length);
            }
            _ => {
                out.put_u8(kind | 27);
                out.put_u64(length as u64);
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_answers_are_one_array() {
        let array = |items: &[&'static [u8]]| {
            let items: Vec<Bytes> = items.iter().copied().map(Bytes::from_static).collect();
            array(&items)
        };
        assert_eq!(&*array(&[b"a", b"", b"bc"]), b"\x83\x41a\x40\x42bc");
        assert_eq!(array(&[&[0; 24]])[..3], [0x81, 0x58, 24]);
        assert_eq!(array(&[&[0; 256]])[..4], [0x81, 0x59, 1, 0]);
    }
}
