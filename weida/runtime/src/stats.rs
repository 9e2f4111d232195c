//! What a dialling handle can read about its connections.
//!
//! No type here carries a socket address: the only name of a connection is the
//! URL the application dialled. `[weida INV-16]`

use std::sync::Arc;
use std::time::Duration;

use weida_protocol::PathRecord;

/// One live connection of a dialling handle.
///
/// `url` and `redials` belong to the handle, `age` and `transport` to the
/// connection. Two handles sharing a pooled connection both report it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionStats {
    /// The URL exactly as it was given to `connect`.
    pub url: Arc<str>,
    /// How long the current connection has been up.
    pub age: Duration,
    /// Successful redials of this address; the first `connect` is not one.
    pub redials: u64,
    /// The transport's numbers; `None` on a local transport.
    pub transport: Option<TransportStats>,
    /// The peer's view of the path, when both sides report paths.
    pub remote: Option<RemoteStats>,
}

/// The transport's view of one QUIC connection.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct TransportStats {
    /// The path as it looks now.
    pub path: PathStats,
    /// What this side sent.
    pub tx: UdpCounts,
    /// What this side received.
    pub rx: UdpCounts,
}

/// The path under a connection.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PathStats {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Smallest round-trip time seen.
    pub min_rtt: Duration,
    /// Congestion window, in bytes.
    pub cwnd: u64,
    /// Times congestion control reduced the window.
    pub congestion_events: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// Bytes declared lost.
    pub lost_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Largest UDP payload the path carries, in bytes.
    pub current_mtu: u16,
    /// Largest datagram payload; `None` when datagrams are off.
    pub max_datagram_size: Option<usize>,
}

/// UDP datagrams in one direction, and the bytes inside them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UdpCounts {
    /// UDP datagrams.
    pub datagrams: u64,
    /// Bytes inside them.
    pub bytes: u64,
}

/// The peer's view of the path, from its latest report.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RemoteStats {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Smallest round-trip time seen.
    pub min_rtt: Duration,
    /// Congestion window, in bytes.
    pub cwnd: u64,
    /// Times congestion control reduced the window.
    pub congestion_events: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// Bytes declared lost.
    pub lost_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Largest UDP payload the path carries, in bytes.
    pub current_mtu: u16,
    /// What the peer sent.
    pub tx: UdpCounts,
    /// What the peer received.
    pub rx: UdpCounts,
    /// How old the report is.
    pub age: Duration,
}

impl RemoteStats {
    pub(crate) fn of(record: &PathRecord, age: Duration) -> Self {
        Self {
            rtt: Duration::from_micros(record.rtt_us),
            min_rtt: Duration::from_micros(record.min_rtt_us),
            cwnd: record.cwnd,
            congestion_events: record.congestion_events,
            lost_packets: record.lost_packets,
            lost_bytes: record.lost_bytes,
            sent_packets: record.sent_packets,
            // What does not fit is nothing UDP can carry.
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
    pub(crate) fn of(connection: &quinn::Connection) -> Self {
        let stats = connection.stats();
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::FlowStats;
    use crate::totals::{
        BindingStats, DirectionTotals, HandshakeTimes, LiveConnection, TransportTotals,
    };

    /// What a statistic may be made of. Neither a socket address nor an IP
    /// address is among them, so a field that held one would not compile below;
    /// neither would a field that is not listed there.
    trait NoAddress {}

    impl NoAddress for Duration {}
    impl NoAddress for u64 {}
    impl NoAddress for u16 {}
    impl NoAddress for usize {}
    impl NoAddress for UdpCounts {}
    impl NoAddress for PathStats {}
    impl NoAddress for TransportStats {}
    impl NoAddress for RemoteStats {}
    impl NoAddress for DirectionTotals {}
    impl NoAddress for HandshakeTimes {}
    impl<T: NoAddress> NoAddress for Option<T> {}

    /// The dialled URL, the one name of a connection: what the application said
    /// itself.
    struct Dialled;

    impl NoAddress for Dialled {}

    fn carry_none<const N: usize>(_: [&dyn NoAddress; N]) {}

    #[expect(dead_code, reason = "that it compiles is what it checks")]
    fn connection(stats: &ConnectionStats) {
        let ConnectionStats {
            url,
            age,
            redials,
            transport,
            remote,
        } = stats;
        let _: &Arc<str> = url;
        carry_none([&Dialled, age, redials, transport, remote]);
    }

    #[expect(dead_code, reason = "that it compiles is what it checks")]
    fn live(stats: &LiveConnection) {
        let LiveConnection {
            peer,
            is_dialled,
            age,
            subscriptions,
            transport,
        } = stats;
        // A proved key or a local principal.
        let _: (&Option<weida_core::PeerIdentity>, &bool) = (peer, is_dialled);
        carry_none([age, subscriptions, transport]);
    }

    #[expect(dead_code, reason = "that it compiles is what it checks")]
    fn transport(stats: &TransportStats, counts: &UdpCounts) {
        let TransportStats { path, tx, rx } = stats;
        carry_none([path, tx, rx]);
        let UdpCounts { datagrams, bytes } = counts;
        carry_none([datagrams, bytes]);
        let PathStats {
            rtt,
            min_rtt,
            cwnd,
            congestion_events,
            lost_packets,
            lost_bytes,
            sent_packets,
            current_mtu,
            max_datagram_size,
        } = path;
        carry_none([rtt, min_rtt, cwnd, congestion_events, lost_packets]);
        carry_none([lost_bytes, sent_packets, current_mtu, max_datagram_size]);
    }

    #[expect(dead_code, reason = "that it compiles is what it checks")]
    fn remote(stats: &RemoteStats) {
        let RemoteStats {
            rtt,
            min_rtt,
            cwnd,
            congestion_events,
            lost_packets,
            lost_bytes,
            sent_packets,
            current_mtu,
            tx,
            rx,
            age,
        } = stats;
        carry_none([rtt, min_rtt, cwnd, congestion_events, lost_packets]);
        carry_none([lost_bytes, sent_packets, current_mtu, tx, rx, age]);
    }

    #[expect(dead_code, reason = "that it compiles is what it checks")]
    fn totals(totals: &TransportTotals, binding: &BindingStats) {
        let TransportTotals { dialled, accepted } = totals;
        carry_none([dialled, accepted]);
        let DirectionTotals {
            connections,
            lost_packets,
            tx,
            rx,
            tx_ios,
            rx_ios,
        } = dialled;
        carry_none([connections, lost_packets, tx, rx, tx_ios, rx_ios]);
        let BindingStats {
            accepted,
            refused_at_a_cap,
            handshakes_failed,
            closed_idle,
            closed_by_peer,
            closed_here,
            closed_broken,
            handshakes,
        } = binding;
        carry_none([accepted, refused_at_a_cap, handshakes_failed, closed_idle]);
        carry_none([closed_by_peer, closed_here, closed_broken, handshakes]);
    }

    #[expect(dead_code, reason = "that it compiles is what it checks")]
    fn flow(stats: &FlowStats) {
        let FlowStats {
            sent,
            too_large,
            discarded,
            not_live,
            received,
            overflow,
        } = stats;
        carry_none([sent, too_large, discarded, not_live, received, overflow]);
    }

    /// The functions above are the check. What is left for a run: a URL is
    /// printed as it was given, and nothing beside it looks like an address.
    #[test]
    fn inv_16_statistics_carry_no_socket_address() {
        let stats = ConnectionStats {
            url: "weida://by-name:7443/x".into(),
            age: Duration::ZERO,
            redials: 0,
            transport: None,
            remote: None,
        };
        let shown = format!(
            "{stats:?} {:?} {:?}",
            UdpCounts::default(),
            FlowStats::default()
        );
        assert_eq!(shown.matches("by-name").count(), 1);
        assert!(!shown.contains("127.0.0.1"), "{shown}");
    }
}
