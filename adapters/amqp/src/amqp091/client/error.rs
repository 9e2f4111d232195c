//! The errors of the AMQP 0-9-1 client.

use lapin::ErrorKind;
use weida_net::{Disconnect, DisconnectKind};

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
    #[error("the connection has no free channel; raise channel_max at the broker")]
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
        Disconnect::new(kind, reason).with_detail(self)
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
