//! Reasons for which a client connection ends, and their effect on the will and the session.

use tracing::{debug, info};

use crate::broker::session::DisconnectRequest;
use crate::codec::{Disconnect, ReasonCode, Violation};
use crate::metrics::{CloseCause, ListenerMetrics};

/// The reason for which a client connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CloseReason {
    pub(crate) cause: CloseCause,
    /// Reason code of the DISCONNECT to send to an MQTT 5 client, if any.
    pub(crate) reason: Option<ReasonCode>,
    /// Whether the will is published, immediately or after its delay.
    pub(crate) publish_will: bool,
    /// The Session Expiry Interval in the client's DISCONNECT.
    pub(crate) expiry_secs: Option<u32>,
}

impl CloseReason {
    pub(crate) const LOST: Self = Self::silent(CloseCause::Lost);

    pub(crate) const fn silent(cause: CloseCause) -> Self {
        Self {
            cause,
            reason: None,
            publish_will: true,
            expiry_secs: None,
        }
    }

    pub(crate) const fn with_code(cause: CloseCause, reason: ReasonCode) -> Self {
        Self {
            reason: Some(reason),
            ..Self::silent(cause)
        }
    }

    pub(crate) fn violation(violation: Violation, metrics: &ListenerMetrics) -> Self {
        metrics.malformed(violation.rule());
        let reason = violation.reason_code();
        // An MQTT 3.1.1 client gets no reason code, so the log is the only record.
        match reason {
            ReasonCode::QosNotSupported | ReasonCode::RetainNotSupported => {
                info!(
                    rule = violation.rule(),
                    %violation,
                    "closing connection: unsupported QoS or retain flag"
                );
            }
            // Clients often disappear without DISCONNECT, so log this at debug level.
            ReasonCode::KeepAliveTimeout => {
                debug!(%violation, "closing connection: keep-alive timeout")
            }
            _ => {
                info!(rule = violation.rule(), %violation, "closing connection: protocol violation")
            }
        }
        let cause = match reason {
            ReasonCode::KeepAliveTimeout => CloseCause::KeepAlive,
            ReasonCode::PacketTooLarge => CloseCause::TooLarge,
            ReasonCode::TopicAliasInvalid => CloseCause::Alias,
            ReasonCode::QosNotSupported | ReasonCode::RetainNotSupported => CloseCause::Unsupported,
            ReasonCode::MalformedPacket => CloseCause::Malformed,
            _ => CloseCause::ProtocolError,
        };
        Self::with_code(cause, reason)
    }
}

impl From<&Disconnect> for CloseReason {
    fn from(disconnect: &Disconnect) -> Self {
        let is_normal = disconnect.reason == ReasonCode::Success;
        Self {
            publish_will: !is_normal,
            expiry_secs: disconnect.properties.session_expiry_secs,
            ..Self::silent(if is_normal {
                CloseCause::Client
            } else {
                CloseCause::ClientWithWill
            })
        }
    }
}

impl From<DisconnectRequest> for CloseReason {
    fn from(request: DisconnectRequest) -> Self {
        match request {
            DisconnectRequest::TakenOver => {
                Self::with_code(CloseCause::TakenOver, ReasonCode::SessionTakenOver)
            }
            DisconnectRequest::QueueFull => {
                Self::with_code(CloseCause::QueueFull, ReasonCode::QuotaExceeded)
            }
            DisconnectRequest::Killed { purged } => Self {
                expiry_secs: purged.then_some(0),
                ..Self::with_code(CloseCause::Admin, ReasonCode::AdministrativeAction)
            },
            // Stolen credentials must not get a last message through.
            DisconnectRequest::Revoked => Self {
                publish_will: false,
                ..Self::with_code(CloseCause::NotAuthorized, ReasonCode::NotAuthorized)
            },
            DisconnectRequest::Banned => Self {
                publish_will: false,
                ..Self::with_code(CloseCause::Admin, ReasonCode::AdministrativeAction)
            },
            DisconnectRequest::Expired => {
                Self::with_code(CloseCause::LoginExpired, ReasonCode::MaximumConnectTime)
            }
            DisconnectRequest::Evicted => Self {
                expiry_secs: Some(0),
                ..Self::with_code(CloseCause::Evicted, ReasonCode::QuotaExceeded)
            },
            DisconnectRequest::Shutdown => {
                Self::with_code(CloseCause::Shutdown, ReasonCode::ServerShuttingDown)
            }
        }
    }
}
