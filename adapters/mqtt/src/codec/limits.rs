//! Decoder limits.

use smart_default::SmartDefault;

/// Limits on the input that a [`Decoder`](super::Decoder) accepts. [MQTT5 3.1.2.11.4]
#[derive(Debug, Clone, Copy, PartialEq, Eq, SmartDefault)]
pub struct Limits {
    /// Largest whole packet, fixed header included. Default 1 MiB + 64 KiB. Checked against the
    /// declared Remaining Length before a byte of the body is buffered.
    #[default = 1_114_112]
    pub max_packet_bytes: u32,
    /// Largest CONNECT, including the fixed header. Bounds the memory used by an unauthenticated
    /// peer. Default 64 KiB.
    #[default = 65_536]
    pub max_connect_bytes: u32,
    /// Whether to reject control characters and noncharacters in strings, which the standard only
    /// discourages. On by default, to protect subscribers that validate strictly. [MQTT5 1.5.4]
    /// [MQTT5 5.4.9.2]
    #[default = true]
    pub strict_utf8: bool,
}
