//! Reads individual messages from a stream. The last message of a subject is the value of a key.
//!
//! The API returns them as base64 in JSON, so malformed headers cannot break the connection.

use std::time::UNIX_EPOCH;

use async_nats::jetstream::ErrorCode;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::{Value as Json, json};

use super::api::{ApiError, JetStreamApi};
use crate::client::library::IncomingMessage;
use crate::codec::{HeaderBlock, HeaderError, HeaderList};

/// A message stored in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredMessage {
    pub(crate) subject: Box<str>,
    /// The stream sequence, which is the revision of a key.
    pub(crate) revision: u64,
    /// When the server stored the message, in nanoseconds since the Unix epoch.
    pub(crate) timestamp: u64,
    /// The parsed headers.
    pub(crate) headers: Result<HeaderList, HeaderError>,

    pub(crate) payload: Bytes,
}

impl StoredMessage {
    /// Converts the response to `STREAM.MSG.GET`. Returns `None` if there is no such message.
    pub(crate) fn from_response(
        response: Result<Json, ApiError>,
    ) -> Result<Option<Self>, ApiError> {
        match response {
            Ok(response) => parse(&response).map(Some).ok_or(ApiError::Malformed),
            Err(error) if error.is(ErrorCode::NO_MESSAGE_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Converts the message into a delivery that is acknowledged at `reply`.
    pub(crate) fn into_delivery(self, reply: String) -> IncomingMessage {
        IncomingMessage {
            subject: (&*self.subject).into(),
            reply: Some(reply.into()),
            header_error: self.headers.as_ref().err().copied(),
            headers: self.headers.unwrap_or_default(),
            status: None,
            size: self.payload.len(),
            payload: self.payload,
        }
    }
}

/// Returns the message with this sequence, or `None` if it has been deleted.
pub(crate) async fn get_message(
    api: &JetStreamApi,
    stream: &str,
    seq: u64,
) -> Result<Option<StoredMessage>, ApiError> {
    get(api, stream, &json!({ "seq": seq })).await
}

/// Returns the first message at or after `seq` that matches `filter`.
pub(crate) async fn next_message(
    api: &JetStreamApi,
    stream: &str,
    seq: u64,
    filter: &str,
) -> Result<Option<StoredMessage>, ApiError> {
    get(api, stream, &json!({ "seq": seq, "next_by_subj": filter })).await
}

/// Returns the last message to `subject`.
pub(crate) async fn last_message(
    api: &JetStreamApi,
    stream: &str,
    subject: &str,
) -> Result<Option<StoredMessage>, ApiError> {
    get(api, stream, &json!({ "last_by_subj": subject })).await
}

async fn get(
    api: &JetStreamApi,
    stream: &str,
    query: &Json,
) -> Result<Option<StoredMessage>, ApiError> {
    let endpoint = format!("STREAM.MSG.GET.{stream}");
    StoredMessage::from_response(api.request(&endpoint, query).await)
}

fn parse(response: &Json) -> Option<StoredMessage> {
    let message = response.get("message")?;
    let bytes = |key| match message.get(key).and_then(Json::as_str) {
        Some(text) => BASE64_STANDARD.decode(text).ok(),
        None => Some(Vec::new()),
    };
    let block = bytes("hdrs")?;
    let parsed = if block.is_empty() {
        Ok(HeaderBlock::default())
    } else {
        HeaderBlock::parse(&block)
    };
    Some(StoredMessage {
        subject: message.get("subject")?.as_str()?.into(),
        revision: message.get("seq")?.as_u64()?,
        timestamp: parse_time(&message["time"]).unwrap_or(0),
        headers: parsed.map(|parsed| parsed.headers),
        payload: bytes("data")?.into(),
    })
}

pub(super) fn parse_time(time: &Json) -> Option<u64> {
    let time = humantime::parse_rfc3339(time.as_str()?).ok()?;
    let since_epoch = time.duration_since(UNIX_EPOCH).ok()?;
    since_epoch.as_nanos().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_message_is_parsed_with_its_headers() {
        let response = json!({ "message": {
            "subject": "$KV.cfg.a", "seq": 7, "time": "2026-12-24T10:00:00Z",
            "hdrs": BASE64_STANDARD.encode("NATS/1.0\r\nKV-Operation: DEL\r\n\r\n"),
            "data": BASE64_STANDARD.encode("on"),
        }});
        let value = parse(&response).unwrap();
        assert_eq!(
            (&*value.subject, value.revision, &*value.payload),
            ("$KV.cfg.a", 7, &b"on"[..])
        );
        assert_eq!(value.headers.unwrap().get("KV-Operation"), Some("DEL"));
        let bare = json!({ "message": { "subject": "a", "seq": 1 } });
        assert!(parse(&bare).unwrap().payload.is_empty());
        let malformed =
            json!({ "message": { "subject": "a", "seq": 1, "hdrs": BASE64_STANDARD.encode("x") } });
        assert!(parse(&malformed).is_some_and(|message| message.headers.is_err()));
        assert_eq!(parse(&json!({})), None);
    }
}
