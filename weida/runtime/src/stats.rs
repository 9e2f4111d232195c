//! Per-connection statistics of dialing endpoints.
//!
//! These types deliberately contain no socket addresses. A connection is identified only by the URL
//! that the application dialed.

use std::sync::Arc;
use std::time::Duration;

use weida_protocol::PathRecord;

use crate::quic_config::congestion::CubicWestwood;

/// Statistics of one open connection of a dialing endpoint.
///
/// `url` and `redials` describe the endpoint's address, and the other fields the connection.
/// Endpoints that share a pooled connection each report it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionStats {
    /// The URL exactly as it was given to `connect`.
    pub url: Arc<str>,
    /// Time since the current connection was established.
    pub age: Duration,
    /// Number of successful reconnects to this address.
    pub redials: u64,
    /// QUIC statistics, or `None` on a local transport.
    pub transport: Option<TransportStats>,
    /// The peer's statistics, if path reports were negotiated.
    pub remote: Option<RemoteStats>,
}

/// Statistics of a QUIC connection.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct TransportStats {
    /// The current state of the network path.
    pub path: PathStats,
    /// UDP traffic sent.
    pub tx: UdpCounts,
    /// UDP traffic received.
    pub rx: UdpCounts,
    /// Frames of stream data, flow control and probes that were sent. The peer must acknowledge them.
    pub ack_eliciting_frames_sent: u64,
    /// Bytes that the peer has acknowledged on the current path. Unlike received traffic, they show
    /// that it receives our packets. `None` unless the default congestion controller is used.
    pub acknowledged_bytes: Option<u64>,
}

/// Statistics of a connection's network path.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PathStats {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Smallest round-trip time seen.
    pub min_rtt: Duration,
    /// Congestion window, in bytes.
    pub cwnd: u64,
    /// Number of times that congestion control reduced the window.
    pub congestion_events: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// Bytes declared lost.
    pub lost_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Largest UDP payload the path carries, in bytes.
    pub current_mtu: u16,
    /// Maximum datagram payload size, or `None` if datagrams are disabled.
    pub max_datagram_size: Option<usize>,
}

/// UDP traffic in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UdpCounts {
    /// Number of datagrams.
    pub datagrams: u64,
    /// Total payload size of the datagrams, in bytes.
    pub bytes: u64,
}

/// The peer's statistics of the network path, from its latest report.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RemoteStats {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Smallest round-trip time seen.
    pub min_rtt: Duration,
    /// Congestion window, in bytes.
    pub cwnd: u64,
    /// Number of times that congestion control reduced the window.
    pub congestion_events: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// Bytes declared lost.
    pub lost_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Largest UDP payload the path carries, in bytes.
    pub current_mtu: u16,
    /// UDP traffic that the peer sent.
    pub tx: UdpCounts,
    /// UDP traffic that the peer received.
    pub rx: UdpCounts,
    /// Time since the report arrived.
    pub age: Duration,
}

impl RemoteStats {
    pub(crate) fn from_record(record: &PathRecord, age: Duration) -> Self {
        Self {
            rtt: Duration::from_micros(record.rtt_us),
            min_rtt: Duration::from_micros(record.min_rtt_us),
            cwnd: record.cwnd,
            congestion_events: record.congestion_events,
            lost_packets: record.lost_packets,
            lost_bytes: record.lost_bytes,
            sent_packets: record.sent_packets,
            // No UDP datagram can be larger.
            current_mtu: u16::try_from(record.current_mtu).unwrap_or(u16::MAX),
            tx: UdpCounts {
                datagrams: record.tx_datagrams,
                bytes: record.tx_bytes,
            },
            rx: UdpCounts {
                datagrams: record.rx_datagrams,
                bytes: record.rx_bytes,
            },
            age,
        }
    }
}

impl TransportStats {
    pub(crate) fn from_quinn(connection: &quinn::Connection) -> Self {
        let stats = connection.stats();
        let controller = connection.congestion_state().into_any();
        let controller = controller.downcast_ref::<CubicWestwood>();
        Self {
            path: PathStats {
                rtt: stats.path.rtt,
                min_rtt: connection.min_rtt(),
                cwnd: stats.path.cwnd,
                congestion_events: stats.path.congestion_events,
                lost_packets: stats.path.lost_packets,
                lost_bytes: stats.path.lost_bytes,
                sent_packets: stats.path.sent_packets,
                current_mtu: stats.path.current_mtu,
                max_datagram_size: connection.max_datagram_size(),
            },
            tx: UdpCounts {
                datagrams: stats.udp_tx.datagrams,
                bytes: stats.udp_tx.bytes,
            },
            rx: UdpCounts {
                datagrams: stats.udp_rx.datagrams,
                bytes: stats.udp_rx.bytes,
            },
            // An unacknowledged frame of another type is followed by a probe.
            ack_eliciting_frames_sent: stats.frame_tx.stream
                + stats.frame_tx.max_data
                + stats.frame_tx.max_stream_data
                + stats.frame_tx.ping
                + stats.frame_tx.immediate_ack,
            acknowledged_bytes: controller.map(|controller| controller.acknowledged_bytes),
        }
    }
}
