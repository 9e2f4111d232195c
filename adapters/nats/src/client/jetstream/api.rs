//! A request to JetStream, and the error it answers with.

use serde::Deserialize;
use serde_json::Value;
use weida_net::Disconnect;

use crate::client::reason;
use crate::client::wire::{Line, Outgoing, Unsent};
use crate::codec::Subject;

/// Numbers of errors that mean something to us.
pub(crate) mod code {
    /// The stream has no such consumer.
    pub(crate) const NO_CONSUMER: u64 = 10014;
    /// No such stream.
    pub(crate) const NO_STREAM: u64 = 10059;
    /// No such message.
    pub(crate) const NO_MESSAGE: u64 = 10037;
    /// The account has used up its storage.
    pub(crate) const ACCOUNT_FULL: u64 = 10002;
    /// The stream is sealed.
    pub(crate) const SEALED: u64 = 10109;
    /// The stream does not permit the message's `Nats-Rollup` header.
    pub(crate) const ROLLUP_FAILED: u64 = 10111;
    /// The headers are larger than a stream stores.
    pub(crate) const HEADERS_TOO_LARGE: u64 = 10097;
    /// Larger than the stream takes.
    pub(crate) const MESSAGE_TOO_LARGE: u64 = 10054;
}

/// JetStream as one connection reaches it.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) line: Line,
    prefix: Box<str>,
}

/// Why JetStream did not do what it was asked for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApiError {
    #[error(transparent)]
    Unsent(#[from] Unsent),
    #[error("{description} ({number})")]
    Refused {
        /// As in HTTP.
        status: u64,
        /// One of [`code`] or another.
        number: u64,
        description: Box<str>,
    },
    #[error("invalid JetStream API response")]
    Malformed,
}

impl ApiError {
    pub(crate) fn is(&self, wanted: u64) -> bool {
        matches!(self, Self::Refused { number, .. } if *number == wanted)
    }
}

/// A route cannot run on this connection.
impl From<ApiError> for Disconnect {
    fn from(error: ApiError) -> Self {
        let end = match &error {
            ApiError::Unsent(Unsent::Ended) => return reason::LOST,
            ApiError::Unsent(Unsent::Denied) => {
                reason::misconfigured("no permission to use the JetStream API")
            }
            ApiError::Unsent(Unsent::NoResponders) => reason::unavailable(
                "JetStream is unavailable; check that it is enabled for the account and domain",
            ),
            ApiError::Unsent(_) => reason::silent("the JetStream API did not respond in time"),
            _ if error.is(code::NO_STREAM) => reason::unavailable("the stream does not exist"),
            _ if error.is(code::NO_CONSUMER) => reason::unavailable(
                "the consumer does not exist; create it or set provision = \"ensure\"",
            ),
            ApiError::Refused { .. } | ApiError::Malformed => {
                reason::unavailable("a JetStream API request failed")
            }
        };
        end.with_detail(error)
    }
}

/// Returns the subject prefix of the JetStream API in `domain`.
pub(crate) fn api_prefix(domain: Option<&str>) -> Box<str> {
    match domain {
        Some(domain) => format!("$JS.{domain}.API").into(),
        None => "$JS.API".into(),
    }
}

impl Api {
    pub(crate) fn new(line: Line, domain: Option<&str>) -> Self {
        let prefix = api_prefix(domain);
        Self { line, prefix }
    }

    pub(crate) fn subject(&self, what: &str) -> Result<Subject, ApiError> {
        Subject::parse(&format!("{}.{what}", self.prefix)).map_err(|_| ApiError::Malformed)
    }

    /// Asks for `what`, with `body` as its terms.
    pub(crate) async fn ask(&self, what: &str, body: &Value) -> Result<Value, ApiError> {
        let request = Outgoing::new(self.subject(what)?, body.to_string());
        let answer = self
            .line
            .request(&request, self.line.answer_timeout())
            .await?;
        read_answer(&answer.payload)
    }
}

/// The answer, or the error in it.
pub(crate) fn read_answer(payload: &[u8]) -> Result<Value, ApiError> {
    let answer: Value = serde_json::from_slice(payload).map_err(|_| ApiError::Malformed)?;
    match answer.get("error") {
        None => Ok(answer),
        Some(error) => Err(Problem::deserialize(error).map_or(ApiError::Malformed, Into::into)),
    }
}

/// Whether a stream that has a message now had it before.
pub(crate) fn read_ack(payload: &[u8]) -> Result<bool, ApiError> {
    #[derive(Deserialize)]
    struct Kept {
        // Whoever else answers there is no stream.
        seq: Option<u64>,
        #[serde(default)]
        duplicate: bool,
        error: Option<Problem>,
    }
    let kept: Kept = serde_json::from_slice(payload).map_err(|_| ApiError::Malformed)?;
    match (kept.error, kept.seq) {
        (Some(error), _) => Err(error.into()),
        (None, Some(_)) => Ok(kept.duplicate),
        (None, None) => Err(ApiError::Malformed),
    }
}

/// An error as JetStream writes it.
#[derive(Deserialize)]
struct Problem {
    #[serde(default)]
    code: u64,
    #[serde(default)]
    err_code: u64,
    description: Option<Box<str>>,
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        let description = problem.description;
        Self::Refused {
            status: problem.code,
            number: problem.err_code,
            description: description.unwrap_or_else(|| "no reason given".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_4_an_acknowledgement_of_a_stream_is_read() {
        let read = |text: &str| read_ack(text.as_bytes());
        assert_eq!(read(r#"{"stream":"S","seq":7,"domain":"x"}"#), Ok(false));
        assert_eq!(read(r#"{"stream":"S","seq":7,"duplicate":true}"#), Ok(true));
        for text in ["", "+OK", "{}", r#"{"answer":"seq"}"#] {
            assert_eq!(read(text), Err(ApiError::Malformed), "{text}");
        }
        let full = r#"{"error":{"code":503,"err_code":10077,"description":"full"},"seq":0}"#;
        assert!(read(full).unwrap_err().is(10077));
        assert!(read_answer(full.as_bytes()).unwrap_err().is(10077));
    }
}
