//! How a connection to a broker ended, or why there was none.

use std::io;

use tracing::{debug, warn};
use weida_bridge::Reason;

use super::config::BrokerAddr;
use super::dial::DialError;
use super::metrics::Ended;
use crate::codec::{Disconnect, ReasonCode, Utf8Bytes, Violation};

/// How a connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct End {
    pub(super) ended: Ended,
    /// What a 5.0 broker is told; nothing where it went first.
    pub(super) say: Option<ReasonCode>,
    /// For people.
    pub(super) why: &'static str,
    /// The reason of the broker.
    pub(super) code: Option<ReasonCode>,
    /// The words of the broker or the operating system.
    pub(super) detail: Option<String>,
    /// Where it sends us.
    pub(super) reference: Option<Utf8Bytes>,
}

impl End {
    pub(super) const fn new(ended: Ended, why: &'static str) -> Self {
        Self {
            ended,
            say: None,
            why,
            code: None,
            detail: None,
            reference: None,
        }
    }

    pub(super) const fn saying(mut self, reason: ReasonCode) -> Self {
        self.say = Some(reason);
        self
    }

    pub(super) fn because(mut self, detail: &dyn std::fmt::Display) -> Self {
        self.detail = Some(detail.to_string());
        self
    }

    /// Returns whether a message that we sent can have ended the connection.
    pub(super) const fn may_be_caused_by_message(&self) -> bool {
        match self.ended {
            Ended::Lost | Ended::Stalled | Ended::ProtocolError => true,
            Ended::Refused => !matches!(
                self.code,
                Some(
                    ReasonCode::ServerBusy
                        | ReasonCode::ServerShuttingDown
                        | ReasonCode::KeepAliveTimeout
                        | ReasonCode::MessageRateTooHigh
                        | ReasonCode::QuotaExceeded
                        | ReasonCode::AdministrativeAction
                        | ReasonCode::ConnectionRateExceeded
                        | ReasonCode::MaximumConnectTime
                )
            ),
            Ended::Unreachable
            | Ended::Tls
            | Ended::Handshake
            | Ended::Silent
            | Ended::TakenOver
            | Ended::Redirected
            | Ended::Asked
            | Ended::Shutdown => false,
        }
    }

    /// Returns the reason for a route's state.
    pub(super) fn explain(&self, addr: &BrokerAddr) -> Reason {
        match &self.detail {
            Some(detail) => format!("{} ({addr}: {detail})", self.why).into(),
            None => format!("{} ({addr})", self.why).into(),
        }
    }

    pub(super) const LOST: Self = Self::new(Ended::Lost, "the broker closed the connection");

    pub(super) fn violation(violation: Violation) -> Self {
        warn!(rule = violation.rule(), %violation, "broker violated the MQTT protocol");
        Self::new(
            Ended::ProtocolError,
            "the broker violated the MQTT protocol",
        )
        .because(&violation)
        .saying(violation.reason_code())
    }

    pub(super) fn told(disconnect: Disconnect) -> Self {
        let (ended, why) = match disconnect.reason {
            ReasonCode::SessionTakenOver => (
                Ended::TakenOver,
                "another client connected with the same client ID; set a unique mqtt.client_id",
            ),
            ReasonCode::UseAnotherServer | ReasonCode::ServerMoved => (
                Ended::Redirected,
                "the broker redirected the connection to another server",
            ),
            _ => (Ended::Refused, "the broker sent DISCONNECT"),
        };
        Self {
            code: Some(disconnect.reason),
            detail: Some(describe(
                disconnect.reason,
                disconnect.properties.reason_string.as_ref(),
            )),
            reference: disconnect.properties.server_reference,
            ..Self::new(ended, why)
        }
    }
}

/// Formats a reason code and the broker's Reason String.
pub(super) fn describe(code: ReasonCode, words: Option<&Utf8Bytes>) -> String {
    let code = format!("{code:?} (0x{:02x})", code.code());
    match words {
        Some(words) => format!(
            "{code}, \"{:.256}\"",
            words.as_str().escape_debug().to_string()
        ),
        None => code,
    }
}

/// Whether somebody has to change something before it can work.
pub(super) fn is_broken(end: &End) -> bool {
    matches!(end.ended, Ended::TakenOver | Ended::Redirected)
        || matches!(
            end.code,
            Some(
                ReasonCode::ClientIdentifierNotValid
                    | ReasonCode::BadUserNameOrPassword
                    | ReasonCode::NotAuthorized
                    | ReasonCode::Banned
                    | ReasonCode::BadAuthenticationMethod
                    | ReasonCode::UnsupportedProtocolVersion
            )
        )
        || end.why == OUR_FILES
}

/// Why nobody answers. One of a few texts: the state of the broker shows it too.
fn away(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "the broker cannot be reached: connection refused",
        io::ErrorKind::NotFound => "the broker cannot be reached: host name not found",
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "the broker cannot be reached: no route to host"
        }
        _ => "the broker cannot be reached",
    }
}

const OUR_FILES: &str = "failed to load the TLS files for this broker";

pub(super) fn unreachable(error: &DialError) -> End {
    let (ended, why) = match error {
        DialError::Unreachable(error) => (Ended::Unreachable, away(error)),
        DialError::TooSlow => (
            Ended::Unreachable,
            "the connection attempt timed out (connect_timeout)",
        ),
        DialError::Files(_) => (Ended::Tls, OUR_FILES),
        DialError::Handshake(_) => (Ended::Tls, "the TLS handshake with the broker failed"),
    };
    let source = std::error::Error::source(error).map(ToString::to_string);
    debug!(%error, source, "connection attempt failed");
    End {
        detail: source,
        ..End::new(ended, why)
    }
}
