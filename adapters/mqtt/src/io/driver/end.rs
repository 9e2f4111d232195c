//! How a connection ended, and what that means for its client, its will and its session.

use tracing::{debug, info};

use crate::codec::{Disconnect, ReasonCode, Violation};
use crate::metrics::{Closed, ListenerMetrics};
use crate::session::Ending;

/// How a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) closed: Closed,
    /// What a 5.0 client is told, if anything.
    pub(crate) reason: Option<ReasonCode>,
    /// The will is published, at once or later.
    pub(crate) will: bool,
    /// What the client said of its session's expiry while it left.
    pub(crate) expiry_secs: Option<u32>,
}

impl End {
    pub(crate) const LOST: Self = Self::silent(Closed::Lost);

    pub(crate) const fn silent(closed: Closed) -> Self {
        Self {
            closed,
            reason: None,
            will: true,
            expiry_secs: None,
        }
    }

    pub(crate) const fn told(closed: Closed, reason: ReasonCode) -> Self {
        Self {
            reason: Some(reason),
            ..Self::silent(closed)
        }
    }

    pub(crate) fn violation(violation: Violation, metrics: &ListenerMetrics) -> Self {
        metrics.malformed(violation.rule());
        let reason = violation.reason_code();
        // A 3.1.1 client hears no announcement and no code: the log is all there is.
        match reason {
            ReasonCode::QosNotSupported | ReasonCode::RetainNotSupported => {
                info!(rule = violation.rule(), %violation, "closing connection: unsupported QoS or retain flag");
            }
            // A client that went away without a word is an everyday matter.
            ReasonCode::KeepAliveTimeout => {
                debug!(%violation, "closing connection: keep-alive timeout")
            }
            _ => {
                info!(rule = violation.rule(), %violation, "closing connection: protocol violation")
            }
        }
        let closed = match reason {
            ReasonCode::KeepAliveTimeout => Closed::KeepAlive,
            ReasonCode::PacketTooLarge => Closed::TooLarge,
            ReasonCode::ReceiveMaximumExceeded => Closed::ReceiveMaximum,
            ReasonCode::TopicAliasInvalid => Closed::Alias,
            ReasonCode::QosNotSupported | ReasonCode::RetainNotSupported => Closed::Unsupported,
            ReasonCode::MalformedPacket => Closed::Malformed,
            _ => Closed::ProtocolError,
        };
        Self::told(closed, reason)
    }
}

impl From<&Disconnect> for End {
    fn from(disconnect: &Disconnect) -> Self {
        let goodbye = disconnect.reason == ReasonCode::Success;
        Self {
            will: !goodbye,
            expiry_secs: disconnect.properties.session_expiry_secs,
            ..Self::silent(if goodbye {
                Closed::Client
            } else {
                Closed::ClientWithWill
            })
        }
    }
}

impl From<Ending> for End {
    fn from(ending: Ending) -> Self {
        match ending {
            Ending::TakenOver => Self::told(Closed::TakenOver, ReasonCode::SessionTakenOver),
            Ending::QueueFull => Self::told(Closed::QueueFull, ReasonCode::QuotaExceeded),
            Ending::Killed { purged } => Self {
                expiry_secs: purged.then_some(0),
                ..Self::told(Closed::Admin, ReasonCode::AdministrativeAction)
            },
            Ending::Shutdown => Self::told(Closed::Shutdown, ReasonCode::ServerShuttingDown),
        }
    }
}
