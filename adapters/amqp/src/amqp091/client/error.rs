//! The errors of the AMQP 0-9-1 client.

use lapin::ErrorKind;
use weida_engine::{Reason, remedy};
use weida_net::{Disconnect, DisconnectKind};

use crate::stream::{LIST_A_REPLICA, NO_LOCAL_REPLICA};

/// The failure of an operation at the broker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ClientError {
    /// The broker raised an exception and closed the channel or the connection.
    #[error("the broker returned error {code}: {text}")]
    Exception {
        /// The reply code.
        code: u16,
        /// The reply text. For a declaration mismatch it includes both values.
        text: Box<str>,
    },
    /// The connection was lost.
    #[error("the connection to the broker was lost")]
    Lost,
    /// The broker did not respond in time.
    #[error("the broker did not respond in time")]
    Timeout,
    /// The value cannot be encoded in AMQP 0-9-1.
    #[error("the value cannot be encoded in AMQP 0-9-1")]
    Unencodable,
    /// The negotiated `channel_max` is reached.
    #[error("the connection has no free channel")]
    NoChannel,
}

impl ClientError {
    /// Returns the broker's reply code, if there is one.
    pub(crate) const fn code(&self) -> Option<u16> {
        match self {
            Self::Exception { code, .. } => Some(*code),
            Self::Lost | Self::Timeout | Self::Unencodable | Self::NoChannel => None,
        }
    }

    /// Returns whether only another node can serve the stream.
    pub(crate) fn lacks_replica(&self) -> bool {
        matches!(self, Self::Exception { text, .. } if text.contains(NO_LOCAL_REPLICA))
    }

    /// Describes the failure of `action`, which names the queue or exchange.
    pub(crate) fn to_reason(&self, action: &str) -> Reason {
        Reason::from(format!("cannot {action}: {self}")).or_remedy(self.remedy())
    }

    /// Returns the remedy for the reply code of an open connection.
    pub(crate) fn remedy(&self) -> Option<&'static str> {
        let (code, text) = match self {
            Self::Exception { code, text } => (code, text),
            Self::NoChannel => return Some("Raise `channel_max` at the broker."),
            Self::Lost | Self::Timeout | Self::Unencodable => return None,
        };
        // RabbitMQ uses 403, 404 and 406 for several causes each, which only the text tells apart.
        Some(match code {
            311 => remedy::RAISE_SIZE_LIMIT,
            403 if text.contains("exclusive use") => "Stop the queue's exclusive consumer.",
            403 if text.contains("internal exchange") || text.contains("reserved prefix") => {
                "Choose another name in the route."
            }
            403 => remedy::GRANT_PERMISSION,
            404 if text.contains("home node") => "Start the broker's node that has the queue.",
            404 => {
                "Create the missing queue or exchange at the broker, or correct its name in the \
                 route."
            }
            405 => "Close the connection that owns the exclusive queue, or choose another queue.",
            406 if text.contains("inequivalent arg") => {
                "Make the route's `declare` match the existing queue or exchange, or remove it."
            }
            406 if text.contains("message size ") => {
                "Raise `max_message_size` at the broker, or send smaller messages."
            }
            406 if text.contains("acknowledgement on channel") => {
                "Bring the route's destination back, or raise `consumer_timeout` at the broker."
            }
            406 if text.contains("queue limit") => {
                "Delete unused queues, or raise the broker's limit for their number."
            }
            406 if text.contains("user_id") => {
                "Remove `amqp.allow_user_id`, or give the login the tag `impersonator`."
            }
            406 if text.contains("invalid arg") => {
                "Correct that entry of the route's `declare.arguments` or `arguments`."
            }
            406 | 503 if text.contains("exchange type") => {
                "Correct `declare.type`, or enable its plugin at the broker."
            }
            406 if self.lacks_replica() => LIST_A_REPLICA,
            506 => remedy::FREE_SPACE,
            541 if text.contains("transient_nonexcl_queues") => "Set `declare.durable = true`.",
            _ => return None,
        })
    }

    /// Converts the error into the reason for a disconnect.
    pub(crate) fn to_disconnect(&self) -> Disconnect {
        let (kind, reason) = match self.code() {
            // An operator closed the connection, or the broker is shutting down.
            Some(320) => (DisconnectKind::Refused, "the broker closed the connection"),
            Some(_) => (
                DisconnectKind::Refused,
                "the broker closed the connection with an error",
            ),
            None => (
                DisconnectKind::Lost,
                "the connection to the broker was lost",
            ),
        };
        Disconnect::new(kind, reason)
            .with_detail(self)
            .or_remedy(self.remedy())
    }
}

impl From<lapin::Error> for ClientError {
    fn from(error: lapin::Error) -> Self {
        map_error(&error)
    }
}

pub(super) fn map_error(error: &lapin::Error) -> ClientError {
    match error.kind() {
        ErrorKind::ProtocolError(error) => ClientError::Exception {
            code: error.get_id(),
            text: error.get_message().as_str().into(),
        },
        ErrorKind::SerialisationError(_) => ClientError::Unencodable,
        ErrorKind::ChannelsLimitReached => ClientError::NoChannel,
        _ => ClientError::Lost,
    }
}
