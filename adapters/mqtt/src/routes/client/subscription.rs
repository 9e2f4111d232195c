//! The subscriptions that the sources at an external broker need.

use weida_engine::store::key_hash;

use crate::codec::{QoS, SubscriptionId, TopicFilter};

/// The filter and QoS that a source subscribes with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SubscriptionSpec {
    pub(crate) filter: TopicFilter,
    pub(crate) qos: QoS,
}

/// The status of a source's subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriptionStatus {
    /// No SUBACK has arrived yet.
    Pending,
    /// The broker granted the subscription.
    Granted,
    /// The subscription failed for the given reason.
    Refused(SubscriptionFailure),
}

/// The reason why a subscription failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscriptionFailure {
    pub(crate) reason: &'static str,
    pub(crate) remedy: Option<&'static str>,
}

/// Returns the Subscription Identifier of a filter.
///
/// The broker stores identifiers with the messages that it queues. An identifier is therefore a
/// hash of its filter, so that it stays the same when other routes change. Bit 27 is always set,
/// because 0 is not a valid identifier.
pub(crate) fn subscription_id(filter: &TopicFilter) -> SubscriptionId {
    let hash = key_hash(&[b"mqtt-subscription", filter.as_bytes()]);
    let hash = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    SubscriptionId::new(hash >> 5 | 1 << 27).expect("28 bits with one set are a valid identifier")
}
