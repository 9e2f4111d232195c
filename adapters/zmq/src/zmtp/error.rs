//! Protocol violations, and their codes in monitor events.

use std::fmt;

use super::SocketType;

/// A protocol violation by the peer, or an ERROR command from it. Every variant closes the
/// connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// The greeting does not start with the ZMTP signature.
    #[error("not a ZMTP greeting")]
    NotZmtp,
    /// The peer uses a version older than 3.0.
    #[error("unsupported version ZMTP {major}.x: 3.0 or later is required")]
    OldVersion {
        /// The major version announced.
        major: u8,
    },
    /// The peer uses a different security mechanism.
    #[error("security mechanism mismatch")]
    MechanismMismatch,
    /// Both sides announce the server role.
    #[error("both sides are configured as the PLAIN or CURVE server")]
    BothServers,
    /// A frame sets one of the reserved flag bits 3-7.
    #[error("reserved frame flags are set: {flags:#04x}")]
    ReservedFlags {
        /// The flags byte.
        flags: u8,
    },
    /// A command frame has the MORE flag set.
    #[error("command frame has the MORE flag set")]
    CommandWithMore,
    /// A long size has its top bit set.
    #[error("frame size exceeds 2^63-1")]
    SizeTopBit,
    /// A frame or message exceeds the size limit.
    #[error("message too large: {got_bytes} bytes, the limit is {max_bytes}")]
    TooLarge {
        /// Declared or summed size.
        got_bytes: u64,
        /// The limit.
        max_bytes: u64,
    },
    /// A message has too many frames.
    #[error("more than {max} frames in one message")]
    TooManyFrames {
        /// The limit.
        max: usize,
    },
    /// A message frame arrived during the handshake, or unencrypted under CURVE.
    #[error("unexpected message frame: the handshake is incomplete or the frame is not encrypted")]
    UnexpectedMessage,
    /// A command is invalid in the current state.
    #[error("unexpected command {name:?}")]
    UnexpectedCommand {
        /// The first 32 bytes of the name, escaped.
        name: String,
    },
    /// The command frame has no well-formed name.
    #[error("malformed command")]
    MalformedCommand,
    /// A PING or PONG of the wrong size.
    #[error("malformed heartbeat")]
    MalformedHeartbeat,
    /// ERROR whose reason length does not fit its body.
    #[error("malformed ERROR")]
    MalformedError,
    /// HELLO that does not parse.
    #[error("malformed HELLO")]
    MalformedHello,
    /// WELCOME that does not parse.
    #[error("malformed WELCOME")]
    MalformedWelcome,
    /// INITIATE that does not parse.
    #[error("malformed INITIATE")]
    MalformedInitiate,
    /// READY that does not parse.
    #[error("malformed READY")]
    MalformedReady,
    /// A CURVE MESSAGE that does not parse.
    #[error("malformed MESSAGE")]
    MalformedMessage,
    /// The metadata is well-formed but invalid.
    #[error("invalid metadata: {reason}")]
    InvalidMetadata {
        /// A description of the problem.
        reason: &'static str,
    },
    /// The two socket types are incompatible.
    #[error("incompatible socket type: the peer is {theirs}, this socket is {ours}")]
    IncompatibleSocketType {
        /// The local socket type.
        ours: SocketType,
        /// The socket type that the peer announced.
        theirs: SocketType,
    },
    /// An encrypted CURVE box failed authentication.
    #[error("cryptographic check failed")]
    Cryptographic,
    /// The CURVE cookie or vouch does not belong to this connection.
    #[error("key exchange failed")]
    KeyExchange,
    /// The nonce counter of a CURVE command is not greater than the previous one.
    #[error("nonce not in sequence")]
    InvalidSequence,
    /// The peer sent too many unknown commands.
    #[error("more than {max} unknown commands")]
    TooManyUnknownCommands {
        /// The limit.
        max: u32,
    },
    /// A well-formed message or command is invalid for this socket type.
    #[error("{reason}")]
    InvalidForSocketType {
        /// A description of the problem.
        reason: &'static str,
    },
    /// The peer sent ERROR.
    #[error("peer sent ERROR: {reason}")]
    PeerError {
        /// The reason with control characters escaped.
        reason: String,
    },
    /// This socket's authentication rejected the peer.
    #[error("authentication failed with ZAP status {status}")]
    AuthenticationRefused {
        /// ZAP status: 300, 400 or 500.
        status: u16,
    },
}

impl Violation {
    /// Returns the code that a monitor event reports.
    #[must_use]
    pub const fn code(&self) -> ProtocolCode {
        match self {
            Self::MechanismMismatch => ProtocolCode::MECHANISM_MISMATCH,
            Self::UnexpectedMessage | Self::UnexpectedCommand { .. } => {
                ProtocolCode::UNEXPECTED_COMMAND
            }
            Self::MalformedCommand | Self::MalformedHeartbeat => ProtocolCode::MALFORMED_COMMAND,
            Self::MalformedError => ProtocolCode::MALFORMED_ERROR,
            Self::MalformedHello => ProtocolCode::MALFORMED_HELLO,
            Self::MalformedWelcome => ProtocolCode::MALFORMED_WELCOME,
            Self::MalformedInitiate => ProtocolCode::MALFORMED_INITIATE,
            Self::MalformedReady => ProtocolCode::MALFORMED_READY,
            Self::MalformedMessage => ProtocolCode::MALFORMED_MESSAGE,
            Self::InvalidMetadata { .. } | Self::IncompatibleSocketType { .. } => {
                ProtocolCode::INVALID_METADATA
            }
            Self::Cryptographic => ProtocolCode::CRYPTOGRAPHIC,
            Self::KeyExchange => ProtocolCode::KEY_EXCHANGE,
            Self::InvalidSequence => ProtocolCode::INVALID_SEQUENCE,
            _ => ProtocolCode::UNSPECIFIED,
        }
    }

    /// Returns whether reconnecting with the same settings would fail again.
    ///
    /// On a client, [`Violation::Cryptographic`] usually indicates a wrong server key.
    #[must_use]
    pub const fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::PeerError { .. }
                | Self::MechanismMismatch
                | Self::IncompatibleSocketType { .. }
                | Self::Cryptographic
        )
    }
}

/// The value of a `HANDSHAKE_FAILED_PROTOCOL` event: one of libzmq's `ZMQ_PROTOCOL_ERROR_*` codes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProtocolCode(u32);

#[expect(missing_docs, reason = "the constants mirror libzmq's names")]
impl ProtocolCode {
    pub const UNSPECIFIED: Self = Self(0x1000_0000);
    pub const UNEXPECTED_COMMAND: Self = Self(0x1000_0001);
    pub const INVALID_SEQUENCE: Self = Self(0x1000_0002);
    pub const KEY_EXCHANGE: Self = Self(0x1000_0003);
    pub const MALFORMED_COMMAND: Self = Self(0x1000_0011);
    pub const MALFORMED_MESSAGE: Self = Self(0x1000_0012);
    pub const MALFORMED_HELLO: Self = Self(0x1000_0013);
    pub const MALFORMED_INITIATE: Self = Self(0x1000_0014);
    pub const MALFORMED_ERROR: Self = Self(0x1000_0015);
    pub const MALFORMED_READY: Self = Self(0x1000_0016);
    pub const MALFORMED_WELCOME: Self = Self(0x1000_0017);
    pub const INVALID_METADATA: Self = Self(0x1000_0018);
    pub const CRYPTOGRAPHIC: Self = Self(0x1100_0001);
    pub const MECHANISM_MISMATCH: Self = Self(0x1100_0002);
    pub const ZAP_UNSPECIFIED: Self = Self(0x2000_0000);
    pub const ZAP_MALFORMED_REPLY: Self = Self(0x2000_0001);
    pub const ZAP_BAD_REQUEST_ID: Self = Self(0x2000_0002);
    pub const ZAP_BAD_VERSION: Self = Self(0x2000_0003);
    pub const ZAP_INVALID_STATUS_CODE: Self = Self(0x2000_0004);
    pub const ZAP_INVALID_METADATA: Self = Self(0x2000_0005);

    /// Returns the numeric code.
    #[must_use]
    pub const fn value(self) -> u32 {
        self.0
    }
}

impl fmt::Debug for ProtocolCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProtocolCode({:#010x})", self.0)
    }
}

/// Escapes control and non-ASCII characters in the first 255 bytes of untrusted input.
pub(crate) fn escape(bytes: &[u8]) -> String {
    bytes
        .iter()
        .take(255)
        .copied()
        .flat_map(std::ascii::escape_default)
        .map(char::from)
        .collect()
}
