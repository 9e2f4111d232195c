//! The [`Packet`] enum and the protocol version, role and QoS types.

use super::{
    Ack, Auth, Connack, Connect, Disconnect, PacketType, Publish, Suback, Subscribe, Unsuback,
    Unsubscribe,
};

/// An MQTT control packet of either version. [MQTT5 2.1.2]
///
/// Fields that 3.1.1 lacks have their default value after decoding and are omitted when encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Packet {
    /// Connection request.
    Connect(Box<Connect>),
    /// Connect acknowledgement.
    Connack(Box<Connack>),
    /// Application Message.
    Publish(Publish),
    /// QoS 1 acknowledgement.
    PubAck(Ack),
    /// Publish received (QoS 2, part 1).
    PubRec(Ack),
    /// Publish release (QoS 2, part 2).
    PubRel(Ack),
    /// Publish complete (QoS 2, part 3).
    PubComp(Ack),
    /// Subscribe request.
    Subscribe(Subscribe),
    /// Subscribe acknowledgement.
    Suback(Suback),
    /// Unsubscribe request.
    Unsubscribe(Unsubscribe),
    /// Unsubscribe acknowledgement.
    Unsuback(Unsuback),
    /// Ping request.
    Pingreq,
    /// Ping response.
    Pingresp,
    /// Disconnect notification.
    Disconnect(Disconnect),
    /// A step of enhanced authentication; 5.0 only.
    Auth(Auth),
}

impl Packet {
    /// Returns the packet's type.
    #[must_use]
    pub const fn packet_type(&self) -> PacketType {
        match self {
            Self::Connect(_) => PacketType::Connect,
            Self::Connack(_) => PacketType::Connack,
            Self::Publish(_) => PacketType::Publish,
            Self::PubAck(_) => PacketType::PubAck,
            Self::PubRec(_) => PacketType::PubRec,
            Self::PubRel(_) => PacketType::PubRel,
            Self::PubComp(_) => PacketType::PubComp,
            Self::Subscribe(_) => PacketType::Subscribe,
            Self::Suback(_) => PacketType::Suback,
            Self::Unsubscribe(_) => PacketType::Unsubscribe,
            Self::Unsuback(_) => PacketType::Unsuback,
            Self::Pingreq => PacketType::Pingreq,
            Self::Pingresp => PacketType::Pingresp,
            Self::Disconnect(_) => PacketType::Disconnect,
            Self::Auth(_) => PacketType::Auth,
        }
    }
}
