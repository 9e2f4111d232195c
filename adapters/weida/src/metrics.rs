//! The metrics of queues and sites, and the export of the runtime's listener and connection
//! statistics. The metrics of a path with durable subscriptions cover all of them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::info;
use weida::{Binding, BindingStats, ConnectionId, DirectionTotals, LiveConnection, Runtime};
use weida_engine::adapter::{PeerConnection, WatchedCounter};
use weida_engine::metrics::{
    self, Counter, Gauge, LatencyCounts, Metric, MetricsScope, RefusedCause, RefusedOp,
};

weida_engine::metrics! {
    MESSAGES: Gauge "queue_messages" ["queue"]
        "Stored messages, including those that consumers have not acknowledged.";
    BYTES: Gauge "queue_bytes" ["queue"] "Size of the stored messages.";
    UNACKNOWLEDGED: Gauge "queue_unacknowledged" ["queue"]
        "Messages that consumers have received and not acknowledged.";
    OLDEST_AGE: Gauge "queue_oldest_age_seconds" ["queue"] "Age of the oldest stored message.";
    CONSUMERS: Gauge "queue_consumers" ["queue"] "Connected consumers.";
    SUBSCRIPTIONS: Gauge "queue_subscriptions" ["queue"] "Durable subscriptions.";
    ACKNOWLEDGED: Counter "queue_acknowledged_total" ["queue"]
        "Deliveries that a consumer acknowledged.";
    RETURNED: Counter "queue_returned_total" ["queue"]
        "Deliveries that a consumer requeued or rejected, or whose connection ended.";
    REFUSED: Counter "queue_refused_total" ["queue"]
        "Messages of weida producers that were refused because the queue or store was full.";
    EXPIRED: Counter "queue_expired_total" ["queue"] "Messages that expired in the queue.";
    DROPPED: Counter "queue_dropped_total" ["queue"]
        "Messages lost because a subscription was full, expired or evicted, or a row was damaged.";
    SITE_ONLINE: Gauge "site_online" ["site"] "1 if the site is connected, else 0.";
    SITE_LAST_SEEN: Gauge "site_last_seen_seconds" ["site"] "Time since the site's last packet.";
    SITE_RTT: Gauge "site_rtt_seconds" ["site"] "Round-trip time to the site.";
    SITE_BYTES: Counter "site_bytes_total" ["site", "direction"]
        "QUIC bytes `sent` to the site, or `received` from it.";
    SITE_BACKLOG: Gauge "site_backlog_messages" ["site", "end"]
        "Messages that wait at the `site`, or for it at the `hub`.";
    SITE_HEALTHY: Gauge "site_healthy" ["site"]
        "0 if the site reports that it is unhealthy, else 1.";
    SITE_ALARMS: Gauge "site_alarms" ["site"]
        "Alarms that the site reports.";
    SITE_DEAD_LETTERS: Gauge "site_dead_letters" ["site"]
        "Stored dead letters that the site reports.";
    SITE_INFO: Gauge "site_info" ["site", "state", "version", "config_hash"]
        "Always 1. The labels are those that the site reports.";
}

const fn connect_refused(cause: RefusedCause) -> [(&'static str, &'static str); 2] {
    [
        ("op", RefusedOp::Connect.as_str()),
        ("cause", cause.as_str()),
    ]
}

const HANDSHAKE_FAILED: &[(&str, &str)] = &connect_refused(RefusedCause::NotAuthenticated);
const AT_LIMIT: &[(&str, &str)] = &connect_refused(RefusedCause::Limit);

pub(crate) const WATCHED: &[WatchedCounter] = &[
    WatchedCounter {
        metric: metrics::LISTENER_REFUSED,
        labels: HANDSHAKE_FAILED,
        except: None,
        log: |listener, connections| {
            info!(
                code = "WEI005",
                listener,
                connections,
                "handshakes failed: the peer expects another key, has no key, is not in \
                 identity.trust, or is not a weida client"
            );
        },
    },
    WatchedCounter {
        metric: metrics::LISTENER_REFUSED,
        labels: AT_LIMIT,
        except: None,
        log: |listener, connections| {
            info!(
                code = "WEI006",
                listener, connections, "connections refused: connection limit reached"
            );
        },
    },
];

/// A counter that mirrors a running total in `T`. It adds increments, because the metric series can
/// outlive a `T` whose total restarts at 0.
pub(crate) struct MirroredCounter<T> {
    counter: Counter,
    read: fn(&T) -> u64,
    last: AtomicU64,
}

impl<T> MirroredCounter<T> {
    pub(crate) fn new(
        scope: &MetricsScope,
        metric: &Metric,
        labels: &[(&'static str, &str)],
        read: fn(&T) -> u64,
    ) -> Self {
        Self {
            counter: scope.with_labels(labels).counter(metric),
            read,
            last: AtomicU64::new(0),
        }
    }

    pub(crate) fn refresh(&self, source: &T) {
        self.advance(source);
    }

    /// Like [`refresh`](Self::refresh), and returns the increase.
    pub(crate) fn advance(&self, source: &T) -> u64 {
        let total = (self.read)(source);
        let increase = total.saturating_sub(self.last.fetch_max(total, Ordering::Relaxed));
        self.counter.inc_by(increase);
        increase
    }
}

/// The metrics of one listener's socket.
pub(crate) struct BindingMetrics {
    sessions: Gauge,
    totals: [MirroredCounter<BindingStats>; 6],
    /// The handshakes in which the peer rejected our key.
    distrusted: MirroredCounter<BindingStats>,
    /// The other failed handshakes.
    failed: MirroredCounter<BindingStats>,
}

impl BindingMetrics {
    /// Creates the series in `scope`, which must have the `listener` label.
    pub(crate) fn new(scope: &MetricsScope, binding: &Arc<Binding>) -> Self {
        let binding = Arc::downgrade(binding);
        scope.histogram_from(&metrics::LISTENER_HANDSHAKE, move || {
            let times = binding.upgrade().map(|binding| binding.stats().handshakes);
            times.map_or_else(LatencyCounts::default, |times| {
                LatencyCounts::new(times.counts, times.sum)
            })
        });
        Self::without_handshakes(scope)
    }

    /// Creates the counters for a further socket of the same listener.
    pub(crate) fn without_handshakes(scope: &MetricsScope) -> Self {
        let total = |metric, labels: &[_], read| {
            MirroredCounter::<BindingStats>::new(scope, &metric, labels, read)
        };
        let closed = |reason, read| total(metrics::LISTENER_CLOSED, &[("reason", reason)], read);
        Self {
            sessions: scope.gauge(&metrics::LISTENER_SESSIONS),
            totals: [
                total(metrics::LISTENER_ACCEPTED, &[], |stats| stats.accepted),
                total(metrics::LISTENER_REFUSED, AT_LIMIT, |stats| {
                    stats.refused_at_limit
                }),
                closed("idle", |stats| stats.closed_idle),
                closed("peer", |stats| stats.closed_by_peer),
                closed("here", |stats| stats.closed_locally),
                closed("broken", |stats| stats.closed_by_error),
            ],
            distrusted: total(metrics::LISTENER_REFUSED, HANDSHAKE_FAILED, |stats| {
                stats.handshakes_distrusted
            }),
            failed: total(metrics::LISTENER_REFUSED, HANDSHAKE_FAILED, |stats| {
                // After an outage, a site abandons all its attempts but one.
                stats.handshakes_failed - stats.handshakes_abandoned - stats.handshakes_distrusted
            }),
        }
    }

    /// Updates the series, and returns the handshakes that have failed since the last call.
    pub(crate) fn refresh(&self, binding: &Binding, sessions: usize) -> FailedHandshakes {
        self.sessions.set(sessions.try_into().unwrap_or(i64::MAX));
        let stats = binding.stats();
        self.totals.iter().for_each(|total| total.refresh(&stats));
        FailedHandshakes {
            distrusted: self.distrusted.advance(&stats),
            others: self.failed.advance(&stats),
        }
    }
}

/// Numbers of failed handshakes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedHandshakes {
    /// Those in which the peer rejected our key.
    pub(crate) distrusted: u64,
    pub(crate) others: u64,
}

/// The metrics of all incoming and outgoing connections.
pub(crate) struct RuntimeMetrics {
    /// The connection gauge and traffic counters: first for outgoing connections, then for incoming
    /// ones.
    sides: [(Gauge, [MirroredCounter<DirectionTotals>; 7]); 2],
    arrivals_lost: MirroredCounter<Runtime>,
}

impl RuntimeMetrics {
    pub(crate) fn new(scope: &MetricsScope) -> Self {
        let total = |metric, direction, read| {
            MirroredCounter::<DirectionTotals>::new(
                scope,
                &metric,
                &[("direction", direction)],
                read,
            )
        };
        let side = |side: &str| {
            let connections = scope
                .with_label("direction", side)
                .gauge(&metrics::PEER_CONNECTIONS);
            // Packet loss is only known for the sending direction.
            let traffic = [
                total(metrics::QUIC_PACKETS_LOST, "sent", |sums| sums.lost_packets),
                total(metrics::QUIC_UDP_BYTES, "sent", |sums| sums.tx.bytes),
                total(metrics::QUIC_UDP_BYTES, "received", |sums| sums.rx.bytes),
                total(metrics::QUIC_UDP_DATAGRAMS, "sent", |sums| {
                    sums.tx.datagrams
                }),
                total(metrics::QUIC_UDP_DATAGRAMS, "received", |sums| {
                    sums.rx.datagrams
                }),
                total(metrics::QUIC_UDP_IOS, "sent", |sums| sums.tx_ios),
                total(metrics::QUIC_UDP_IOS, "received", |sums| sums.rx_ios),
            ];
            (connections, traffic)
        };
        Self {
            sides: ["dialled", "accepted"].map(side),
            arrivals_lost: MirroredCounter::new(
                scope,
                &metrics::PEER_ARRIVALS_LOST,
                &[],
                Runtime::given_up_arrivals,
            ),
        }
    }

    pub(crate) fn refresh(&self, runtime: &Runtime) {
        let totals = runtime.transport_totals();
        for ((connections, traffic), sums) in
            self.sides.iter().zip([totals.dialed, totals.accepted])
        {
            connections.set(sums.connections.try_into().unwrap_or(i64::MAX));
            traffic.iter().for_each(|total| total.refresh(&sums));
        }
        self.arrivals_lost.refresh(runtime);
    }
}

/// `link_filters` has the subscriptions of other gateways, which the runtime does not see.
pub(crate) fn peer_connections(
    runtime: &Runtime,
    link_filters: &HashMap<ConnectionId, usize>,
) -> Vec<PeerConnection> {
    let describe = |connection: LiveConnection| {
        let transport = connection.transport.as_ref();
        PeerConnection {
            peer: connection.peer.map(|peer| peer.to_string()),
            is_outgoing: connection.is_dialed,
            subscriptions: connection.subscriptions
                + link_filters.get(&connection.id).unwrap_or(&0),
            age: connection.age,
            bytes_sent: transport.map_or(0, |stats| stats.tx.bytes),
            bytes_received: transport.map_or(0, |stats| stats.rx.bytes),
            lost_packets: transport.map_or(0, |stats| stats.path.lost_packets),
            rtt: transport.map(|stats| stats.path.rtt),
        }
    };
    runtime.connections().into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn runtime_counts_handshakes_in_the_exported_buckets() {
        let exported =
            super::metrics::LATENCY_BUCKETS.map(|seconds| (seconds * 1e6).round() as u64);
        assert_eq!(exported, weida::HandshakeTimes::BOUNDS_MICROS);
    }
}
