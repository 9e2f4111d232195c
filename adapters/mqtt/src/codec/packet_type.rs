//! The types of control packets.

use std::fmt;

use super::{Role, Version};

/// The fifteen control packet types, in the standard's order. [MQTT5 2.1.2]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum PacketType {
    /// Type 1.
    Connect = 1,
    /// Type 2.
    Connack = 2,
    /// Type 3.
    Publish = 3,
    /// Type 4.
    PubAck = 4,
    /// Type 5.
    PubRec = 5,
    /// Type 6.
    PubRel = 6,
    /// Type 7.
    PubComp = 7,
    /// Type 8.
    Subscribe = 8,
    /// Type 9.
    Suback = 9,
    /// Type 10.
    Unsubscribe = 10,
    /// Type 11.
    Unsuback = 11,
    /// Type 12.
    Pingreq = 12,
    /// Type 13.
    Pingresp = 13,
    /// Type 14.
    Disconnect = 14,
    /// Type 15, 5.0 only.
    Auth = 15,
}

impl PacketType {
    /// All packet types, ordered by their type number.
    pub const ALL: [Self; 15] = [
        Self::Connect,
        Self::Connack,
        Self::Publish,
        Self::PubAck,
        Self::PubRec,
        Self::PubRel,
        Self::PubComp,
        Self::Subscribe,
        Self::Suback,
        Self::Unsubscribe,
        Self::Unsuback,
        Self::Pingreq,
        Self::Pingresp,
        Self::Disconnect,
        Self::Auth,
    ];

    /// Returns the type for the upper four bits of the first byte, or `None` for the reserved 0.
    #[must_use]
    pub fn from_bits(bits: u8) -> Option<Self> {
        Self::ALL.get(usize::from(bits.checked_sub(1)?)).copied()
    }

    /// Returns the first byte of a packet of this type with these flags.
    #[must_use]
    pub const fn first_byte(self, flags: u8) -> u8 {
        ((self as u8) << 4) | (flags & 0x0f)
    }

    /// Returns the required flag bits, or `None` for PUBLISH, whose flags vary. [MQTT5 2.1.3]
    #[must_use]
    pub const fn fixed_flags(self) -> Option<u8> {
        match self {
            Self::Publish => None,
            Self::PubRel | Self::Subscribe | Self::Unsubscribe => Some(0b0010),
            Self::Connect
            | Self::Connack
            | Self::PubAck
            | Self::PubRec
            | Self::PubComp
            | Self::Suback
            | Self::Unsuback
            | Self::Pingreq
            | Self::Pingresp
            | Self::Disconnect
            | Self::Auth => Some(0),
        }
    }

    /// Returns whether an endpoint in role `receiver` may receive this type. [MQTT5 2.1.2]
    #[must_use]
    pub const fn is_valid_for(self, receiver: Role, version: Version) -> bool {
        match self {
            Self::Connect | Self::Subscribe | Self::Unsubscribe | Self::Pingreq => {
                matches!(receiver, Role::Server)
            }
            Self::Connack | Self::Suback | Self::Unsuback | Self::Pingresp => {
                matches!(receiver, Role::Client)
            }
            Self::Publish | Self::PubAck | Self::PubRec | Self::PubRel | Self::PubComp => true,
            // A 3.1.1 server never sends DISCONNECT. [MQTT311 3.14]
            Self::Disconnect => matches!(receiver, Role::Server) || version.is_v5(),
            Self::Auth => version.is_v5(),
        }
    }
}

impl fmt::Display for PacketType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connect => "CONNECT",
            Self::Connack => "CONNACK",
            Self::Publish => "PUBLISH",
            Self::PubAck => "PUBACK",
            Self::PubRec => "PUBREC",
            Self::PubRel => "PUBREL",
            Self::PubComp => "PUBCOMP",
            Self::Subscribe => "SUBSCRIBE",
            Self::Suback => "SUBACK",
            Self::Unsubscribe => "UNSUBSCRIBE",
            Self::Unsuback => "UNSUBACK",
            Self::Pingreq => "PINGREQ",
            Self::Pingresp => "PINGRESP",
            Self::Disconnect => "DISCONNECT",
            Self::Auth => "AUTH",
        })
    }
}
