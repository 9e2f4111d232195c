//! The settings and limits of a connection.

use std::time::Duration;

/// The largest frame in either direction. A larger message is split into several frames.
pub(crate) const MAX_FRAME_BYTES: u32 = 64 << 10;

/// The settings and limits of one connection. Limits are announced to the peer where the protocol
/// has a field for them.
#[derive(Debug, Clone)]
pub struct ConnectionLimits {
    /// The local container ID.
    pub container_id: Box<str>,
    /// The SASL mechanisms, in order of preference. If empty, SASL is not offered.
    pub mechanisms: Vec<Box<str>>,
    /// Whether a client may skip SASL.
    pub anonymous: bool,
    /// The largest frame in either direction. The default is 64 KiB.
    pub max_frame_bytes: u32,
    /// The highest channel number. The default is 31.
    pub channel_max: u16,
    /// The highest link handle in a session. The default is 63.
    pub handle_max: u32,
    /// The maximum incoming window of a session, in frames. The default is 1024.
    pub session_window: u32,
    /// The target size of the incoming windows in bytes, estimated from recent frame sizes. The
    /// default is 1 MiB.
    pub window_bytes: usize,
    /// The idle time after which the connection is closed. The default is 30 s.
    pub idle_timeout: Duration,
    /// The maximum total size of incomplete messages on all links. The default is 8 MiB.
    pub max_partial_bytes: usize,
    /// The maximum number of unsettled outgoing deliveries per link. The default is 2048.
    pub max_unsettled: usize,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            container_id: "weida-gateway".into(),
            mechanisms: Vec::new(),
            anonymous: false,
            max_frame_bytes: MAX_FRAME_BYTES,
            channel_max: 31,
            handle_max: 63,
            session_window: 1024,
            window_bytes: 1 << 20,
            idle_timeout: Duration::from_secs(30),
            max_partial_bytes: 8 << 20,
            max_unsettled: 2048,
        }
    }
}
