//! The first byte of every packet: its type and its four flag bits. [MQTT5 2.1]

use super::Violation;
use super::packet_type::PacketType;

/// Splits a first byte and checks that its flags are the fixed ones of its type.
pub(super) fn parse_first_byte(byte: u8) -> Result<(PacketType, u8), Violation> {
    let flags = byte & 0x0f;
    let packet = PacketType::from_bits(byte >> 4).ok_or(Violation::ReservedPacketType {
        type_bits: byte >> 4,
    })?;
    match packet.fixed_flags() {
        Some(fixed) if fixed != flags => Err(Violation::ReservedFlags { packet, flags }),
        Some(_) | None => Ok((packet, flags)),
    }
}

/// Returns the flags of an MQTT 3.1 packet as 3.1.1 requires them. In 3.1, any packet that is sent
/// again has the DUP flag, and unused flags are ignored.
pub(super) const fn legacy_flags(packet: PacketType, byte: u8) -> u8 {
    match packet.fixed_flags() {
        Some(fixed) => fixed,
        // QoS 0, where only RETAIN has a meaning.
        None if byte & 0b0110 == 0 => byte & 0b0001,
        None => byte & 0x0f,
    }
}
