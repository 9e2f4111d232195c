//! A published message, shared by all its copies.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::store::{ProvisionalTime, StoreClock};

use super::PayloadCharge;
use super::budget::COPY_BYTES;
use crate::codec::{Publish, TopicName};

/// A published message. All subscribers' copies share one instance.
#[derive(Debug)]
pub(crate) struct Message {
    /// Topic, payload and properties. The packet identifier, alias, subscription identifiers and
    /// expiry differ per delivery and are unset.
    publish: Publish,
    received_at: Instant,
    expires_at: Option<Instant>,
    /// Overrides `expires_at` for a message that was stored before this boot.
    provisional_expiry: Option<Arc<ProvisionalTime>>,
    /// Whether the expiry is at most the end of a route's `timeout`.
    pub(crate) has_timeout: bool,
    cost: usize,
    /// Whether this is a [`stub`](Self::stub).
    is_stub: bool,
    /// Location in the store, once a copy has been written.
    stored: OnceLock<ContentLocation>,
    /// The payload's charge against the memory budget.
    pub(crate) charge: PayloadCharge,
}

impl Message {
    /// Creates a message that was received at `now`.
    pub(crate) fn new(mut publish: Publish, now: Instant) -> Self {
        let expires_at = publish
            .properties
            .message
            .lifetime()
            .map(|lifetime| now + lifetime);
        if expires_at.is_some() {
            publish.properties.message.message_expiry_secs = None;
        }
        Self::with_expiry(publish, now, expires_at)
    }

    /// Makes a new message expire at `deadline` at the latest.
    pub(crate) fn expiring_by(mut self, deadline: Option<Instant>) -> Self {
        self.expires_at = self.expires_at.into_iter().chain(deadline).min();
        self.has_timeout = deadline.is_some();
        self
    }

    /// Returns whether the message has a route's `timeout`, and must no longer be resent.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.has_timeout && self.expires_at().is_some_and(|at| at <= now)
    }

    /// Creates a message with the given receive and expiry times.
    pub(crate) fn with_expiry(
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
            provisional_expiry: None,
            has_timeout: false,
            cost,
            is_stub: false,
            stored: OnceLock::new(),
            charge: PayloadCharge::default(),
        }
    }

    /// Creates a message from the store. `expires_at` is a timestamp of `clock`.
    pub(crate) fn restored(publish: Publish, expires_at: Option<u64>, clock: &StoreClock) -> Self {
        let provisional = expires_at.and_then(|at| clock.provisional(at));
        let expires_at = expires_at.map(|at| clock.instant(at));
        Self {
            provisional_expiry: provisional.map(Arc::new),
            ..Self::with_expiry(publish, Instant::now(), expires_at)
        }
    }

    /// Returns a message with the same content and expiry that is not in the store yet.
    pub(crate) fn duplicate(&self) -> Self {
        Self {
            provisional_expiry: self.provisional_expiry.clone(),
            has_timeout: self.has_timeout,
            ..Self::with_expiry(self.publish.clone(), self.received_at, self.expires_at)
        }
    }

    /// Returns a stand-in without content, for a copy that was sent and only awaits its
    /// acknowledgement. It has the cost and the location of this message, and must not be sent.
    pub(super) fn stub(&self) -> Self {
        Self {
            cost: self.cost,
            is_stub: true,
            stored: self.stored.clone(),
            ..Self::with_expiry(Publish::default(), self.received_at, None)
        }
    }

    pub(super) const fn is_stub(&self) -> bool {
        self.is_stub
    }

    /// Returns the size counted against the memory budget.
    pub(super) const fn memory_bytes(&self) -> usize {
        if self.is_stub { COPY_BYTES } else { self.cost }
    }

    /// Returns the location in the store, calling `choose` if none is set yet.
    pub(crate) fn store_as(&self, choose: impl FnOnce() -> ContentLocation) -> ContentLocation {
        *self.stored.get_or_init(choose)
    }

    /// Returns the location in the store, if any.
    pub(crate) fn stored(&self) -> Option<ContentLocation> {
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
        match &self.provisional_expiry {
            Some(expiry) => Some(expiry.instant()),
            None => self.expires_at,
        }
    }

    /// Returns the expiry time if the first step of the system clock can make it earlier.
    pub(crate) fn provisional_expiry(&self) -> Option<Arc<ProvisionalTime>> {
        self.provisional_expiry.clone()
    }

    /// Returns a bound for [`expires_at`](Self::expires_at) that never changes, for use as a key.
    pub(crate) fn latest_expiry(&self) -> Option<Instant> {
        self.expires_at
    }

    /// Returns the expiry time as a timestamp of `clock`.
    pub(crate) fn expiry_timestamp(&self, clock: &StoreClock) -> Option<u64> {
        match &self.provisional_expiry {
            Some(expiry) => Some(expiry.millis()),
            None => self.expires_at.map(|at| clock.millis(at)),
        }
    }

    /// Returns the size counted for a queued copy: the content plus a fixed overhead.
    pub(crate) fn cost(&self) -> usize {
        self.cost
    }
}

/// Returns the size that a message counts with against limits.
pub(crate) fn cost(publish: &Publish) -> usize {
    let message = &publish.properties.message;
    publish.topic.len()
        + publish.payload.len()
        + message.user_properties.wire_bytes()
        + message.content_type.as_ref().map_or(0, |text| text.len())
        + message.response_topic.as_ref().map_or(0, TopicName::len)
        + message.correlation_data.as_ref().map_or(0, Bytes::len)
        + 64
}

/// Returns the remaining Message Expiry Interval, rounded up so that it is never 0.
pub(crate) fn seconds_left(expires_at: Instant, now: Instant) -> u32 {
    let left = expires_at.saturating_duration_since(now);
    let secs = left.as_secs() + u64::from(left.subsec_nanos() > 0);
    u32::try_from(secs.max(1)).unwrap_or(u32::MAX)
}

/// The location of a message's content in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContentLocation {
    /// Inside each copy's row.
    Inline,
    /// In a shared row with this ID.
    Shared(u64),
}
