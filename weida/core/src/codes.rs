//! QUIC application error codes for CONNECTION_CLOSE, RESET_STREAM and STOP_SENDING.
//!
//! The codes are plain integers so that the codec does not depend on transport types. The next
//! unassigned code is 11.

// See `docs/internals/wire-protocol.md#error-codes`.

/// Graceful close that did not originate in the weida protocol layer.
pub const NO_ERROR: u64 = 0;
/// Internal error at the sender of the code.
pub const INTERNAL: u64 = 1;
/// The peer violated the wire protocol.
pub const PROTOCOL_VIOLATION: u64 = 2;
/// The transfer was canceled.
pub const CANCELED: u64 = 3;
/// No common version, capability or guarantee, or no HELLO in time.
pub const NEGOTIATION_FAILED: u64 = 4;
/// A resource limit was exceeded. Never used for authorization failures.
pub const LIMIT_EXCEEDED: u64 = 5;
/// The runtime or binding is closing or draining.
pub const SHUTDOWN: u64 = 6;
/// The receiving application rejected the transfer.
pub const REJECTED: u64 = 7;
/// No endpoint is registered at the path.
pub const UNKNOWN_ENDPOINT: u64 = 8;
/// The endpoint at the path does not accept this kind of stream.
pub const UNSUPPORTED: u64 = 9;
/// The binding is being handed over to a new process; the peer can reconnect immediately.
pub const RESTARTING: u64 = 10;

/// Returns the name of a code for logging, or `"UNKNOWN"` if the code is not defined.
pub const fn name(code: u64) -> &'static str {
    match code {
        NO_ERROR => "NO_ERROR",
        INTERNAL => "INTERNAL",
        PROTOCOL_VIOLATION => "PROTOCOL_VIOLATION",
        CANCELED => "CANCELED",
        NEGOTIATION_FAILED => "NEGOTIATION_FAILED",
        LIMIT_EXCEEDED => "LIMIT_EXCEEDED",
        SHUTDOWN => "SHUTDOWN",
        REJECTED => "REJECTED",
        UNKNOWN_ENDPOINT => "UNKNOWN_ENDPOINT",
        UNSUPPORTED => "UNSUPPORTED",
        RESTARTING => "RESTARTING",
        _ => "UNKNOWN",
    }
}

/// Reason why the peer stopped or reset a stream. Created by [`stop_reason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StopReason {
    /// The application rejected the transfer.
    Rejected,
    /// The peer canceled the transfer.
    Canceled,
    /// No endpoint is registered at the path.
    UnknownEndpoint,
    /// The endpoint at the path does not accept this kind of stream.
    Unsupported,
    /// The endpoint has reached a limit, for example a pair that already has a peer.
    LimitExceeded,
    /// The peer is draining or closing.
    ShuttingDown,
    /// Any other code.
    Other(u64),
}

/// Converts a STOP_SENDING or RESET_STREAM code to a [`StopReason`].
pub const fn stop_reason(code: u64) -> StopReason {
    match code {
        REJECTED => StopReason::Rejected,
        CANCELED => StopReason::Canceled,
        UNKNOWN_ENDPOINT => StopReason::UnknownEndpoint,
        UNSUPPORTED => StopReason::Unsupported,
        LIMIT_EXCEEDED => StopReason::LimitExceeded,
        SHUTDOWN => StopReason::ShuttingDown,
        other => StopReason::Other(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[test]
    fn every_code_has_a_distinct_name() {
        let names = (0..11).map(name).collect::<std::collections::HashSet<_>>();
        assert_eq!(names.len(), 11);
        assert!(!names.contains("UNKNOWN"));
        assert_eq!(name(11), "UNKNOWN");
    }

    #[test]
    fn stop_codes_convert_to_errors() {
        let outcome = |code| Error::from(stop_reason(code)).to_string();
        assert_eq!(outcome(REJECTED), Error::Rejected.to_string());
        assert_eq!(outcome(CANCELED), Error::Canceled.to_string());
        assert_eq!(
            outcome(UNKNOWN_ENDPOINT),
            Error::UnknownEndpoint.to_string()
        );
        assert_eq!(outcome(UNSUPPORTED), Error::Unsupported.to_string());
        assert_eq!(outcome(LIMIT_EXCEEDED), Error::Full.to_string());
        assert_eq!(outcome(SHUTDOWN), Error::Rejected.to_string());
        assert!(
            matches!(Error::from(stop_reason(77)), Error::Transport(text) if text.contains("77"))
        );
    }
}
