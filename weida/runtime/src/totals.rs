//! All connections of a runtime, and all arrivals at a binding, added up. `[weida OBS-1]`
//!
//! Sums only grow: what a connection counted stays when it ends. No type here carries a socket address, a topic or a peer.
//! `[weida INV-16]`

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use weida_core::{LossCause, PeerIdentity};

use crate::connection::{Connection, Link};
use crate::stats::{TransportStats, UdpCounts};

/// Every connection of a runtime, by who dialled it; see [`Runtime::transport_totals`](crate::Runtime::transport_totals).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransportTotals {
    /// Connections that this runtime dialled.
    pub dialled: DirectionTotals,
    /// Connections that its bindings accepted.
    pub accepted: DirectionTotals,
}

/// The sums of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectionTotals {
    /// Connections now, those that still negotiate included.
    pub connections: usize,
    /// Packets that loss detection gave up, ever.
    pub lost_packets: u64,
    /// What this side sent, ever.
    pub tx: UdpCounts,
    /// What this side received, ever.
    pub rx: UdpCounts,
    /// System calls that sent; fewer than datagrams where the kernel batches.
    pub tx_ios: u64,
    /// System calls that received.
    pub rx_ios: u64,
}

impl TransportTotals {
    /// Adds what `connection` has counted so far.
    pub(crate) fn add(&mut self, connection: &Connection) -> &mut DirectionTotals {
        let stats = match connection.link() {
            Link::Quic(quic) => Some(quic.stats()),
            Link::Inproc(_) | Link::Unix(_) => None,
        };
        let sums = if is_dialled(connection.link()) {
            &mut self.dialled
        } else {
            &mut self.accepted
        };
        // A local transport has connections and no packets.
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

/// One live connection, whoever dialled it; see [`Runtime::connections`](crate::Runtime::connections).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LiveConnection {
    /// Who proved to be at its other end; `None` of an anonymous client.
    pub peer: Option<PeerIdentity>,
    /// Whether this runtime dialled it.
    pub is_dialled: bool,
    /// How long it has been up.
    pub age: Duration,
    /// Filters that the other end holds here, over all paths.
    pub subscriptions: usize,
    /// The transport's numbers; `None` on a local transport.
    pub transport: Option<TransportStats>,
}

impl LiveConnection {
    pub(crate) fn of(connection: &Connection, now: Instant) -> Self {
        Self {
            peer: connection.peer(),
            is_dialled: is_dialled(connection.link()),
            age: now - connection.established(),
            subscriptions: connection
                .table()
                .registry()
                .map_or(0, |it| it.filters_of(connection.id())),
            transport: connection.link().stats(),
        }
    }
}

fn is_dialled(link: &Link) -> bool {
    match link {
        Link::Quic(quic) => quic.side() == quinn::Side::Client,
        Link::Inproc(end) => end.is_dialler(),
        Link::Unix(group) => !group.is_server(),
    }
}

/// What happened at a binding's door; see [`Binding::stats`](crate::Binding::stats).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BindingStats {
    /// Connections whose handshake succeeded.
    pub accepted: u64,
    /// Dials turned away at a cap: connections, handshakes, or connections of one peer.
    pub refused_at_a_cap: u64,
    /// Dials whose handshake failed, for instance because nothing trusted was proved.
    pub handshakes_failed: u64,
    /// Accepted connections that ended in silence.
    pub closed_idle: u64,
    /// Accepted connections that the peer closed.
    pub closed_by_peer: u64,
    /// Accepted connections that this side closed.
    pub closed_here: u64,
    /// Accepted connections that broke: a transport error, or a peer that has forgotten them.
    pub closed_broken: u64,
    /// How long it took from a dial's first packet until both HELLOs were in.
    pub handshakes: HandshakeTimes,
}

/// Durations of finished handshakes, counted in buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandshakeTimes {
    /// Counts per bucket of [`HandshakeTimes::BOUNDS_MICROS`], not cumulated; the last one is above all bounds.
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

/// The counters behind [`BindingStats`]; touched per connection, never per message.
#[derive(Debug, Default)]
pub(crate) struct DoorCounts {
    accepted: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
    idle: AtomicU64,
    by_peer: AtomicU64,
    here: AtomicU64,
    broken: AtomicU64,
    handshakes: [AtomicU64; HandshakeTimes::BOUNDS_MICROS.len() + 1],
    handshake_nanos: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl DoorCounts {
    pub(crate) fn accepted(&self) {
        count(&self.accepted);
    }

    pub(crate) fn refused(&self) {
        count(&self.refused);
    }

    pub(crate) fn failed(&self) {
        count(&self.failed);
    }

    pub(crate) fn closed(&self, cause: &LossCause) {
        count(match cause {
            LossCause::IdleTimeout => &self.idle,
            LossCause::PeerClosed(_) | LossCause::PeerRestarting => &self.by_peer,
            LossCause::LocallyClosed => &self.here,
            LossCause::Reset | LossCause::TransportError => &self.broken,
        });
    }

    pub(crate) fn shook_hands(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let at = HandshakeTimes::BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        count(&self.handshakes[at]);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.handshake_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> BindingStats {
        let now = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        BindingStats {
            accepted: now(&self.accepted),
            refused_at_a_cap: now(&self.refused),
            handshakes_failed: now(&self.failed),
            closed_idle: now(&self.idle),
            closed_by_peer: now(&self.by_peer),
            closed_here: now(&self.here),
            closed_broken: now(&self.broken),
            handshakes: HandshakeTimes {
                counts: std::array::from_fn(|at| now(&self.handshakes[at])),
                sum: Duration::from_nanos(now(&self.handshake_nanos)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_falls_into_the_bucket_of_its_bound() {
        let counts = DoorCounts::default();
        counts.shook_hands(Duration::from_micros(50));
        counts.shook_hands(Duration::from_micros(51));
        counts.shook_hands(Duration::from_secs(11));
        let times = counts.snapshot().handshakes;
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
    fn every_end_of_a_connection_has_its_count() {
        let counts = DoorCounts::default();
        for cause in [
            LossCause::IdleTimeout,
            LossCause::PeerClosed(None),
            LossCause::PeerRestarting,
            LossCause::LocallyClosed,
            LossCause::Reset,
            LossCause::TransportError,
        ] {
            counts.closed(&cause);
        }
        let stats = counts.snapshot();
        assert_eq!(
            (
                stats.closed_idle,
                stats.closed_by_peer,
                stats.closed_here,
                stats.closed_broken
            ),
            (1, 2, 1, 2)
        );
    }
}
