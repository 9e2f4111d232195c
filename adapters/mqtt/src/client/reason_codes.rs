//! Decides whether an acknowledgement may tell the broker that its message was not delivered.
//!
//! MQTT 5 allows that, and another gateway then keeps a dead letter. But Azure Event Grid, as of its
//! documentation of 2025, closes the connection at a PUBACK with any code other than Success.

use std::time::Duration;

use tokio::time::Instant;
use tracing::info;
use weida_net::DisconnectKind;

use super::close_reason::CloseReason;
use crate::codec::ReasonCode;

/// A close within this time after a reason code is the broker's reaction to it.
const REACTION_TIME: Duration = Duration::from_secs(1);

/// The reason codes that a session sends in PUBACK and PUBREC.
#[derive(Debug, Default, Clone, Copy)]
pub(super) enum ReasonCodes {
    #[default]
    Allowed,
    /// This connection last sent a code other than Success at this time.
    Sent(Instant),
    /// The broker has closed a connection over one.
    OnlySuccess,
}

impl ReasonCodes {
    /// Returns the code to send for `code`.
    pub(super) fn choose(&mut self, code: ReasonCode, now: Instant) -> ReasonCode {
        if code == ReasonCode::Success || matches!(self, Self::OnlySuccess) {
            return ReasonCode::Success;
        }
        *self = Self::Sent(now);
        code
    }

    pub(super) fn disconnected(&mut self, close_reason: &CloseReason, now: Instant) {
        let Self::Sent(at) = *self else {
            return;
        };
        let is_closed_by_broker = matches!(
            close_reason.kind,
            DisconnectKind::Lost | DisconnectKind::Refused
        );
        *self = if is_closed_by_broker && now < at + REACTION_TIME {
            info!("broker closed the connection after a negative acknowledgement, sending no more");
            Self::OnlySuccess
        } else {
            Self::Allowed
        };
    }
}
