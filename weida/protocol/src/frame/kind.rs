//! Frame kinds and the streams on which each is allowed.

use std::fmt;

use crate::error::DecodeError;

/// The kind of frame that a stream carries. Codes 9 and above are a protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Connection parameters for negotiation; header only.
    Hello = 0,
    /// A transfer: header, then payload until FIN.
    Data = 1,
    /// Error response to a request; header only, and only on a reply stream.
    Error = 2,
    /// Subscription to a publisher's topics; header only. There is no response.
    Subscribe = 3,
    /// Cancellation of a subscription; header only.
    Unsubscribe = 4,
    /// Delivery limit of a queue consumer; header only.
    Credit = 5,
    /// Progress report for one transfer: header, then (level, offset) records.
    Cursor = 6,
    /// A datagram flow. The stream stays open for the lifetime of the flow.
    Flow = 7,
    /// The sender's QUIC path statistics: header, then records.
    Report = 8,
}

/// The stream type and direction in which a frame is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FramePosition {
    /// A unidirectional stream.
    Uni,
    /// The initiator's direction of a bidirectional stream.
    Exchange,
    /// The responder's direction of a bidirectional stream.
    Reply,
}

impl FrameKind {
    /// Every kind, in code order.
    pub const ALL: [Self; 9] = [
        Self::Hello,
        Self::Data,
        Self::Error,
        Self::Subscribe,
        Self::Unsubscribe,
        Self::Credit,
        Self::Cursor,
        Self::Flow,
        Self::Report,
    ];

    /// Returns the wire code.
    pub const fn to_u8(self) -> u8 {
        self as u8
    }

    /// Converts a wire code. Returns `None` if it is not defined.
    pub const fn from_u8(code: u8) -> Option<Self> {
        Some(match code {
            0 => Self::Hello,
            1 => Self::Data,
            2 => Self::Error,
            3 => Self::Subscribe,
            4 => Self::Unsubscribe,
            5 => Self::Credit,
            6 => Self::Cursor,
            7 => Self::Flow,
            8 => Self::Report,
            _ => return None,
        })
    }

    /// Returns `true` if a payload follows the header.
    pub const fn has_payload(self) -> bool {
        matches!(self, Self::Data)
    }

    /// Checks that this kind is allowed at `position`.
    ///
    /// The runtime rejects an ERROR on a unidirectional stream after the HELLO exchange, and a
    /// wrong kind on a request stream immediately.
    ///
    /// # Errors
    ///
    /// [`DecodeError::MisplacedKind`] if it is not allowed.
    pub const fn check_position(self, position: FramePosition) -> Result<(), DecodeError> {
        let allowed = match position {
            FramePosition::Uni => !matches!(self, Self::Error),
            FramePosition::Exchange => matches!(self, Self::Data),
            FramePosition::Reply => matches!(self, Self::Data | Self::Error),
        };
        if allowed {
            Ok(())
        } else {
            Err(DecodeError::MisplacedKind { kind: self.to_u8() })
        }
    }
}

impl fmt::Display for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hello => "HELLO",
            Self::Data => "DATA",
            Self::Error => "ERROR",
            Self::Subscribe => "SUBSCRIBE",
            Self::Unsubscribe => "UNSUBSCRIBE",
            Self::Credit => "CREDIT",
            Self::Cursor => "CURSOR",
            Self::Flow => "FLOW",
            Self::Report => "REPORT",
        })
    }
}
