//! Publishes a listener group's statistics below `$SYS/gateway/`.
//!
//! A *listener group* is the listeners with the same `mqtt.group`. A listener's
//! `sys_topics` option enables the statistics. The values are retained, so new subscribers get them
//! immediately. An ACL rule must name `$SYS` explicitly, because wildcards do not match it.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::session::message::Message;
use crate::broker::router::{PublishContext, RetainedQuotaExceeded, Router};
use crate::codec::{Publish, TopicName};
use crate::metrics::ListenerMetrics;

const INTERVAL: Duration = Duration::from_secs(10);

/// The publisher of one listener group.
#[derive(Debug)]
pub(crate) struct SysTopics {
    pub(crate) router: Arc<Router>,
    pub(crate) listeners: Vec<Arc<ListenerMetrics>>,
}

/// Publishes the statistics of the current `groups` every ten seconds, until `stop` is cancelled.
pub(crate) async fn run(groups: impl Fn() -> Vec<SysTopics>, stop: CancellationToken) {
    let started = Instant::now();
    let mut ticker = interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            now = ticker.tick() => for group in groups() {
                group.publish(started, now);
            },
        }
    }
}

impl SysTopics {
    fn publish(&self, started: Instant, now: Instant) {
        let sum = |value: fn(&ListenerMetrics) -> u64| -> u64 {
            self.listeners.iter().map(|listener| value(listener)).sum()
        };
        let publish_value = |name: &str, value: &dyn Display| self.publish_value(name, value, now);
        publish_value("version", &env!("CARGO_PKG_VERSION"));
        publish_value("uptime", &now.duration_since(started).as_secs());
        publish_value("clients/connected", &sum(|metrics| metrics.sessions.get()));
        publish_value("subscriptions", &self.router.len());
        publish_value("messages/received", &sum(ListenerMetrics::messages_in));
        publish_value("messages/sent", &sum(ListenerMetrics::messages_out));
        publish_value("messages/dropped", &sum(ListenerMetrics::messages_dropped));
        publish_value(
            "messages/queued",
            &sum(|metrics| metrics.queue_messages.get()),
        );
        publish_value(
            "messages/retained",
            &sum(|metrics| metrics.retained_messages.get()),
        );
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
        let context = PublishContext::default();
        self.router.publish(topic.as_bytes(), context, || message);
    }
}
