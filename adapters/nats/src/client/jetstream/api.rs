//! Requests to the JetStream API, and their errors.
//!
//! They do not go through async-nats's `jetstream::Context`, which reports a missing permission as a
//! timeout.

use std::borrow::Cow;

use async_nats::jetstream::ErrorCode;
use serde::Deserialize;
use serde_json::Value;
use weida_engine::remedy;
use weida_net::Disconnect;

use crate::client::library::{ClientHandle, OutgoingMessage, RequestError};
use crate::client::reason;
use crate::codec::Subject;

/// A client of the JetStream API on one connection.
#[derive(Clone)]
pub(crate) struct JetStreamApi {
    pub(crate) client: ClientHandle,
    prefix: Box<str>,
}

/// The error of a JetStream API request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApiError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{description} ({})", err_code.0)]
    Server {
        /// An HTTP-like status code.
        status: u64,
        err_code: ErrorCode,
        description: Box<str>,
    },
    #[error("invalid JetStream API response")]
    Malformed,
}

impl ApiError {
    pub(crate) fn is(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Server { err_code, .. } if *err_code == code)
    }

    /// Returns what an operator can do about the error.
    pub(crate) fn remedy(&self) -> Option<&'static str> {
        const ENABLE: &str = "Enable JetStream for the server (`--jetstream`) and the account, and \
                              check `nats.jetstream_domain` or `nats.jetstream_prefix`.";
        let (code, description) = match self {
            Self::Server {
                err_code,
                description,
                ..
            } => (*err_code, description),
            Self::Request(RequestError::NoResponders) => return Some(ENABLE),
            Self::Request(RequestError::Denied) => {
                return Some(
                    "Give the user the permission to publish to `$JS.API.>` and `$JS.ACK.>`, and to \
                     subscribe below `nats.inbox_prefix` (by default `_INBOX.>`).",
                );
            }
            Self::Request(_) | Self::Malformed => return None,
        };
        Some(match code {
            ErrorCode::STREAM_NOT_FOUND => {
                "Create the missing stream or bucket, or correct its name in the route."
            }
            ErrorCode::CONSUMER_NOT_FOUND => {
                "Create the consumer, or set `provision = \"ensure\"` in `from`."
            }
            ErrorCode::JETSTREAM_NOT_ENABLED | ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT => {
                ENABLE
            }
            ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM
            | ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM => remedy::RAISE_SIZE_LIMIT,
            // The store has one code for its limits and for errors of the disk.
            ErrorCode::STREAM_STORE_FAILED if description.starts_with("maximum") => {
                "The stream is full. Raise its limits, let its consumers catch up, or purge it."
            }
            ErrorCode::ACCOUNT_RESOURCES_EXCEEDED => {
                "Raise the account's JetStream limits, or delete stored messages."
            }
            ErrorCode::INSUFFICIENT_RESOURCES
            | ErrorCode::MEMORY_RESOURCES_EXCEEDED
            | ErrorCode::STORAGE_RESOURCES_EXCEEDED => {
                "Raise the server's `max_file_store` or `max_memory_store`, or delete stored \
                 messages."
            }
            ErrorCode::MAXIMUM_CONSUMERS_LIMIT => {
                "Raise `max_consumers` of the stream or account, or delete unused consumers."
            }
            ErrorCode::MAXIMUM_STREAMS_LIMIT => {
                "Raise the account's `max_streams`, or delete unused streams."
            }
            ErrorCode::STREAM_SEALED => {
                "Write to another stream, because a sealed one accepts no messages."
            }
            ErrorCode::STREAM_SUBJECT_OVERLAP => {
                "Change `stream_subjects`, or read the stream that has these subjects."
            }
            ErrorCode::CONSUMER_WQ_MULTIPLE_UNFILTERED
            | ErrorCode::CONSUMER_WQ_CONSUMER_NOT_UNIQUE => {
                "A work queue has one consumer for each subject. Delete the other one, or name it \
                 in `from.consumer`."
            }
            ErrorCode::CLUSTER_NOT_AVAILABLE | ErrorCode::STREAM_OFFLINE => {
                "Start the missing servers of the cluster."
            }
            _ => return None,
        })
    }
}

/// An API error ends the connection, because the route cannot run without the API.
impl From<ApiError> for Disconnect {
    fn from(error: ApiError) -> Self {
        let disconnect = match &error {
            ApiError::Request(RequestError::Closed) => return reason::LOST,
            ApiError::Request(RequestError::Denied) => {
                reason::misconfigured("no permission to use the JetStream API")
            }
            ApiError::Request(RequestError::NoResponders) => {
                reason::unavailable("JetStream is unavailable")
            }
            ApiError::Request(_) => reason::silent("the JetStream API did not respond in time"),
            _ if error.is(ErrorCode::STREAM_NOT_FOUND) => {
                reason::unavailable("the stream does not exist")
            }
            _ if error.is(ErrorCode::CONSUMER_NOT_FOUND) => {
                reason::unavailable("the consumer does not exist")
            }
            ApiError::Server { .. } | ApiError::Malformed => {
                reason::unavailable("a JetStream API request failed")
            }
        };
        disconnect.or_remedy(error.remedy()).with_detail(error)
    }
}

impl JetStreamApi {
    pub(crate) fn new(client: ClientHandle, prefix: &str) -> Self {
        let prefix = prefix.into();
        Self { client, prefix }
    }

    pub(crate) fn subject(&self, endpoint: &str) -> Result<Subject, ApiError> {
        Subject::parse(&format!("{}.{endpoint}", self.prefix)).map_err(|_| ApiError::Malformed)
    }

    /// Sends `body` to an API endpoint, such as `STREAM.INFO.orders`, and returns the response.
    pub(crate) async fn request(&self, endpoint: &str, body: &Value) -> Result<Value, ApiError> {
        let request = OutgoingMessage::new(self.subject(endpoint)?, body.to_string());
        let response = self
            .client
            .request(&request, self.client.response_timeout())
            .await?;
        parse_response(&response.payload)
    }
}

/// Parses an API response.
pub(crate) fn parse_response(payload: &[u8]) -> Result<Value, ApiError> {
    let response: Value = serde_json::from_slice(payload).map_err(|_| ApiError::Malformed)?;
    match response.get("error") {
        None => Ok(response),
        Some(error) => Err(ErrorBody::deserialize(error).map_or(ApiError::Malformed, Into::into)),
    }
}

/// The acknowledgement of a message that a stream has stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PubAck<'a> {
    pub(crate) stream: Cow<'a, str>,
    /// The stream sequence of the message. For a duplicate, it is that of the first copy.
    pub(crate) seq: u64,
    pub(crate) is_duplicate: bool,
}

/// Parses the response to a publish.
pub(crate) fn parse_pub_ack(payload: &[u8]) -> Result<PubAck<'_>, ApiError> {
    #[derive(Deserialize)]
    struct Response<'a> {
        #[serde(default, borrow)]
        stream: Cow<'a, str>,
        seq: Option<u64>,
        #[serde(default)]
        duplicate: bool,
        error: Option<ErrorBody>,
    }
    let ack: Response<'_> = serde_json::from_slice(payload).map_err(|_| ApiError::Malformed)?;
    match (ack.error, ack.seq) {
        (Some(error), _) => Err(error.into()),
        (None, Some(seq)) if !ack.stream.is_empty() => Ok(PubAck {
            stream: ack.stream,
            seq,
            is_duplicate: ack.duplicate,
        }),
        // The reply is not from a stream.
        (None, _) => Err(ApiError::Malformed),
    }
}

/// The `error` object of a response.
#[derive(Deserialize)]
struct ErrorBody {
    #[serde(default)]
    code: u64,
    #[serde(default)]
    err_code: ErrorCode,
    description: Option<Box<str>>,
}

impl From<ErrorBody> for ApiError {
    fn from(body: ErrorBody) -> Self {
        let description = body.description;
        Self::Server {
            status: body.code,
            err_code: body.err_code,
            description: description.unwrap_or_else(|| "no reason given".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publish_acknowledgement_is_parsed() {
        let read = |text: &str| parse_pub_ack(text.as_bytes()).map(|ack| ack.is_duplicate);
        assert_eq!(read(r#"{"stream":"S","seq":7,"domain":"x"}"#), Ok(false));
        assert_eq!(read(r#"{"stream":"S","seq":7,"duplicate":true}"#), Ok(true));
        for text in ["", "+OK", "{}", r#"{"answer":"seq"}"#, r#"{"seq":7}"#] {
            assert_eq!(read(text), Err(ApiError::Malformed), "{text}");
        }
        let full = r#"{"error":{"code":503,"err_code":10077,"description":"full"},"seq":0}"#;
        assert!(read(full).unwrap_err().is(ErrorCode::STREAM_STORE_FAILED));
        assert!(
            parse_response(full.as_bytes())
                .unwrap_err()
                .is(ErrorCode::STREAM_STORE_FAILED)
        );
    }
}
