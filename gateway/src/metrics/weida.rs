//! The series of the weida side: listeners, connections, what QUIC moved.

use std::time::UNIX_EPOCH;

use ::weida::{BindingStats, DirectionTotals, HandshakeTimes, TransportTotals};
use weida_bridge::metrics::{self as names, LATENCY_BUCKETS, Metric, RefusedCause, RefusedOp};

use super::page::Page;
use crate::state::{State, Value};

/// Why an accepted weida connection ended, as `listener_closed_total` says it.
const CLOSED: [&str; 4] = ["idle", "peer", "here", "broken"];

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are read by people and alerts"
)]
pub(super) fn listeners(page: &mut Page, state: &State) {
    for (listener, binding) in state.bindings().iter() {
        let stats = binding.stats();
        let plain = [("listener", &**listener)];
        let sessions = Value::Gauge(binding.connection_count() as f64);
        page.put(names::LISTENER_SESSIONS, &plain, sessions);
        let accepted = Value::Counter(stats.accepted);
        page.put(names::LISTENER_ACCEPTED, &plain, accepted);
        for (reason, count) in CLOSED.into_iter().zip(closed(&stats)) {
            let labels = [("listener", &**listener), ("reason", reason)];
            page.put(names::LISTENER_CLOSED, &labels, Value::Counter(count));
        }
        for (cause, count) in [
            (RefusedCause::Limit, stats.refused_at_a_cap),
            (RefusedCause::NotAuthenticated, stats.handshakes_failed),
        ] {
            let labels = [
                ("listener", &**listener),
                ("op", RefusedOp::Connect.as_str()),
                ("cause", cause.as_str()),
            ];
            // Beside what the grants refused: the page adds them up.
            page.put(names::LISTENER_REFUSED, &labels, Value::Counter(count));
        }
        page.put(
            names::LISTENER_HANDSHAKE,
            &plain,
            handshakes(&stats.handshakes),
        );
    }
    for (listener, end) in state.certificates().iter() {
        let end = end.duration_since(UNIX_EPOCH).unwrap_or_default();
        page.put(
            names::TLS_CERTIFICATE_EXPIRY,
            &[("listener", &**listener)],
            Value::Gauge(end.as_secs_f64()),
        );
    }
}

fn closed(stats: &BindingStats) -> [u64; CLOSED.len()] {
    [
        stats.closed_idle,
        stats.closed_by_peer,
        stats.closed_here,
        stats.closed_broken,
    ]
}

fn handshakes(times: &HandshakeTimes) -> Value {
    let bounds = LATENCY_BUCKETS.into_iter().chain([f64::INFINITY]);
    Value::Histogram {
        sum: times.sum.as_secs_f64(),
        buckets: bounds.zip(times.counts).collect(),
    }
}

/// What all connections of the runtime moved, whoever dialled them.
#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are read by people and alerts"
)]
pub(super) fn transport(page: &mut Page, state: &State) {
    let totals = state
        .runtime()
        .map_or_else(TransportTotals::default, ::weida::Runtime::transport_totals);
    let both = [("dialled", totals.dialled), ("accepted", totals.accepted)];
    for (direction, sums) in both {
        let labels = [("direction", direction)];
        let now = Value::Gauge(sums.connections as f64);
        page.put(names::PEER_CONNECTIONS, &labels, now);
    }
    let given_up = state
        .runtime()
        .map_or(0, ::weida::Runtime::given_up_arrivals);
    page.put(names::PEER_ARRIVALS_LOST, &[], Value::Counter(given_up));
    let mut counter = |metric: Metric, direction, of: fn(&DirectionTotals) -> u64| {
        let sum = both.iter().map(|(_, sums)| of(sums)).sum();
        page.put(metric, &[("direction", direction)], Value::Counter(sum));
    };
    // Loss is what our own detection gave up of what we sent; what the peer lost, only the peer knows.
    counter(names::QUIC_PACKETS_LOST, "sent", |it| it.lost_packets);
    counter(names::QUIC_UDP_BYTES, "sent", |it| it.tx.bytes);
    counter(names::QUIC_UDP_BYTES, "received", |it| it.rx.bytes);
    counter(names::QUIC_UDP_DATAGRAMS, "sent", |it| it.tx.datagrams);
    counter(names::QUIC_UDP_DATAGRAMS, "received", |it| it.rx.datagrams);
    counter(names::QUIC_UDP_IOS, "sent", |it| it.tx_ios);
    counter(names::QUIC_UDP_IOS, "received", |it| it.rx_ios);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runtime counts handshakes in the buckets that the page shows.
    #[test]
    fn the_buckets_of_the_runtime_are_those_of_the_page() {
        let page = LATENCY_BUCKETS.map(|seconds| (seconds * 1e6).round() as u64);
        assert_eq!(page, HandshakeTimes::BOUNDS_MICROS);
    }
}
