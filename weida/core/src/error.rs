//! The error type of the weida API.
//!
//! Variants are organized by outcome rather than by cause, so that an application can determine
//! whether a failed transfer may have had an effect. See [`Error::is_definite_failure`].

use std::{fmt, io, path::PathBuf, str::FromStr, sync::Arc};

use crate::codes::{self, StopReason};
use crate::identity::Fingerprint;

/// Result of a weida operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Error returned by weida operations.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The runtime could not be created or used, for example outside a tokio runtime.
    #[error("runtime: {0}")]
    Runtime(String),
    /// The string is not a valid weida address.
    #[error("invalid address: {0}")]
    InvalidAddress(String),
    /// The string is not a valid endpoint path.
    #[error("invalid endpoint path")]
    InvalidEndpointPath,
    /// The string is not `sha256:` followed by 64 hex digits.
    #[error("invalid fingerprint: {0:?}")]
    InvalidFingerprint(String),
    /// An endpoint is already registered at this path.
    #[error("endpoint path is already registered")]
    AlreadyRegistered,
    /// The endpoint has no usable peer.
    #[error("not connected")]
    NotConnected,
    /// No connection was established, because the server did not answer.
    #[error("the server did not answer; check that it is running and that UDP is not blocked")]
    Unreachable,
    /// The connection was lost before the stream was finished, so the transfer was not delivered.
    #[error("connection lost: {0}")]
    ConnectionLost(LossCause),
    /// No common version, capability or guarantee.
    #[error("negotiation failed: {0}")]
    Negotiation(String),
    /// The wire protocol was violated.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// The peer rejected the transfer.
    #[error("rejected by the peer")]
    Rejected,
    /// The peer has no endpoint at the path.
    #[error("no endpoint at the path")]
    UnknownEndpoint,
    /// The peer's endpoint at the path does not support this messaging pattern.
    #[error("the endpoint at the path does not support this messaging pattern")]
    Unsupported,
    /// A server could not open a stream to a Unix socket client because the client had no spare
    /// ("parked") connection open. See [`Limits::max_parked_reverse`](crate::Limits).
    #[error("the Unix socket peer has no spare connection to receive on")]
    NoParkedConnection,
    /// The peer accepted the request but will not reply. The request may have had an effect.
    #[error("the peer will not reply")]
    NoReply,
    /// The transfer was cancelled by either side.
    #[error("canceled")]
    Canceled,
    /// The transfer's deadline passed before the peer acknowledged every byte. It may have been
    /// read.
    #[error("expired before the peer acknowledged it")]
    Expired,
    /// The connection was lost after the stream was finished. The transfer may or may not have been
    /// delivered.
    #[error("outcome unknown: the connection was lost after the transfer was finished")]
    Indeterminate,
    /// The receiver, or a local buffer such as the outbox, has no room now. The same call may
    /// succeed later.
    #[error("the receiver or a local buffer is full")]
    Full,
    /// With `None`, the message is too large or the call exceeds another fixed limit, so a retry
    /// fails too. With a reason, the peer has closed the connection because of one of its limits.
    #[error("limit exceeded{}", ReasonSuffix(.0.as_ref()))]
    LimitExceeded(Option<CloseReason>),
    /// Datagrams were not negotiated on this connection.
    #[error("datagrams are not enabled on this connection")]
    DatagramsUnavailable,
    /// A datagram exceeds the connection's maximum datagram size.
    #[error("datagram is larger than {max} bytes")]
    TooLarge {
        /// Current maximum payload size, in bytes.
        max: usize,
    },
    /// Invalid TLS configuration, or a handshake failure other than an untrusted key.
    #[error("tls: {0}")]
    Tls(String),
    /// A file with a certificate, a key or a trust anchor cannot be read.
    #[error("tls: cannot read {}: {}", .path.display(), .source.kind())]
    PemFile {
        /// The path of the file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The peer authenticated with a key that is not trusted. Contains that key's fingerprint.
    #[error("untrusted peer key {0}")]
    Untrusted(Fingerprint),
    /// An operating-system I/O failure.
    #[error("i/o: {0}")]
    Io(#[source] io::Error),
    /// Any other transport failure.
    #[error("transport: {0}")]
    Transport(String),
}

impl Error {
    /// Returns `true` if the transfer certainly had no effect at the peer.
    ///
    /// Returns `false` for [`Error::Indeterminate`], [`Error::NoReply`] and [`Error::Expired`],
    /// where the outcome is unknown, and for configuration and parse errors, which do not result
    /// from a transfer.
    pub const fn is_definite_failure(&self) -> bool {
        matches!(
            self,
            Self::ConnectionLost(_)
                | Self::Rejected
                | Self::UnknownEndpoint
                | Self::Unsupported
                | Self::NoParkedConnection
                | Self::Canceled
                | Self::NotConnected
                | Self::Unreachable
                | Self::Full
                | Self::LimitExceeded(_)
                | Self::DatagramsUnavailable
                | Self::TooLarge { .. }
                | Self::Untrusted(_)
        )
    }

    /// Returns the reason phrase of the connection close or protocol violation, if any. For logging
    /// only.
    pub fn close_reason(&self) -> Option<&str> {
        match self {
            Self::LimitExceeded(Some(reason))
            | Self::ConnectionLost(LossCause::PeerClosed(Some(reason))) => Some(reason.text()),
            Self::Negotiation(text) | Self::Protocol(text) => Some(text),
            _ => None,
        }
    }
}

impl From<io::Error> for Error {
    /// Unwraps a weida error that passed through the I/O traits. Other errors become [`Error::Io`].
    fn from(error: io::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(error) => error,
            Err(other) => Self::Io(other),
        }
    }
}

impl From<Error> for io::Error {
    /// Wraps the weida error in an I/O error of the closest kind.
    fn from(error: Error) -> Self {
        let kind = match error {
            Error::Io(inner) => return inner,
            Error::PemFile { ref source, .. } => source.kind(),
            Error::NotConnected => io::ErrorKind::NotConnected,
            Error::ConnectionLost(_) | Error::Indeterminate => io::ErrorKind::ConnectionAborted,
            Error::Canceled => io::ErrorKind::ConnectionReset,
            Error::Rejected => io::ErrorKind::ConnectionRefused,
            Error::UnknownEndpoint => io::ErrorKind::NotFound,
            Error::Unsupported | Error::DatagramsUnavailable => io::ErrorKind::Unsupported,
            Error::Expired | Error::Unreachable => io::ErrorKind::TimedOut,
            Error::AlreadyRegistered => io::ErrorKind::AlreadyExists,
            Error::Untrusted(_) | Error::Tls(_) => io::ErrorKind::PermissionDenied,
            Error::InvalidAddress(_)
            | Error::InvalidEndpointPath
            | Error::InvalidFingerprint(_)
            | Error::TooLarge { .. } => io::ErrorKind::InvalidInput,
            Error::Protocol(_) | Error::Negotiation(_) => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

// This is not in `identity`, because `Error` contains a `Fingerprint`.
impl FromStr for Fingerprint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_text(text)
            .ok_or_else(|| Error::InvalidFingerprint(text.chars().take(80).collect()))
    }
}

impl From<ErrorCode> for Error {
    fn from(code: ErrorCode) -> Self {
        match code {
            ErrorCode::UnknownEndpoint => Self::UnknownEndpoint,
            ErrorCode::Rejected => Self::Rejected,
            ErrorCode::Unsupported => Self::Unsupported,
            ErrorCode::Internal => Self::Transport("the peer reported an internal error".into()),
            ErrorCode::NoReply => Self::NoReply,
        }
    }
}

impl From<StopReason> for Error {
    fn from(reason: StopReason) -> Self {
        match reason {
            StopReason::Rejected | StopReason::ShuttingDown => Self::Rejected,
            StopReason::Canceled => Self::Canceled,
            StopReason::UnknownEndpoint => Self::UnknownEndpoint,
            StopReason::Unsupported => Self::Unsupported,
            StopReason::LimitExceeded => Self::Full,
            StopReason::Other(code) => {
                Self::Transport(format!("the peer stopped the stream with code {code}"))
            }
        }
    }
}

/// Cause of a connection loss. It does not affect the outcome of in-flight transfers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LossCause {
    /// No traffic for the shorter of the two idle timeouts.
    #[error("idle timeout")]
    IdleTimeout,
    /// The peer closed the connection, optionally with a reason.
    #[error("closed by the peer{}", ReasonSuffix(.0.as_ref()))]
    PeerClosed(Option<CloseReason>),
    /// The server is being replaced by a new process. The client should reconnect immediately.
    #[error("the peer is restarting")]
    PeerRestarting,
    /// The connection was closed locally.
    #[error("closed locally")]
    LocallyClosed,
    /// The peer sent a stateless reset.
    #[error("stateless reset")]
    Reset,
    /// A QUIC transport error.
    #[error("transport error")]
    TransportError,
}

/// Error code and reason phrase of a peer's CONNECTION_CLOSE. The phrase is informational only.
#[derive(Clone, PartialEq, Eq)]
pub struct CloseReason {
    code: u64,
    text: Arc<str>,
}

impl CloseReason {
    /// Maximum length of the stored reason phrase, in bytes.
    pub const MAX_TEXT_BYTES: usize = 256;

    /// Creates a close reason. The phrase is decoded as lossy UTF-8 and truncated to
    /// [`Self::MAX_TEXT_BYTES`].
    pub fn new(code: u64, phrase: &[u8]) -> Self {
        let phrase = &phrase[..phrase.len().min(Self::MAX_TEXT_BYTES)];
        let mut text = String::from_utf8_lossy(phrase).into_owned();
        // A replacement character is longer than the byte it replaces.
        while text.len() > Self::MAX_TEXT_BYTES {
            text.pop();
        }
        Self {
            code,
            text: text.into(),
        }
    }

    /// Returns the application error code; see [`codes`].
    pub const fn code(&self) -> u64 {
        self.code
    }

    /// Returns the unescaped reason phrase. Escape it before writing it to a terminal or log.
    pub fn text(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for CloseReason {
    /// Formats the reason on one line, with control characters escaped.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", codes::name(self.code), self.code)?;
        if self.text.is_empty() {
            Ok(())
        } else {
            write!(f, " {:?}", &*self.text)
        }
    }
}

impl fmt::Debug for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CloseReason({self})")
    }
}

/// Error code of an ERROR frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorCode {
    /// No endpoint is registered at the path.
    UnknownEndpoint,
    /// The receiver rejected the request.
    Rejected,
    /// The endpoint at the path uses a different messaging pattern.
    Unsupported,
    /// Internal error at the receiver.
    Internal,
    /// The request was accepted, but there will be no reply.
    NoReply,
}

impl ErrorCode {
    /// Returns the wire value.
    pub const fn to_wire(self) -> u64 {
        match self {
            Self::UnknownEndpoint => 1,
            Self::Rejected => 2,
            Self::Unsupported => 3,
            Self::Internal => 4,
            Self::NoReply => 5,
        }
    }

    /// Converts a wire value. Returns `None` for an unknown code, which is not a protocol
    /// violation.
    pub const fn from_wire(code: u64) -> Option<Self> {
        Some(match code {
            1 => Self::UnknownEndpoint,
            2 => Self::Rejected,
            3 => Self::Unsupported,
            4 => Self::Internal,
            5 => Self::NoReply,
            _ => return None,
        })
    }
}

/// Formats as `: reason`, or as an empty string if there is no reason.
struct ReasonSuffix<'a>(Option<&'a CloseReason>);

impl fmt::Display for ReasonSuffix<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |reason| write!(f, ": {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every_variant() -> Vec<Error> {
        let reason = CloseReason::new(5, b"257 filters");
        vec![
            Error::Runtime("r".into()),
            Error::InvalidAddress("a".into()),
            Error::InvalidEndpointPath,
            Error::InvalidFingerprint("f".into()),
            Error::AlreadyRegistered,
            Error::NotConnected,
            Error::Unreachable,
            Error::ConnectionLost(LossCause::PeerClosed(Some(reason.clone()))),
            Error::Negotiation("n".into()),
            Error::Protocol("p".into()),
            Error::Rejected,
            Error::UnknownEndpoint,
            Error::Unsupported,
            Error::NoParkedConnection,
            Error::NoReply,
            Error::Canceled,
            Error::Expired,
            Error::Indeterminate,
            Error::Full,
            Error::LimitExceeded(Some(reason)),
            Error::DatagramsUnavailable,
            Error::TooLarge { max: 7 },
            Error::Tls("t".into()),
            Error::PemFile {
                path: "key.pem".into(),
                source: io::ErrorKind::NotFound.into(),
            },
            Error::Untrusted(Fingerprint::from_bytes([3; 32])),
            Error::Io(io::Error::from(io::ErrorKind::AddrInUse)),
            Error::Transport("x".into()),
        ]
    }

    #[test]
    fn every_variant_round_trips_through_io_error() {
        for (before, expected) in every_variant().into_iter().zip(every_variant()) {
            let text = before.to_string();
            let converted = Error::from(io::Error::from(before));
            assert_eq!(converted.to_string(), text);
            assert_eq!(
                std::mem::discriminant(&converted),
                std::mem::discriminant(&expected)
            );
        }
    }

    #[test]
    fn unknown_outcomes_are_not_definite_failures() {
        let definite = every_variant()
            .iter()
            .filter(|e| e.is_definite_failure())
            .count();
        assert_eq!(definite, 13);
        for unknown in [Error::Indeterminate, Error::NoReply, Error::Expired] {
            assert!(!unknown.is_definite_failure());
        }
    }

    #[test]
    fn close_reason_is_truncated_and_escaped() {
        let reason = CloseReason::new(codes::LIMIT_EXCEEDED, b"too many\nfilters\x1b[2J");
        assert_eq!(reason.text(), "too many\nfilters\u{1b}[2J");
        let error = Error::LimitExceeded(Some(reason));
        assert_eq!(error.close_reason(), Some("too many\nfilters\u{1b}[2J"));
        assert!(!error.to_string().contains(['\n', '\u{1b}']));
        assert!(CloseReason::new(0, &[0xFF; 5000]).text().len() <= CloseReason::MAX_TEXT_BYTES);
        assert_eq!(Error::LimitExceeded(None).close_reason(), None);
    }

    #[test]
    fn error_codes_round_trip() {
        for number in 1..=5 {
            assert_eq!(ErrorCode::from_wire(number).unwrap().to_wire(), number);
        }
        assert_eq!(
            (ErrorCode::from_wire(0), ErrorCode::from_wire(6)),
            (None, None)
        );
    }
}
