//! Interfaces through which the weida source or sink of a route exposes its state to the rest of
//! the gateway.

use std::fmt;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio_util::task::TaskTracker;
use weida_bridge::metrics::{CopyDropCause, ReportLossCause};
use weida_bridge::{Refusal, RouteId};
use weida_core::Filter;

use super::RouteHandle;

/// The weida peers that subscribe to a path at which routes publish.
pub trait FanOut: Send + Sync + fmt::Debug {
    /// Returns whether any peer subscribes.
    fn has_subscribers(&self) -> bool;

    /// Returns the number of per-subscriber copies that were dropped, by topic.
    fn topic_drops(&self) -> Vec<TopicDrops>;
}

/// A remote weida publisher that routes subscribe to.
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

// The references are weak, so that a handle of a removed route does not keep its path bound.
impl RouteHandle {
    /// Sets the subscribers that the route publishes to. Later calls have no effect.
    pub fn set_fan_out(&self, fan_out: Weak<dyn FanOut>) {
        self.fan_out.get_or_init(|| fan_out);
    }

    /// Sets the publisher that the route subscribes to. Later calls have no effect.
    pub fn set_upstream(&self, upstream: Weak<dyn Upstream>) {
        self.upstream.get_or_init(|| upstream);
    }

    /// Returns false if the route publishes to weida and has no subscribers.
    #[must_use]
    pub fn has_subscribers(&self) -> bool {
        let fan_out = self.fan_out.get().and_then(Weak::upgrade);
        fan_out.is_none_or(|fan_out| fan_out.has_subscribers())
    }

    /// Returns the number of copies that were dropped for weida subscribers, by topic.
    #[must_use]
    pub fn topic_drops(&self) -> Vec<TopicDrops> {
        let fan_out = self.fan_out.get().and_then(Weak::upgrade);
        fan_out.map_or_else(Vec::new, |fan_out| fan_out.topic_drops())
    }

    /// See [`Upstream::set_demand`].
    pub(crate) fn set_demand(&self, filters: &[Filter]) -> Result<(), Refusal> {
        let upstream = self.upstream.get().and_then(Weak::upgrade);
        upstream.map_or(Ok(()), |upstream| upstream.set_demand(self.id(), filters))
    }
}

/// Tracks the delivery reports that a route sends to weida pushers. This state is kept across
/// reloads, which replace the route's sources.
#[derive(Debug, Default)]
pub struct DeliveryReports {
    stopped_sources: TaskTracker,
    lost: [AtomicU64; ReportLossCause::ALL.len()],
}

impl DeliveryReports {
    /// Spawns the remaining work of a stopped source: reading the messages that it has started to
    /// receive, and reporting their outcomes.
    pub fn spawn(&self, source: impl Future<Output = ()> + Send + 'static) {
        self.stopped_sources.spawn(source);
    }

    /// Waits until all stopped sources have finished reading and reporting their messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn finished(&self) {
        self.stopped_sources.close();
        self.stopped_sources.wait().await;
    }

    /// Returns the number of reports that were not sent for this cause.
    #[must_use]
    pub fn lost(&self, cause: ReportLossCause) -> u64 {
        self.lost[cause as usize].load(Ordering::Relaxed)
    }

    /// Counts a report that was not sent.
    pub fn count_lost(&self, cause: ReportLossCause) {
        self.lost[cause as usize].fetch_add(1, Ordering::Relaxed);
    }
}
