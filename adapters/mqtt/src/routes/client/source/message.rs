//! A message from the broker, and the result of routing it.

use tokio::time::Instant;
use weida_engine::{AckTag, DropCause, Via};

use crate::codec::{Publish, Violation};

/// The reason why a message from the broker is dead-lettered as it arrives.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PublishDefect {
    /// The payload, of this size, was too large to be read.
    Skipped(usize),
    /// The packet breaks the protocol's rules.
    Malformed(Violation),
}

impl PublishDefect {
    pub(super) fn describe(self, max_message_bytes: usize) -> (DropCause, String) {
        match self {
            Self::Skipped(bytes) => {
                let reason = too_large(bytes, max_message_bytes) + " and was not kept";
                (DropCause::TooLarge, reason)
            }
            Self::Malformed(violation) => {
                let cause = match violation {
                    Violation::TopicWildcard
                    | Violation::EmptyTopic
                    | Violation::TopicAliasRange { .. }
                    | Violation::TopicAliasUnknown { .. } => DropCause::BadName,
                    _ => DropCause::BadPayload,
                };
                (
                    cause,
                    format!("the broker sent an invalid PUBLISH: {violation}"),
                )
            }
        }
    }
}

pub(super) fn too_large(bytes: usize, limit: usize) -> String {
    format!("the payload of {bytes} bytes exceeds max_message_bytes ({limit})")
}

/// A message from the broker.
pub(crate) struct IncomingPublish<'a> {
    pub(crate) publish: &'a Publish,
    /// `None` at QoS 0.
    pub(crate) tag: Option<AckTag>,
    pub(crate) defect: Option<PublishDefect>,
    /// The loop markers to restore, if this is the gateway's own message coming back from an MQTT
    /// 3.1.1 broker, which cannot carry them.
    pub(crate) via: Option<Via>,
    pub(crate) novelty: Novelty,
    /// Whether the RETAIN flag proves that the message is not live.
    pub(crate) is_stored: bool,
    pub(crate) now: Instant,
}

/// What a message from the broker tells the routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Novelty {
    /// It was just published.
    Live,
    /// It is a value of the retained set that has changed without our noticing.
    Changed,
    /// It is a value of the retained set on a topic that was not known.
    New,
    /// It is a value of the retained set that may be older than what the routes have forwarded.
    Uncertain,
    /// It is a value of the retained set that the routes have already received.
    Unchanged,
}

/// How a message is acknowledged. Of the results of several routes, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Disposition {
    /// No route reads the topic.
    Unmatched,
    Accepted,
    Rejected,
    /// A request without a valid Response Topic.
    InvalidRequest,
    /// A request beyond the route's `max_pending_replies`.
    TooManyRequests,
    /// Not acknowledged. The broker redelivers it on the next connection.
    Requeue,
}

/// The immediate result of routing a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoutingResult {
    /// The number of routes that will report a result for the tag.
    pub(crate) pending: u32,
    /// The combined result of the routes that have already decided.
    pub(crate) disposition: Disposition,
    /// Whether a full route dropped it.
    pub(crate) dropped: bool,
}

impl From<Disposition> for RoutingResult {
    fn from(disposition: Disposition) -> Self {
        Self {
            pending: 0,
            disposition,
            dropped: false,
        }
    }
}

impl RoutingResult {
    /// Adds the result of one more route.
    pub(super) fn add(&mut self, other: Self) {
        self.pending += other.pending;
        self.disposition = self.disposition.max(other.disposition);
        self.dropped |= other.dropped;
    }
}
