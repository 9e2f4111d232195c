//! What a peer can do wrong, as facts, and the numbers monitors show for them.

use std::fmt;

use super::SocketType;

/// A breach of ZMTP by the peer, or its own statement that it will not go on.
///
/// Every variant ends the connection. [zmq 15]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// The first octets are no ZMTP 2+ signature.
    #[error("not a ZMTP greeting")]
    NotZmtp,
    /// The peer speaks a version older than 3.0.
    #[error("unsupported version ZMTP {major}.x: 3.0 or later is required")]
    OldVersion {
        /// The major version announced.
        major: u8,
    },
    /// The 20 octets of the mechanism differ from ours.
    #[error("security mechanism mismatch")]
    MechanismMismatch,
    /// Both sides announce to be the security server.
    #[error("both sides are configured as the PLAIN or CURVE server")]
    BothServers,
    /// A frame sets one of the reserved flag bits 3-7.
    #[error("reserved frame flags are set: {flags:#04x}")]
    ReservedFlags {
        /// The flags octet.
        flags: u8,
    },
    /// A command frame says that more frames follow.
    #[error("command frame has the MORE flag set")]
    CommandWithMore,
    /// A long size has its top bit set.
    #[error("frame size exceeds 2^63-1")]
    SizeTopBit,
    /// A frame or message is larger than we take.
    #[error("message too large: {got_bytes} bytes, the limit is {max_bytes}")]
    TooLarge {
        /// Declared or summed size.
        got_bytes: u64,
        /// The limit.
        max_bytes: u64,
    },
    /// A message has more frames than we take.
    #[error("more than {max} frames in one message")]
    TooManyFrames {
        /// The limit.
        max: usize,
    },
    /// A message frame came where only commands may come, or in clear text under CURVE.
    #[error("unexpected message frame: the handshake is incomplete or the frame is not encrypted")]
    UnexpectedMessage,
    /// A command that has no place in this state.
    #[error("unexpected command {name:?}")]
    UnexpectedCommand {
        /// At most 32 octets of the name, escaped.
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
    /// Metadata that breaks a rule beyond its syntax.
    #[error("invalid metadata: {fact}")]
    InvalidMetadata {
        /// Which rule.
        fact: &'static str,
    },
    /// The two socket types do not talk to each other.
    #[error("incompatible socket type: the peer is {theirs}, this socket is {ours}")]
    IncompatibleSocketType {
        /// This side.
        ours: SocketType,
        /// The other side, as announced.
        theirs: SocketType,
    },
    /// A box does not open, or holds what it must not hold.
    #[error("cryptographic check failed")]
    Cryptographic,
    /// Cookie or vouch do not belong to this connection.
    #[error("key exchange failed")]
    KeyExchange,
    /// A short nonce that is not above the last one.
    #[error("nonce not in sequence")]
    InvalidSequence,
    /// More unknown commands than we tolerate.
    #[error("more than {max} unknown commands")]
    TooManyUnknownCommands {
        /// The limit.
        max: u32,
    },
    /// Something well-formed that this socket type cannot take.
    #[error("{fact}")]
    Misplaced {
        /// What it was.
        fact: &'static str,
    },
    /// The peer sent ERROR.
    #[error("peer sent ERROR: {reason}")]
    PeerError {
        /// The reason with control characters escaped.
        reason: String,
    },
    /// Our own authentication refused the peer.
    #[error("authentication failed with ZAP status {status}")]
    AuthenticationRefused {
        /// ZAP status: 300, 400 or 500.
        status: u16,
    },
}

impl Violation {
    /// The number a monitor shows for it.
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

    /// Whether dialling the same endpoint again with the same settings is pointless. [zmq 10.4]
    ///
    /// `WELCOME` that a client cannot open is [`Violation::Cryptographic`] and means a wrong server key.
    #[must_use]
    pub const fn stops_dialling(&self) -> bool {
        matches!(
            self,
            Self::PeerError { .. }
                | Self::MechanismMismatch
                | Self::IncompatibleSocketType { .. }
                | Self::Cryptographic
        )
    }
}

/// The value of a `HANDSHAKE_FAILED_PROTOCOL` event, in libzmq's numbers. [zmq 12]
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

    /// The number.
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

/// Octets of a peer as text that is safe to show: control and non-ASCII octets escaped, at most 255 octets read.
pub(crate) fn escape(bytes: &[u8]) -> String {
    bytes
        .iter()
        .take(255)
        .copied()
        .flat_map(std::ascii::escape_default)
        .map(char::from)
        .collect()
}
