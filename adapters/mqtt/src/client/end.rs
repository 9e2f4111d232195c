//! How a connection to a broker ended, or why there was none.

use tracing::warn;
use weida_net::DisconnectKind;

use crate::codec::{Disconnect, ReasonCode, Utf8Bytes, Violation};

/// How a connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct End {
    pub(super) kind: DisconnectKind,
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
    pub(super) const fn new(kind: DisconnectKind, why: &'static str) -> Self {
        Self {
            kind,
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
        match self.kind {
            DisconnectKind::Lost | DisconnectKind::Stalled | DisconnectKind::ProtocolError => true,
            DisconnectKind::Refused => !matches!(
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
            DisconnectKind::Unreachable
            | DisconnectKind::Tls
            | DisconnectKind::Handshake
            | DisconnectKind::Silent
            | DisconnectKind::TakenOver
            | DisconnectKind::Redirected
            | DisconnectKind::Requested
            | DisconnectKind::LameDuck
            | DisconnectKind::Unfit
            | DisconnectKind::Shutdown => false,
        }
    }

    /// Returns whether the broker rejected our credentials.
    pub(super) const fn is_login_rejected(&self) -> bool {
        matches!(
            self.code,
            Some(
                ReasonCode::BadUserNameOrPassword | ReasonCode::NotAuthorized | ReasonCode::Banned
            )
        )
    }

    /// Describes the end for the reconnect loop, with the default delay.
    pub(super) fn disconnect(&self) -> weida_net::Disconnect {
        let is_broken = self.is_login_rejected()
            || matches!(
                self.kind,
                DisconnectKind::TakenOver | DisconnectKind::Redirected
            )
            || matches!(
                self.code,
                Some(
                    ReasonCode::ClientIdentifierNotValid
                        | ReasonCode::BadAuthenticationMethod
                        | ReasonCode::UnsupportedProtocolVersion
                )
            );
        weida_net::Disconnect {
            detail: self.detail.clone(),
            is_broken,
            ..weida_net::Disconnect::new(self.kind, self.why)
        }
    }

    /// Creates an end that the gateway has chosen, with a normal DISCONNECT.
    pub(super) const fn planned(reason: &weida_net::Disconnect) -> Self {
        Self::new(reason.kind, reason.reason).saying(ReasonCode::Success)
    }

    pub(super) const LOST: Self =
        Self::new(DisconnectKind::Lost, "the broker closed the connection");

    pub(super) fn violation(violation: Violation) -> Self {
        warn!(rule = violation.rule(), %violation, "broker violated the MQTT protocol");
        Self::new(
            DisconnectKind::ProtocolError,
            "the broker violated the MQTT protocol",
        )
        .because(&violation)
        .saying(violation.reason_code())
    }

    pub(super) fn told(disconnect: Disconnect) -> Self {
        let (kind, why) = match disconnect.reason {
            ReasonCode::SessionTakenOver => (
                DisconnectKind::TakenOver,
                "another client connected with the same client ID; set a unique mqtt.client_id",
            ),
            ReasonCode::UseAnotherServer | ReasonCode::ServerMoved => (
                DisconnectKind::Redirected,
                "the broker redirected the connection to another server",
            ),
            _ => (DisconnectKind::Refused, "the broker sent DISCONNECT"),
        };
        Self {
            code: Some(disconnect.reason),
            detail: Some(describe(
                disconnect.reason,
                disconnect.properties.reason_string.as_ref(),
            )),
            reference: disconnect.properties.server_reference,
            ..Self::new(kind, why)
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
