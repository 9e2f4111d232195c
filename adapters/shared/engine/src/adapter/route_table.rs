//! The interface through which an adapter gets the source and sink handles of its routes.

use std::fmt;
use std::sync::{Arc, Weak};

use weida_core::Filter;

use crate::adapter::rejection::Rejection;
use crate::adapter::{FanOut, QueueStorage, RouteStats, Upstream};
use crate::engine::{SinkHandle, SourceHandle};
use crate::message::outcome::Refusal;
use crate::message::route_id::RouteId;

/// The routes of one configuration. Adapters reach them through
/// [`ComponentContext`](crate::ComponentContext).
pub trait RouteTable: Send + Sync + fmt::Debug {
    /// Returns a handle that feeds messages into a route.
    ///
    /// # Errors
    /// Fails if the route does not exist.
    fn source(&self, route: &RouteId) -> Result<SourceHandle, RouteTableError>;

    /// Returns the handle that receives a route's messages.
    ///
    /// # Errors
    /// Fails if the route does not exist, or if its sink was already taken.
    fn sink(&self, route: &RouteId) -> Result<SinkHandle, RouteTableError>;

    /// Records a rejected client operation so that it appears in the admin API.
    fn record_rejection(&self, rejection: &Rejection) {
        let _: &Rejection = rejection;
    }

    /// Returns false if the route publishes to weida and has no subscribers. A source that
    /// subscribes on demand uses this.
    fn has_demand(&self, route: &RouteId) -> bool {
        let _: &RouteId = route;
        true
    }

    /// Sets the topic filters that the sink has subscribers for, on a route from a weida publisher.
    /// The route then subscribes only to those. Until the first call, it subscribes to its
    /// configured filter.
    ///
    /// # Errors
    /// Returns [`Refusal::LimitExceeded`] if the publisher accepts no more subscriptions.
    fn subscribe_on_demand(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        let _: (&RouteId, &[Filter]) = (route, filters);
        Ok(())
    }

    /// Returns the counters of a route. All configurations that share an engine share them too.
    fn stats(&self, _route: &RouteId) -> Arc<RouteStats> {
        Arc::default()
    }

    /// Sets the subscribers that [`has_demand`](Self::has_demand) checks. The reference is weak, so
    /// that a removed route does not keep them. Later calls have no effect.
    fn set_fan_out(&self, _route: &RouteId, _fan_out: Weak<dyn FanOut>) {}

    /// Sets the publisher to which [`subscribe_on_demand`](Self::subscribe_on_demand) applies.
    /// Later calls have no effect.
    fn set_upstream(&self, _route: &RouteId, _upstream: Weak<dyn Upstream>) {}

    /// Returns whether [`open_queue`](Self::open_queue) succeeds.
    fn can_store_queues(&self) -> bool {
        false
    }

    /// Opens the storage of a queue, and stops any command that works on it as an orphan. No route
    /// may have this `name`. Returns `None` if the process has no store.
    fn open_queue(&self, _name: &RouteId) -> Option<Box<dyn QueueStorage>> {
        None
    }
}

/// The error for a source or sink handle that is not available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RouteTableError {
    /// The route does not exist.
    #[error("no such route")]
    UnknownRoute,
    /// Another adapter holds the route's sink.
    #[error("the route already has a destination")]
    SinkTaken,
}
