//! Cumulative statistics of a runtime and of a binding.
//!
//! The counters include closed connections, so they never decrease. They contain no socket
//! addresses or topics.

use std::time::Duration;

use weida_core::{LossCause, PeerIdentity};

use crate::connection::{Connection, ConnectionId};
use crate::link::Link;
use crate::stats::{TransportStats, UdpCounts};

/// Totals over all connections of a runtime. See
/// [`Runtime::transport_totals`](crate::Runtime::transport_totals).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransportTotals {
    /// Connections that this runtime dialed.
    pub dialed: DirectionTotals,
    /// Connections that its bindings accepted.
    pub accepted: DirectionTotals,
}

/// Totals over all dialed or all accepted connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectionTotals {
    /// Current number of connections, including those that are still negotiating.
    pub connections: usize,
    /// Total number of packets declared lost.
    pub lost_packets: u64,
    /// Total UDP traffic sent.
    pub tx: UdpCounts,
    /// Total UDP traffic received.
    pub rx: UdpCounts,
    /// Number of send system calls. With batching, this is lower than the number of datagrams.
    pub tx_ios: u64,
    /// Number of receive system calls.
    pub rx_ios: u64,
}

impl TransportTotals {
    /// Adds the current counters of `connection`.
    pub(crate) fn add(&mut self, connection: &Connection) -> &mut DirectionTotals {
        let stats = match connection.link() {
            Link::Quic(quic) => Some(quic.stats()),
            Link::Inproc(_) | Link::Unix(_) => None,
        };
        let sums = if is_dialed(connection.link()) {
            &mut self.dialed
        } else {
            &mut self.accepted
        };
        // Local transports have no packet counters.
        let Some(stats) = stats else { return sums };
        sums.lost_packets += stats.path.lost_packets;
        sums.tx.datagrams += stats.udp_tx.datagrams;
        sums.tx.bytes += stats.udp_tx.bytes;
        sums.rx.datagrams += stats.udp_rx.datagrams;
        sums.rx.bytes += stats.udp_rx.bytes;
        sums.tx_ios += stats.udp_tx.ios;
        sums.rx_ios += stats.udp_rx.ios;
        sums
    }
}

/// An open connection, dialed or accepted. See
/// [`Runtime::connections`](crate::Runtime::connections).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LiveConnection {
    /// The ID of the connection.
    pub id: ConnectionId,
    /// The authenticated peer, or `None` if it is anonymous.
    pub peer: Option<PeerIdentity>,
    /// Whether this runtime dialed the connection.
    pub is_dialed: bool,
    /// Time since the connection was established.
    pub age: Duration,
    /// Number of filters to which the peer is subscribed, across all paths.
    pub subscriptions: usize,
    /// QUIC statistics, or `None` on a local transport.
    pub transport: Option<TransportStats>,
}

impl LiveConnection {
    pub(crate) fn new(connection: &Connection, subscriptions: usize) -> Self {
        Self {
            id: connection.id(),
            peer: connection.peer(),
            is_dialed: is_dialed(connection.link()),
            age: connection.exec().now() - connection.established(),
            subscriptions,
            transport: connection.link().stats(),
        }
    }
}

fn is_dialed(link: &Link) -> bool {
    match link {
        Link::Quic(quic) => quic.side() == quinn::Side::Client,
        Link::Inproc(end) => end.is_client(),
        Link::Unix(group) => !group.is_server(),
    }
}

/// Connection counters of a binding. See [`Binding::stats`](crate::Binding::stats).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BindingStats {
    /// Connections whose handshake succeeded.
    pub accepted: u64,
    /// Attempts refused because of the connection, handshake or per-peer limit. An attempt can
    /// count twice if its first two packets arrive apart.
    pub refused_at_limit: u64,
    /// Attempts whose handshake failed, for example because the client was not trusted.
    pub handshakes_failed: u64,
    /// Those of the failed attempts that timed out, or that the client gave up without an error.
    pub handshakes_abandoned: u64,
    /// Those of the failed attempts in which the client rejected this side's key or certificate.
    pub handshakes_distrusted: u64,
    /// Connections closed by the idle timeout.
    pub closed_idle: u64,
    /// Connections closed by the peer.
    pub closed_by_peer: u64,
    /// Connections closed by this side.
    pub closed_locally: u64,
    /// Connections ended by a transport error or a stateless reset.
    pub closed_by_error: u64,
    /// Durations from a client's first packet until HELLO was negotiated.
    pub handshakes: HandshakeTimes,
}

/// A histogram of handshake durations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandshakeTimes {
    /// Non-cumulative counts per bucket of [`HandshakeTimes::BOUNDS_MICROS`]. The last bucket has
    /// no upper bound.
    pub counts: [u64; Self::BOUNDS_MICROS.len() + 1],
    /// Sum of all durations.
    pub sum: Duration,
}

impl HandshakeTimes {
    /// Upper bounds of the buckets, inclusive, in microseconds: 50 us to 10 s.
    pub const BOUNDS_MICROS: [u64; 17] = [
        50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
        1_000_000, 2_500_000, 5_000_000, 10_000_000,
    ];
}

impl BindingStats {
    pub(crate) fn record_close(&mut self, cause: &LossCause) {
        match cause {
            LossCause::IdleTimeout => self.closed_idle += 1,
            LossCause::PeerClosed(_) | LossCause::PeerRestarting => self.closed_by_peer += 1,
            LossCause::LocallyClosed => self.closed_locally += 1,
            _ => self.closed_by_error += 1,
        }
    }

    pub(crate) fn record_handshake(&mut self, elapsed: Duration) {
        let is_below = |bound: &u64| u128::from(*bound) < elapsed.as_micros();
        self.handshakes.counts[HandshakeTimes::BOUNDS_MICROS.partition_point(is_below)] += 1;
        self.handshakes.sum += elapsed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_bounds_are_inclusive() {
        let mut stats = BindingStats::default();
        stats.record_handshake(Duration::from_micros(50));
        stats.record_handshake(Duration::from_micros(51));
        stats.record_handshake(Duration::from_secs(11));
        let times = stats.handshakes;
        assert_eq!(
            (times.counts[0], times.counts[1], times.counts[17]),
            (1, 1, 1)
        );
        assert_eq!(
            times.sum,
            Duration::from_secs(11) + Duration::from_micros(101)
        );
    }

    #[test]
    fn each_loss_cause_is_counted() {
        let mut stats = BindingStats::default();
        for cause in [
            LossCause::IdleTimeout,
            LossCause::PeerClosed(None),
            LossCause::PeerRestarting,
            LossCause::LocallyClosed,
            LossCause::Reset,
            LossCause::TransportError,
        ] {
            stats.record_close(&cause);
        }

        assert_eq!(
            (
                stats.closed_idle,
                stats.closed_by_peer,
                stats.closed_locally,
                stats.closed_by_error
            ),
            (1, 2, 1, 2)
        );
    }
}
