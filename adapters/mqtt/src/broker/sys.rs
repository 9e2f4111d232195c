//! Publishes a listener group's statistics below `$SYS/gateway/`.
//!
//! A *listener group* is the listeners with the same `mqtt.group` and tenant. A listener's
//! `sys_topics` option enables the statistics. The values are retained, so new subscribers get them
//! immediately. An ACL rule must name `$SYS` explicitly, because wildcards do not match it.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::broker::router::{Message, PublishContext, RetainedQuotaExceeded, Router};
use crate::codec::{Publish, TopicName};
use crate::metrics::ListenerMetrics;

const INTERVAL: Duration = Duration::from_secs(10);

/// The topics whose values are the sum over all shards of a cluster. Other gateways rely on their
/// order.
const COUNT_TOPICS: [&str; 6] = [
    "clients/connected",
    "subscriptions",
    "messages/received",
    "messages/sent",
    "messages/dropped",
    "messages/queued",
];

/// The name of a listener group, and one shard's values of [`COUNT_TOPICS`].
pub(crate) type GroupCounts = (Arc<str>, [u64; COUNT_TOPICS.len()]);

/// The publisher of one listener group.
#[derive(Debug)]
pub(crate) struct SysTopics {
    pub(crate) name: Arc<str>,
    pub(crate) router: Arc<Router>,
    pub(crate) listeners: Vec<Arc<ListenerMetrics>>,
}

/// Publishes the statistics of the current `groups` every ten seconds, and adds the counts of
/// `other_shards`. Never returns.
pub(crate) async fn run<F: Future<Output = Vec<GroupCounts>>>(
    groups: impl Fn() -> Vec<SysTopics>,
    other_shards: impl Fn() -> F,
) {
    let started = Instant::now();
    let mut ticker = interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (now, groups) = (ticker.tick().await, groups());
        if !groups.is_empty() {
            let others = other_shards().await;
            for group in groups {
                group.publish(&others, started, now);
            }
        }
    }
}

impl SysTopics {
    fn sum(&self, value: fn(&ListenerMetrics) -> u64) -> u64 {
        self.listeners.iter().map(|listener| value(listener)).sum()
    }

    pub(crate) fn counts(&self) -> GroupCounts {
        let counts = [
            self.sum(|metrics| metrics.sessions.get()),
            self.router.len() as u64,
            self.sum(ListenerMetrics::messages_in),
            self.sum(ListenerMetrics::messages_out),
            self.sum(ListenerMetrics::messages_dropped),
            self.sum(|metrics| metrics.queue_messages.get()),
        ];
        (Arc::clone(&self.name), counts)
    }

    fn publish(&self, others: &[GroupCounts], started: Instant, now: Instant) {
        let publish_value = |name: &str, value: &dyn Display| self.publish_value(name, value, now);
        publish_value("version", &env!("CARGO_PKG_VERSION"));
        publish_value("uptime", &now.duration_since(started).as_secs());
        let others = others.iter().filter(|(name, _)| *name == self.name);
        for (index, own) in self.counts().1.into_iter().enumerate() {
            let sum = others.clone().fold(own, |sum, other| sum + other.1[index]);
            publish_value(COUNT_TOPICS[index], &sum);
        }
        // Every shard has all retained messages.
        let retained = self.sum(|metrics| metrics.retained_messages.get());
        publish_value("messages/retained", &retained);
    }

    fn publish_value(&self, name: &str, value: &dyn Display, now: Instant) {
        let Ok(topic) = TopicName::parse(&format!("$SYS/gateway/{name}")) else {
            return;
        };
        let publish = Publish {
            retain: true,
            topic: topic.clone(),
            payload: Bytes::from(value.to_string()),
            ..Publish::default()
        };
        let message = Arc::new(Message::new(publish, now));
        // If the retained quota is exhausted, still publish to current subscribers.
        let _: Result<_, RetainedQuotaExceeded> = self.router.retained().set(&message, now);
        // In a cluster, each shard publishes to its own subscribers.
        let context = PublishContext {
            ..PublishContext::default()
        };
        self.router.publish(topic.as_bytes(), context, || message);
    }
}
