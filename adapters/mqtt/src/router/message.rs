//! One message inside the listener group.

use std::sync::OnceLock;

use bytes::Bytes;
use tokio::time::Instant;

use crate::codec::{Publish, TopicName};
use crate::session::Charged;

/// A published message as every copy shares it.
#[derive(Debug)]
pub(crate) struct Message {
    /// Topic, payload and properties; packet identifier, alias and subscription identifiers are
    /// each copy's own and absent here, and so is the expiry, which counts down.
    publish: Publish,
    received_at: Instant,
    expires_at: Option<Instant>,
    cost: usize,
    /// Where the store has it, once a copy of it was written.
    stored: OnceLock<Stored>,
    /// What all its copies in queues hold together.
    pub(crate) charged: Charged,
}

impl Message {
    /// Takes a publish over.
    pub(crate) fn new(mut publish: Publish, now: Instant) -> Self {
        let expires_at = publish.properties.message.lifetime().map(|it| now + it);
        if let Some(message) = publish.properties.message.present() {
            message.message_expiry_secs = None;
        }
        Self::until(publish, now, expires_at)
    }

    /// Takes a publish over that came and expires at those moments.
    pub(crate) fn until(
        mut publish: Publish,
        received_at: Instant,
        expires_at: Option<Instant>,
    ) -> Self {
        publish.dup = false;
        publish.packet_id = None;
        publish.properties.topic_alias = None;
        let cost = cost(&publish);
        Self {
            publish,
            received_at,
            expires_at,
            cost,
            stored: OnceLock::new(),
            charged: Charged::default(),
        }
    }

    /// Where the store has it. `decide` is asked when the first copy is written.
    pub(crate) fn store_as(&self, decide: impl FnOnce() -> Stored) -> Stored {
        *self.stored.get_or_init(decide)
    }

    /// Where the store has it, if anywhere.
    pub(crate) fn stored(&self) -> Option<Stored> {
        self.stored.get().copied()
    }

    pub(crate) fn topic(&self) -> &TopicName {
        &self.publish.topic
    }

    pub(crate) fn publish(&self) -> &Publish {
        &self.publish
    }

    pub(crate) fn received_at(&self) -> Instant {
        self.received_at
    }

    pub(crate) fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }

    /// Bytes that a queued copy is charged with: the content plus what its keeping costs.
    pub(crate) fn cost(&self) -> usize {
        self.cost
    }
}

fn cost(publish: &Publish) -> usize {
    let message = &publish.properties.message;
    publish.topic.len()
        + publish.payload.len()
        + message.user_properties.wire_bytes()
        + message.content_type.as_ref().map_or(0, |text| text.len())
        + message.response_topic.as_ref().map_or(0, TopicName::len)
        + message.correlation_data.as_ref().map_or(0, Bytes::len)
        + 64
}

/// Message Expiry of a message that lives until then, rounded up: a live message never says 0. [mqtt 3.3]
pub(crate) fn seconds_left(until: Instant, now: Instant) -> u32 {
    let left = until.saturating_duration_since(now);
    let secs = left.as_secs() + u64::from(left.subsec_nanos() > 0);
    u32::try_from(secs.max(1)).unwrap_or(u32::MAX)
}

/// Where the rows of a message's copies have its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    /// In themselves.
    Own,
    /// In a row of its own, by number.
    Shared(u64),
}
