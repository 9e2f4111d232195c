//! Messages read out of a stream: the last one of a subject is the value of a key.
//!
//! They come as base64 in JSON, which no header can break.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::{Value as Json, json};

use super::api::{Api, ApiError, code};
use crate::client::wire::{Incoming, Unreadable};
use crate::codec::{BadHeaders, HeaderBlock, Headers, Subject};

/// A message as its stream keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Value {
    pub(crate) subject: Box<str>,
    /// Its place in the stream: the revision of a key.
    pub(crate) revision: u64,
    /// What can be read of its headers.
    pub(crate) headers: Result<Headers, BadHeaders>,
    /// Whether a connection can bear it: the library ends one over a header that is no text.
    pub(crate) readable: bool,
    pub(crate) payload: Bytes,
}

impl Value {
    /// Converts the message into a delivery that is acknowledged at `reply`.
    pub(crate) fn into_delivery(self, reply: String) -> Result<Incoming, Unreadable> {
        let (subject, reply, payload) = ((&*self.subject).into(), Some(reply.into()), self.payload);
        match self.headers {
            Ok(headers) => Ok(Incoming {
                subject,
                reply,
                headers,
                status: None,
                payload,
            }),
            Err(why) => Err(Unreadable {
                subject,
                reply,
                payload,
                why,
            }),
        }
    }
}

/// The last message of a subject; none when there is none.
pub(crate) async fn last_value(
    api: &Api,
    stream: &str,
    subject: &Subject,
) -> Result<Option<Value>, ApiError> {
    ask(api, stream, &json!({ "last_by_subj": subject.as_str() })).await
}

/// The message with this number; none when it is gone.
pub(crate) async fn message(api: &Api, stream: &str, seq: u64) -> Result<Option<Value>, ApiError> {
    ask(api, stream, &json!({ "seq": seq })).await
}

/// The first message from this number on that a filter picks.
pub(crate) async fn message_from(
    api: &Api,
    stream: &str,
    seq: u64,
    filter: &str,
) -> Result<Option<Value>, ApiError> {
    ask(api, stream, &json!({ "seq": seq, "next_by_subj": filter })).await
}

async fn ask(api: &Api, stream: &str, which: &Json) -> Result<Option<Value>, ApiError> {
    match api.ask(&format!("STREAM.MSG.GET.{stream}"), which).await {
        Ok(answer) => read(&answer).map(Some).ok_or(ApiError::Malformed),
        Err(error) if error.is(code::NO_MESSAGE) => Ok(None),
        Err(error) => Err(error),
    }
}

fn read(answer: &Json) -> Option<Value> {
    let message = answer.get("message")?;
    let bytes = |key| match message.get(key).and_then(Json::as_str) {
        Some(text) => BASE64_STANDARD.decode(text).ok(),
        None => Some(Vec::new()),
    };
    let block = bytes("hdrs")?;
    let read = match block.is_empty() {
        true => Ok(HeaderBlock::default()),
        false => HeaderBlock::parse(&block),
    };
    Some(Value {
        readable: read.as_ref().is_ok_and(|read| read.unreadable == 0),
        subject: message.get("subject")?.as_str()?.into(),
        revision: message.get("seq")?.as_u64()?,
        headers: read.map(|read| read.headers),
        payload: bytes("data")?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_message_is_read_with_its_headers() {
        let answer = json!({ "message": {
            "subject": "$KV.cfg.a", "seq": 7, "time": "2026-12-24T10:00:00Z",
            "hdrs": BASE64_STANDARD.encode("NATS/1.0\r\nKV-Operation: DEL\r\n\r\n"),
            "data": BASE64_STANDARD.encode("on"),
        }});
        let value = read(&answer).unwrap();
        assert_eq!(
            (&*value.subject, value.revision, &*value.payload),
            ("$KV.cfg.a", 7, &b"on"[..])
        );
        assert_eq!(value.headers.unwrap().get("KV-Operation"), Some("DEL"));
        let bare = json!({ "message": { "subject": "a", "seq": 1 } });
        assert!(read(&bare).unwrap().payload.is_empty());
        let odd =
            json!({ "message": { "subject": "a", "seq": 1, "hdrs": BASE64_STANDARD.encode("x") } });
        assert!(read(&odd).is_some_and(|it| it.headers.is_err() && !it.readable));
        assert_eq!(read(&json!({})), None);
    }
}
