//! A queue's figures and operations for the admin API and the metrics.

use std::sync::atomic::Ordering::Relaxed;

use weida_broker::{QueueStats, StuckConsumer};
use weida_engine::adapter::{QueueControl, QueueInfo, QueueKind};
use weida_engine::metrics::{FloatGauge, Gauge, LossCause, MetricsScope};
use weida_engine::{DropCause, Untrusted};

use super::{Queue, QueueLease};
use crate::metrics::{self, MirroredCounter};

pub(super) struct QueueMetrics {
    counters: [MirroredCounter<Queue>; 3],
    expired: MirroredCounter<Queue>,
    dropped: MirroredCounter<Queue>,
    /// Messages, bytes, unacknowledged messages, consumers and subscriptions.
    gauges: [Gauge; 5],
    oldest_age: FloatGauge,
    /// Keeps the series exported.
    scope: MetricsScope,
}

impl QueueMetrics {
    pub(super) fn new(parent: &MetricsScope, path: &str) -> Self {
        use crate::metrics::{BYTES, CONSUMERS, MESSAGES, SUBSCRIPTIONS, UNACKNOWLEDGED};

        let scope = parent.child().with_label("queue", path);
        let counter = |metric, read| MirroredCounter::<Queue>::new(&scope, &metric, &[], read);
        let gauges = [MESSAGES, BYTES, UNACKNOWLEDGED, CONSUMERS, SUBSCRIPTIONS];
        Self {
            counters: [
                counter(metrics::ACKNOWLEDGED, |queue| {
                    queue.counters().acknowledged.load(Relaxed)
                }),
                counter(metrics::RETURNED, |queue| {
                    queue.counters().returned.load(Relaxed)
                }),
                counter(metrics::REFUSED, |queue| {
                    queue.counters().refused.load(Relaxed)
                }),
            ],
            expired: counter(metrics::EXPIRED, |queue| {
                queue.counters().expired.load(Relaxed)
            }),
            dropped: counter(metrics::DROPPED, |queue| queue.stats().dropped),
            gauges: gauges.map(|metric| scope.gauge(&metric)),
            oldest_age: scope.float_gauge(&metrics::OLDEST_AGE),
            scope,
        }
    }

    /// Copies the queue's figures. Unless it `has_timeouts`, only senders have set an expiry.
    pub(super) fn refresh(&self, queue: &Queue, has_timeouts: bool) {
        let stats = queue.stats();
        let values = [
            stats.messages,
            stats.bytes,
            stats.unacknowledged,
            stats.consumers,
            queue.subscription_count() as u64,
        ];
        for (gauge, value) in self.gauges.iter().zip(values) {
            gauge.set(value.cast_signed());
        }
        self.oldest_age
            .set(stats.oldest_age.unwrap_or_default().as_secs_f64());
        self.counters
            .iter()
            .for_each(|counter| counter.refresh(queue));
        self.count_losses(queue, has_timeouts);
    }

    /// Adds the queue's new losses to the gateway's total.
    pub(super) fn count_losses(&self, queue: &Queue, has_timeouts: bool) {
        let expiry = if has_timeouts {
            DropCause::Expired.into()
        } else {
            LossCause::SenderExpiry
        };
        for (cause, messages) in [
            (expiry, self.expired.advance(queue)),
            (LossCause::DiscardedByQueue, self.dropped.advance(queue)),
        ] {
            if messages > 0 {
                self.scope.loss_counter(cause).inc_by(messages);
            }
        }
    }
}

/// Returns the message of the alarm for a stuck consumer.
pub(super) fn describe_stuck(consumer: &StuckConsumer) -> String {
    let name = match &consumer.name {
        Some(name) => format!("the consumer {:?}", Untrusted(name)),
        None => "a consumer".to_owned(),
    };
    let peer = match consumer.peer {
        Some(key) => key.to_string(),
        None => "an anonymous peer".to_owned(),
    };
    let problem = if consumer.is_requeuing {
        "has requeued every message".to_owned()
    } else {
        format!("holds {} messages, and has settled none", consumer.messages)
    };
    format!("{name} of {peer} {problem} for over two minutes")
}

impl QueueControl for QueueLease {
    fn describe(&self) -> Vec<QueueInfo> {
        let queue = &self.queue;
        let limits = self.queue.limits();
        let routes = self.store.routes.lock().clone();
        // This comes first, so that a purge deletes no message that the figures lack.
        let next_sequence = queue.next_sequence();
        let info = |stats: QueueStats| QueueInfo {
            routes: routes
                .iter()
                .map(|route| route.name().to_string())
                .collect(),
            messages: stats.messages,
            bytes: stats.bytes,
            unacknowledged: stats.unacknowledged,
            max_messages: limits.max_messages,
            max_bytes: limits.max_bytes,
            consumers: stats.consumers,
            oldest_age_seconds: stats.oldest_age.map(|age| age.as_secs_f64()),
            dropped: stats.dropped,
            next_sequence,
            ..QueueInfo::default()
        };
        let totals = QueueInfo {
            path: queue.path().to_owned(),
            kind: match queue.kind() {
                weida_broker::QueueKind::Shared => QueueKind::Queue,
                weida_broker::QueueKind::Subscriptions => QueueKind::Subscriptions,
            },
            expired: queue.counters().expired.load(Relaxed),
            ..info(queue.stats())
        };
        let subscriptions = queue.subscriptions().into_iter();
        let mut infos = Vec::from_iter(subscriptions.map(|subscription| QueueInfo {
            path: subscription.path,
            kind: QueueKind::Subscription,
            parent: Some(totals.path.clone()),
            name: Some(subscription.name),
            peer: Some(subscription.owner.to_string()),
            filter: subscription.filter,
            absent_seconds: subscription.absent_for.map(|time| time.as_secs()),
            expires_in_seconds: subscription.expires_in.map(|time| time.as_secs()),
            expired: subscription.expired,
            ..info(subscription.stats)
        }));
        infos.sort_by(|a, b| (&a.name, &a.peer).cmp(&(&b.name, &b.peer)));
        infos.insert(0, totals);
        infos
    }

    fn purge(&self, path: &str, before: u64) -> Option<usize> {
        self.queue.purge_before(path, before)
    }

    fn delete(&self, path: &str) -> Option<usize> {
        self.queue.delete_subscription(path)
    }
}
