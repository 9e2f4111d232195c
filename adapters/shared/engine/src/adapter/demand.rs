//! The interfaces through which one end of a route learns which messages the other end needs.

use std::fmt;

use weida_core::Filter;

use crate::metrics::CopyDropCause;
use crate::{Refusal, RouteId};

/// The subscribers to which a sink publishes.
pub trait FanOut: Send + Sync + fmt::Debug {
    /// Returns whether there is a subscriber.
    fn has_subscribers(&self) -> bool;

    /// Returns the number of per-subscriber copies that were dropped, by topic.
    fn topic_drops(&self) -> Vec<TopicDrops>;

    /// Returns the number of peers that subscribe or consume.
    fn peers(&self) -> usize;

    /// Returns the names of the routes that read the path, and for which a message has waited for
    /// some seconds.
    fn awaited_readers(&self) -> Vec<RouteId> {
        Vec::new()
    }

    /// Returns the key of the subscriber that last missed a copy, if it is known.
    fn slow_subscriber(&self) -> Option<String> {
        None
    }

    /// Describes a likely mistake of a current subscriber, with its remedy.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// A remote publisher to which a source subscribes.
pub trait Upstream: Send + Sync + fmt::Debug {
    /// Sets the filters to subscribe to for `route`: those for which the route's destination
    /// currently has subscribers.
    ///
    /// # Errors
    /// Fails if the publisher accepts no more subscriptions.
    fn set_demand(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal>;
}

/// Counts of the messages on one topic that were not sent to a subscriber, by cause. A message
/// counts once for each subscriber that missed it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicDrops {
    /// The topic.
    pub topic: String,
    /// Copies dropped because the subscriber's byte budget was exhausted.
    pub subscriber_budget: u64,
    /// Copies dropped because the subscriber's queue was full.
    pub subscriber_queue: u64,
    /// Copies dropped because the subscriber had no open connection.
    pub no_parked_connection: u64,
    /// Copies dropped because the ACL denies the subscription.
    pub declined: u64,
}

impl TopicDrops {
    /// Returns the copies dropped for one cause.
    #[must_use]
    pub const fn count(&self, cause: CopyDropCause) -> u64 {
        match cause {
            CopyDropCause::SubscriberBudget => self.subscriber_budget,
            CopyDropCause::SubscriberQueue => self.subscriber_queue,
            CopyDropCause::NoParkedConnection => self.no_parked_connection,
            CopyDropCause::Declined => self.declined,
        }
    }

    /// Returns the copies dropped for any cause.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.subscriber_budget + self.subscriber_queue + self.no_parked_connection + self.declined
    }
}
