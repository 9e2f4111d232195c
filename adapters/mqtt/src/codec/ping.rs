//! PINGREQ and PINGRESP, which have no body. [MQTT5 3.12] [MQTT5 3.13]

use super::reader::Reader;
use super::{Packet, PacketType, Violation};

/// Decodes either packet. A non-empty body is malformed.
pub(super) fn decode(packet: PacketType, reader: &Reader) -> Result<Packet, Violation> {
    reader.finish()?;
    Ok(match packet {
        PacketType::Pingresp => Packet::Pingresp,
        _ => Packet::Pingreq,
    })
}
