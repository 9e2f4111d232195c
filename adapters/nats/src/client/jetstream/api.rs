//! Requests to the JetStream API, and their errors.
//!
//! They do not go through async-nats's `jetstream::Context`, which reports a missing permission as a
//! timeout.

use async_nats::jetstream::ErrorCode;
use serde::Deserialize;
use serde_json::Value;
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
}

/// An API error ends the connection, because the route cannot run without the API.
impl From<ApiError> for Disconnect {
    fn from(error: ApiError) -> Self {
        let disconnect = match &error {
            ApiError::Request(RequestError::Closed) => return reason::LOST,
            ApiError::Request(RequestError::Denied) => {
                reason::misconfigured("no permission to use the JetStream API")
            }
            ApiError::Request(RequestError::NoResponders) => reason::unavailable(
                "JetStream is unavailable; check that it is enabled, and the domain or prefix",
            ),
            ApiError::Request(_) => reason::silent("the JetStream API did not respond in time"),
            _ if error.is(ErrorCode::STREAM_NOT_FOUND) => {
                reason::unavailable("the stream does not exist")
            }
            _ if error.is(ErrorCode::CONSUMER_NOT_FOUND) => reason::unavailable(
                "the consumer does not exist; create it or set provision = \"ensure\"",
            ),
            ApiError::Server { .. } | ApiError::Malformed => {
                reason::unavailable("a JetStream API request failed")
            }
        };
        disconnect.with_detail(error)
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

/// Parses a publish acknowledgement, and returns whether the message was a duplicate.
pub(crate) fn parse_pub_ack(payload: &[u8]) -> Result<bool, ApiError> {
    #[derive(Deserialize)]
    struct PubAck {
        // Absent if the reply is not from a stream.
        seq: Option<u64>,
        #[serde(default)]
        duplicate: bool,
        error: Option<ErrorBody>,
    }
    let ack: PubAck = serde_json::from_slice(payload).map_err(|_| ApiError::Malformed)?;
    match (ack.error, ack.seq) {
        (Some(error), _) => Err(error.into()),
        (None, Some(_)) => Ok(ack.duplicate),
        (None, None) => Err(ApiError::Malformed),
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
        let read = |text: &str| parse_pub_ack(text.as_bytes());
        assert_eq!(read(r#"{"stream":"S","seq":7,"domain":"x"}"#), Ok(false));
        assert_eq!(read(r#"{"stream":"S","seq":7,"duplicate":true}"#), Ok(true));
        for text in ["", "+OK", "{}", r#"{"answer":"seq"}"#] {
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
