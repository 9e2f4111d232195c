//! Closes connections and maps close and stop codes to errors.
//!
//! The peer's reason phrase is passed to the application but never interpreted. See
//! `docs/internals/wire-protocol.md#error-codes`.

use std::io;

use quinn::{ConnectionError, TransportErrorCode};
use weida_core::{CloseReason, Error, LossCause, codes};

use super::Connection;
use crate::link::{CloseCause, RecvError, SendError};

/// Reason for a local close. quinn records only that the close was local.
#[derive(Clone, Debug)]
pub(crate) enum LocalClose {
    /// The application or the runtime requested the close.
    Requested,
    /// The peer violated the protocol.
    Violation(String),
    /// HELLO negotiation failed.
    Negotiation(String),
    /// The peer did not send HELLO in time. Unlike a failed negotiation, this may be retried.
    TimedOut(&'static str),
}

impl Connection {
    /// Returns the error for an operation that was interrupted by a close before its FIN.
    pub(crate) fn loss_error(&self) -> Error {
        match self.0.link.close_cause() {
            Some(cause) => lost_before_fin(&cause, self.0.local_close.get()),
            None => Error::ConnectionLost(LossCause::LocallyClosed),
        }
    }

    /// Converts a write failure on this connection to an error.
    pub(crate) fn send_error(&self, error: SendError) -> Error {
        send_error(error, self.0.local_close.get())
    }

    /// Converts a read failure on this connection to an error.
    pub(crate) fn recv_error(&self, error: RecvError) -> Error {
        recv_error(error, self.0.local_close.get())
    }

    /// Closes the connection with `code` and a reason phrase.
    pub(crate) fn close(&self, code: u64, reason: &str) {
        self.close_with(LocalClose::Requested, code, reason);
    }

    /// Closes the connection because the peer violated the protocol.
    pub(crate) fn close_for_violation(&self, reason: &str) {
        tracing::debug!(connection = %self.0.id, reason, "protocol violation");
        self.close_with(
            LocalClose::Violation(reason.into()),
            codes::PROTOCOL_VIOLATION,
            reason,
        );
    }

    /// Closes the connection because HELLO negotiation failed.
    pub(super) fn negotiation_failed(&self, reason: &str) {
        self.close_with(
            LocalClose::Negotiation(reason.into()),
            codes::NEGOTIATION_FAILED,
            reason,
        );
    }

    /// Closes the connection because connection setup timed out.
    pub(crate) fn close_timed_out(&self, reason: &'static str) {
        self.close_with(
            LocalClose::TimedOut(reason),
            codes::NEGOTIATION_FAILED,
            reason,
        );
    }

    fn close_with(&self, cause: LocalClose, code: u64, reason: &str) {
        if !self.0.link.is_closed() {
            // Only the first reason takes effect.
            let _: Result<(), LocalClose> = self.0.local_close.set(cause);
        }
        self.0.link.close(code, reason);
    }
}

/// Converts a link's close cause to the public `LossCause`.
pub(crate) fn loss_cause(cause: &CloseCause) -> LossCause {
    let closed = |reason: Option<CloseReason>| match reason {
        Some(reason) if reason.code() == codes::RESTARTING => LossCause::PeerRestarting,
        reason => LossCause::PeerClosed(reason),
    };
    let error = match cause {
        CloseCause::Local => return LossCause::LocallyClosed,
        CloseCause::Peer(reason) => return closed(reason.clone()),
        CloseCause::Quic(error) => error,
    };
    match error {
        ConnectionError::TimedOut => LossCause::IdleTimeout,
        ConnectionError::LocallyClosed => LossCause::LocallyClosed,
        ConnectionError::Reset => LossCause::Reset,
        ConnectionError::ApplicationClosed(_) => closed(cause.peer_reason()),
        // An application close during the handshake is sent as APPLICATION_ERROR (RFC 9000
        // §10.2.3).
        ConnectionError::ConnectionClosed(close)
            if close.error_code == TransportErrorCode::APPLICATION_ERROR =>
        {
            LossCause::PeerClosed(None)
        }
        ConnectionError::ConnectionClosed(_)
        | ConnectionError::TransportError(_)
        | ConnectionError::VersionMismatch
        | ConnectionError::CidsExhausted => LossCause::TransportError,
    }
}

/// Returns the error for an operation that was interrupted by a close before its FIN.
pub(crate) fn lost_before_fin(cause: &CloseCause, local: Option<&LocalClose>) -> Error {
    if cause.is_local() {
        return match local {
            Some(LocalClose::Violation(text)) => Error::Protocol(text.clone()),
            Some(LocalClose::Negotiation(text)) => Error::Negotiation(text.clone()),
            Some(LocalClose::TimedOut(text)) => {
                io::Error::new(io::ErrorKind::TimedOut, *text).into()
            }
            Some(LocalClose::Requested) | None => Error::ConnectionLost(LossCause::LocallyClosed),
        };
    }
    if let Some(reason) = cause.peer_reason() {
        return match reason.code() {
            codes::PROTOCOL_VIOLATION => Error::Protocol(reason_text(&reason)),
            codes::NEGOTIATION_FAILED => Error::Negotiation(reason_text(&reason)),
            codes::LIMIT_EXCEEDED => Error::LimitExceeded(Some(reason)),
            _ => Error::ConnectionLost(loss_cause(cause)),
        };
    }
    Error::ConnectionLost(loss_cause(cause))
}

/// Returns the peer's reason phrase, or a default text if it is empty.
fn reason_text(reason: &CloseReason) -> String {
    if reason.text().is_empty() {
        "closed by the peer without a reason".into()
    } else {
        reason.text().into()
    }
}

/// Converts a STOP_SENDING code to an error.
pub(crate) fn stop_error(code: u64) -> Error {
    codes::stop_reason(code).into()
}

/// Converts a write failure to an error.
pub(crate) fn send_error(error: SendError, local: Option<&LocalClose>) -> Error {
    match error {
        SendError::Stopped(code) => stop_error(code),
        SendError::Lost(cause) => lost_before_fin(&cause, local),
        SendError::Closed => Error::Canceled,
    }
}

/// Converts a failed receipt to an error. If the connection is lost after the FIN, the outcome is
/// unknown.
pub(crate) fn receipt_error(error: SendError) -> Error {
    match error {
        SendError::Stopped(code) => stop_error(code),
        SendError::Lost(_) => Error::Indeterminate,
        SendError::Closed => Error::Canceled,
    }
}

/// Converts a read failure to an error. A reset is never treated as the end of the payload.
pub(crate) fn recv_error(error: RecvError, local: Option<&LocalClose>) -> Error {
    match error {
        RecvError::Reset(_) | RecvError::Closed => Error::Canceled,
        RecvError::Lost(cause) => lost_before_fin(&cause, local),
    }
}
