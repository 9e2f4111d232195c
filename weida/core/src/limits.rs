//! Per-connection limits on the resources that a remote peer can consume.

// See `docs/guides/runtime/limits.md`.

use std::time::Duration;

/// Suggested `datagram_receive_bytes` when datagram flows are enabled: 64 KiB.
pub const DEFAULT_DATAGRAM_RECEIVE_BYTES: usize = 65_536;

/// Resource limits of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Largest frame header a peer may send, in bytes; advertised in HELLO. Default 16 KiB.
    pub max_header_bytes: u64,
    /// Maximum concurrent unidirectional streams opened by the peer. Default 2048.
    pub max_concurrent_uni_streams: u32,
    /// Maximum concurrent bidirectional streams (requests) opened by the peer. Default 1024.
    pub max_concurrent_bidi_streams: u32,
    /// Flow control window of each stream, in bytes. Default 1 MiB.
    pub stream_receive_window: u64,
    /// Flow control window of the connection, in bytes. Default 16 MiB.
    pub connection_receive_window: u64,
    /// Interval of keep-alive packets, which only the client sends. Default 10 s.
    pub keep_alive: Duration,
    /// Idle timeout. The smaller of the two peers' values applies. Default 30 s.
    pub idle_timeout: Duration,
    /// Timeout for the peer's HELLO, in milliseconds. Default 10 000.
    pub hello_timeout_ms: u64,
    /// Maximum subscriptions of the peer across all paths. Default 256.
    pub max_subscriptions: usize,
    /// Maximum payload bytes queued for one subscriber. Its messages may have as much metadata again,
    /// counting 160 bytes more for each. Also limits the size of a buffered (non-streaming) publish.
    /// Default 8 MiB.
    pub subscriber_buffer_bytes: usize,
    /// Maximum entries in each of three tables: sequence counters (one per path and topic),
    /// per-topic drop counts and latest segment numbers. Default 1024.
    pub max_sequence_scopes: usize,
    /// Maximum out-of-order transfers buffered for reassembly. Default 256.
    pub max_reorder_hold: usize,
    /// Maximum open Unix socket streams; each uses a file descriptor. The same limit applies to a
    /// peer's pending streams and to its spare connections. Default 255.
    pub max_local_streams: usize,
    /// Number of spare ("parked") connections that a subscriber keeps open to a Unix socket server,
    /// so that the server can open streams to it. The server limits them with `max_local_streams`.
    /// Default 8.
    pub max_parked_reverse: usize,
    /// Maximum message IDs stored for bounded deduplication. Default 4096.
    pub max_dedup_entries: usize,
    /// Size of the datagram receive buffer, in bytes. The default, 0, disables datagram flows.
    pub datagram_receive_bytes: usize,
    /// Size of the datagram send buffer, in bytes. Default 64 KiB.
    pub datagram_send_bytes: usize,
    /// Whether path reports are exchanged (capability 2). Default off.
    pub path_report: bool,
    /// Maximum incoming flows, including those not yet accepted. Default 64.
    pub max_flows: usize,
    /// Maximum unread bytes per incoming flow. Default 16 KiB.
    pub flow_queue_bytes: usize,
    /// Maximum bytes buffered for datagrams that arrive before their flow's header. Default 4 KiB.
    pub flow_early_bytes: usize,
    /// How long such early datagrams are buffered. Default 1 s.
    pub flow_early_hold: Duration,
    /// Congestion controller. Default [`Congestion::CubicWestwood`].
    pub congestion: Congestion,
    /// Timeout in milliseconds for reading a stream's preamble (magic byte, frame kind and header
    /// length), and separately for reading its header. It starts again if 4 KiB have arrived on the
    /// connection meanwhile. Default 10 000.
    pub header_timeout_ms: u64,
    /// Maximum streams whose headers are read concurrently; 0 is treated as 1. Default 64.
    pub max_header_streams: usize,
}

impl Limits {
    /// Returns the number of streams whose headers may be read concurrently, at least 1.
    pub const fn header_slots(&self) -> usize {
        if self.max_header_streams == 0 {
            1
        } else {
            self.max_header_streams
        }
    }

    /// Returns the maximum number of header bytes buffered for one connection.
    pub const fn worst_case_header_memory(&self) -> u64 {
        (self.header_slots() as u64).saturating_mul(self.max_header_bytes)
    }

    /// Returns the timeout for the peer's HELLO.
    pub const fn hello_timeout(&self) -> Duration {
        Duration::from_millis(self.hello_timeout_ms)
    }

    /// Returns the timeout for reading a stream's preamble, and separately for reading its header.
    pub const fn header_timeout(&self) -> Duration {
        Duration::from_millis(self.header_timeout_ms)
    }

    /// Returns `true` if datagram flows (capability 1) are enabled.
    pub const fn flows_enabled(&self) -> bool {
        self.datagram_receive_bytes > 0
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_header_bytes: 16 * 1024,
            max_concurrent_uni_streams: 2048,
            max_concurrent_bidi_streams: 1024,
            stream_receive_window: 1024 * 1024,
            connection_receive_window: 16 * 1024 * 1024,
            keep_alive: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(30),
            hello_timeout_ms: 10_000,
            max_subscriptions: 256,
            subscriber_buffer_bytes: 8 * 1024 * 1024,
            max_sequence_scopes: 1024,
            max_reorder_hold: 256,
            max_local_streams: 255,
            max_parked_reverse: 8,
            max_dedup_entries: 4096,
            datagram_receive_bytes: 0,
            datagram_send_bytes: 65_536,
            path_report: false,
            max_flows: 64,
            flow_queue_bytes: 16_384,
            flow_early_bytes: 4096,
            flow_early_hold: Duration::from_secs(1),
            congestion: Congestion::CubicWestwood,
            header_timeout_ms: 10_000,
            max_header_streams: 64,
        }
    }
}

/// A QUIC congestion controller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// CUBIC with the window of TCP Westwood+ as its floor: a loss does not shrink the window below
    /// what the line has just carried without a queue. On a lossy line, it takes more than TCP does.
    #[default]
    CubicWestwood,
    /// RFC 9438, loss-based. It treats every loss as congestion.
    Cubic,
    /// RFC 9002 section 7, loss-based and conservative.
    NewReno,
    /// Model-based; reacts to delay.
    Bbr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_the_documented_values() {
        let limits = Limits::default();
        let numbers = [
            limits.max_header_bytes,
            limits.max_concurrent_uni_streams.into(),
            limits.max_concurrent_bidi_streams.into(),
            limits.stream_receive_window,
            limits.connection_receive_window,
            limits.hello_timeout_ms,
            limits.header_timeout_ms,
        ];
        assert_eq!(
            numbers,
            [16_384, 2048, 1024, 1 << 20, 16 << 20, 10_000, 10_000]
        );
        let counts = [
            limits.max_subscriptions,
            limits.subscriber_buffer_bytes,
            limits.max_sequence_scopes,
            limits.max_reorder_hold,
            limits.max_local_streams,
            limits.max_parked_reverse,
            limits.max_dedup_entries,
            limits.datagram_receive_bytes,
            limits.datagram_send_bytes,
            limits.max_flows,
            limits.flow_queue_bytes,
            limits.flow_early_bytes,
            limits.max_header_streams,
        ];
        let expected = [
            256,
            8 << 20,
            1024,
            256,
            255,
            8,
            4096,
            0,
            65_536,
            64,
            16_384,
            4096,
            64,
        ];
        assert_eq!(counts, expected);
        let seconds = [
            limits.keep_alive,
            limits.idle_timeout,
            limits.flow_early_hold,
        ];
        assert_eq!(seconds.map(|duration| duration.as_secs()), [10, 30, 1]);
        assert_eq!(
            (limits.path_report, limits.congestion),
            (false, Congestion::CubicWestwood)
        );
        assert_eq!(limits.worst_case_header_memory(), 1 << 20);
        assert!(!limits.flows_enabled());
    }

    #[test]
    fn header_slots_is_at_least_one() {
        let limits = Limits {
            max_header_streams: 0,
            ..Limits::default()
        };
        assert_eq!(
            (limits.header_slots(), limits.worst_case_header_memory()),
            (1, 16_384)
        );
    }
}
