//! Reasons for which a broker connection ends or a connection attempt fails.

use tracing::warn;
use weida_engine::config::Secret;
use weida_net::DisconnectKind;

use crate::codec::{Disconnect, ReasonCode, Utf8Bytes, Violation};
use crate::remedy;

/// The reason for which a broker connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CloseReason {
    pub(super) kind: DisconnectKind,
    /// Reason code of the DISCONNECT to send, or `None` if the broker closed first.
    pub(super) send_code: Option<ReasonCode>,
    /// Description for logs and status.
    pub(super) description: &'static str,
    /// Reason code sent by the broker.
    pub(super) code: Option<ReasonCode>,
    /// The broker's Reason String or the I/O error.
    pub(super) detail: Option<String>,
    /// What an operator can do about it.
    pub(super) remedy: Option<&'static str>,
    /// See [`weida_net::Disconnect::is_vague`].
    pub(super) is_vague: bool,
    /// The broker's Server Reference.
    pub(super) server_reference: Option<Utf8Bytes>,
    /// Whether we close because the broker has left a message unanswered, which is how some
    /// brokers refuse one.
    pub(super) has_unanswered_publish: bool,
    /// How the broker has refused a message before it closed, if it has.
    pub(super) denial: Option<Denial>,
}

/// The way in which a broker denies a message and ends the connection. That says nothing about the
/// login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denial {
    /// It has answered the message with Not Authorized.
    Named,
    /// It has only sent DISCONNECT with that code.
    Unnamed,
    /// The same, after a message at QoS 0, which the broker cannot deny in another way.
    AfterQos0,
}

impl CloseReason {
    pub(super) const fn new(kind: DisconnectKind, description: &'static str) -> Self {
        Self {
            kind,
            send_code: None,
            description,
            code: None,
            detail: None,
            remedy: None,
            is_vague: false,
            server_reference: None,
            has_unanswered_publish: false,
            denial: None,
        }
    }

    pub(super) const fn with_send_code(mut self, reason: ReasonCode) -> Self {
        self.send_code = Some(reason);
        self
    }

    pub(super) fn with_detail(mut self, detail: &dyn std::fmt::Display) -> Self {
        self.detail = Some(detail.to_string());
        self
    }

    /// Creates the reason for a failure of the transport.
    pub(super) fn from_transport(failure: weida_net::Disconnect) -> Self {
        Self {
            detail: failure.detail,
            remedy: failure.remedy,
            is_vague: failure.is_vague,
            ..Self::new(failure.kind, failure.reason)
        }
    }

    /// Returns whether a message that we sent may have caused the connection to end.
    pub(super) const fn may_be_caused_by_message(&self) -> bool {
        match self.kind {
            // The denied message has its outcome, and those still in flight are not to blame.
            _ if matches!(self.denial, Some(Denial::Named | Denial::AfterQos0)) => false,
            DisconnectKind::Lost => true,
            DisconnectKind::Stalled => self.has_unanswered_publish,
            DisconnectKind::Refused => !matches!(self.code, Some(code) if code.is_outage()),
            DisconnectKind::ProtocolError
            | DisconnectKind::Unreachable
            | DisconnectKind::Tls
            | DisconnectKind::Handshake
            | DisconnectKind::PingTimeout
            | DisconnectKind::TakenOver
            | DisconnectKind::Redirected
            | DisconnectKind::Requested
            | DisconnectKind::LameDuck
            | DisconnectKind::Unsupported
            | DisconnectKind::Shutdown => false,
        }
    }

    /// Returns whether the broker sent an error that may concern either itself or a message.
    pub(super) const fn is_uncertain(&self) -> bool {
        matches!(
            self.code,
            Some(ReasonCode::UnspecifiedError | ReasonCode::ImplementationSpecificError)
        )
    }

    /// Returns whether the broker rejected our credentials.
    pub(super) const fn is_login_rejected(&self) -> bool {
        self.denial.is_none()
            && matches!(
                self.code,
                Some(
                    ReasonCode::BadUserNameOrPassword
                        | ReasonCode::NotAuthorized
                        | ReasonCode::Banned
                )
            )
    }

    /// Converts this reason for the reconnect loop, with the default delay.
    pub(super) fn disconnect(&self) -> weida_net::Disconnect {
        let needs_operator = self.is_login_rejected()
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
            remedy: self.remedy,
            needs_operator,
            is_vague: self.is_vague,
            ..weida_net::Disconnect::new(self.kind, self.description)
        }
    }

    /// Creates the reason for a close that the gateway initiates with a normal DISCONNECT.
    pub(super) const fn planned(reason: &weida_net::Disconnect) -> Self {
        Self::new(reason.kind, reason.reason).with_send_code(ReasonCode::Success)
    }

    pub(super) const LOST: Self =
        Self::new(DisconnectKind::Lost, "the broker closed the connection");

    pub(super) fn violation(violation: Violation) -> Self {
        warn!(rule = violation.rule(), %violation, "broker violated the MQTT protocol");
        Self::new(
            DisconnectKind::ProtocolError,
            "the broker violated the MQTT protocol",
        )
        .with_detail(&violation)
        .with_send_code(violation.reason_code())
    }

    pub(super) fn from_disconnect(disconnect: Disconnect) -> Self {
        let (kind, description) = match disconnect.reason {
            ReasonCode::SessionTakenOver => (
                DisconnectKind::TakenOver,
                "another client connected with the same client ID",
            ),
            ReasonCode::UseAnotherServer | ReasonCode::ServerMoved => (
                DisconnectKind::Redirected,
                "the broker redirected the connection to another server",
            ),
            _ => (DisconnectKind::Refused, "the broker sent DISCONNECT"),
        };
        Self {
            code: Some(disconnect.reason),
            remedy: remedy::for_code(disconnect.reason),
            detail: Some(describe(
                disconnect.reason,
                disconnect.properties.reason_string.as_ref(),
            )),
            server_reference: disconnect.properties.server_reference,
            denial: (disconnect.reason == ReasonCode::NotAuthorized).then_some(Denial::Unnamed),
            ..Self::new(kind, description)
        }
    }
}

/// Formats a reason code and the broker's Reason String.
pub(super) fn describe(code: ReasonCode, reason_string: Option<&Utf8Bytes>) -> String {
    let code = format!("{code:?} (0x{:02x})", code.code());
    match reason_string {
        Some(reason_string) => format!(
            "{code}, \"{:.256}\"",
            Secret::redact_all(reason_string.as_str())
                .escape_debug()
                .to_string()
        ),
        None => code,
    }
}
