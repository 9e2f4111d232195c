//! Will Messages: their delay and their publication.

use std::sync::Arc;
use std::time::Duration;

use super::ConnectionHandle;
use crate::codec::{Publish, PublishProperties, Will, WillProperties};
use crate::metrics::ListenerMetrics;

/// The session expiry and will that apply when a connection closes.
#[derive(Debug, Default)]
pub(crate) struct DisconnectPolicy {
    /// Session Expiry Interval in seconds, or [`NEVER_EXPIRES`].
    pub(crate) expiry_secs: u32,
    pub(crate) will: Option<Box<Will>>,
    /// Set at shutdown: the will stays in the store with its session instead of being published.
    pub(crate) keep_will_stored: bool,
}

/// The Session Expiry Interval of a session that never expires. [MQTT5 3.1.2.11.2]
pub(crate) const NEVER_EXPIRES: u32 = u32::MAX;

impl DisconnectPolicy {
    /// Returns the will delay, capped by the session expiry.
    pub(crate) fn will_delay(&self) -> Duration {
        let requested = self
            .will
            .as_ref()
            .and_then(|will| will.properties.delay_secs);
        Duration::from_secs(requested.unwrap_or_default().min(self.expiry_secs).into())
    }

    /// Takes the will if it has no delay.
    pub(crate) fn take_immediate_will(&mut self) -> Option<Publish> {
        if self.keep_will_stored || !self.will_delay().is_zero() {
            return None;
        }
        self.will.take().map(|will| will_to_publish(*will))
    }

    /// Returns the session expiry, or `None` if the session never expires.
    pub(crate) fn expiry(&self) -> Option<Duration> {
        (self.expiry_secs != NEVER_EXPIRES).then(|| Duration::from_secs(self.expiry_secs.into()))
    }
}

/// The will of a closed connection, waiting to be published.
#[derive(Debug)]
pub(crate) struct PendingWill {
    owner: Arc<ConnectionHandle>,
    will: Box<Publish>,
    gauge: Option<PendingWillGauge>,
}

/// Decrements the `wills_pending` gauge on drop.
#[derive(Debug)]
struct PendingWillGauge(Arc<ListenerMetrics>);

impl Drop for PendingWillGauge {
    fn drop(&mut self) {
        self.0.wills_pending.sub(1);
    }
}

impl PendingWill {
    pub(crate) fn new(owner: Arc<ConnectionHandle>, will: Publish) -> Self {
        Self {
            owner,
            will: Box::new(will),
            gauge: None,
        }
    }

    /// Counts the will in the `wills_pending` gauge.
    pub(super) fn counted(mut self) -> Self {
        self.gauge = self.owner.will_publisher().map(|publisher| {
            let metrics = Arc::clone(publisher.metrics());
            metrics.wills_pending.add(1);
            PendingWillGauge(metrics)
        });
        self
    }

    /// Converts the message back to a [`Will`] with the given delay.
    pub(super) fn to_will(&self, delay_secs: u32) -> Will {
        let publish = Publish::clone(&self.will);
        Will {
            topic: publish.topic,
            payload: publish.payload,
            qos: publish.qos,
            retain: publish.retain,
            properties: WillProperties {
                delay_secs: Some(delay_secs),
                message: publish.properties.message.into(),
            },
        }
    }

    pub(super) fn publish(self) {
        if let Some(publisher) = self.owner.will_publisher() {
            publisher.publish_will(&self.owner, *self.will);
        }
    }
}

/// Converts a will to a PUBLISH.
pub(crate) fn will_to_publish(will: Will) -> Publish {
    Publish {
        dup: false,
        qos: will.qos,
        retain: will.retain,
        topic: will.topic,
        packet_id: None,
        properties: PublishProperties {
            message: will.properties.message.into(),
            ..PublishProperties::default()
        },
        payload: will.payload,
    }
}
