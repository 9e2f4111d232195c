//! The routes of one connection to an external broker.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `source`, `sink` | route source and sink |
//! | `subscription` | the subscriptions that the sources need |
//! | `requests` | request/reply over a broker, in both directions |
//! | `resync_backoff` | when a connection asks for retained messages again |
//! | `held` | the retained values that a broker is known to have |

mod held;
mod permissions;
mod requests;
mod resync_backoff;
mod sink;
mod source;
mod subscription;

use std::collections::HashSet;
use std::sync::Arc;
use std::task::Context;

use tokio::time::Instant;
use weida_engine::adapter::ComponentError;
use weida_engine::adapter::DeniedTopics;
use weida_engine::{
    AckTag, ComponentContext, ConnectionState, Outcome, Reason, RouteId, RouteTableError,
};

pub(crate) use self::held::HeldValuesRow;
use self::requests::BrokerRequests;
use self::sink::{BrokerRouteSink, BrokerSinks};
pub(crate) use self::sink::{DENIAL_CLOSE_TIME, PendingDelivery, negotiate, outcome_of};
use self::source::{BrokerRouteSource, BrokerSources};
pub(crate) use self::source::{
    Disposition, IncomingPublish, Novelty, PublishDefect, RoutingResult,
};
pub(crate) use self::subscription::{
    SubscriptionFailure, SubscriptionSpec, SubscriptionStatus, subscription_id,
};
use super::headers::{is_routed, remove_reserved};
use super::route_error;
use crate::codec::{Publish, QoS, SubscriptionId, TopicFilter};
use crate::config::QosCap;
use crate::config::client::{Broker, BrokerSink, BrokerSource};
use crate::metrics::client::BrokerMetrics;
use crate::state::NegotiatedParams;

/// The routes that are assigned to one connection.
#[derive(Debug, Default)]
pub(crate) struct RouteAssignment {
    pub(crate) sources: Vec<BrokerSource>,
    pub(crate) sinks: Vec<BrokerSink>,
    pub(crate) other_sources: Vec<OtherSource>,
    /// Whether `sources` have a filter that is new to this connection's session.
    pub(crate) has_new_filters: bool,
    /// The routes that a reload left unchanged. They keep their existing source and sink handles.
    pub(crate) unchanged: Arc<HashSet<RouteId>>,
}

/// A source that is assigned to another connection to the same broker.
#[derive(Debug)]
pub(crate) struct OtherSource {
    /// The source, with only the filters that are new to its session.
    pub(crate) config: BrokerSource,
    /// Its older filters. An earlier reload or start may have moved them there from this session,
    /// which then still has their backlog.
    pub(crate) moved_filters: Vec<TopicFilter>,
}

/// The sources, sinks and open requests of one connection.
pub(crate) struct BrokerEndpoints {
    pub(crate) sources: BrokerSources,
    pub(crate) sinks: BrokerSinks,
    pub(crate) requests: BrokerRequests,
    replies_subscription: Option<SubscriptionId>,
    unchanged: Arc<HashSet<RouteId>>,
    may_lower_qos: bool,
    metrics: Arc<BrokerMetrics>,
}

impl BrokerEndpoints {
    /// Takes the routes' handles from `cx`, and returns the subscriptions that they need.
    pub(crate) fn new(
        cx: &ComponentContext,
        broker: &Broker,
        metrics: &Arc<BrokerMetrics>,
        connection: usize,
        routes: RouteAssignment,
    ) -> Result<(Self, Vec<SubscriptionSpec>), ComponentError> {
        let requests = BrokerRequests::new(cx.process.gateway_id, connection);
        let awaits_replies = routes.sinks.iter().any(BrokerSink::awaits_replies);
        let replies = if awaits_replies {
            requests.filter()
        } else {
            None
        };
        let specs = routes.sources.iter().flat_map(|source| {
            source.filters.iter().map(|filter| SubscriptionSpec {
                filter: filter.clone(),
                qos: QoS::from_bits(source.qos).unwrap_or_default(),
            })
        });
        let replies_spec = replies.clone().map(|filter| SubscriptionSpec {
            filter,
            qos: QoS::AtLeastOnce,
        });
        let subscriptions = specs.chain(replies_spec).collect();
        let source_handle = |config: &BrokerSource| {
            let id = &config.route.id;
            cx.source(id).map_err(|error| route_error(id, error))
        };
        let mut sources = Vec::new();
        for config in routes.sources {
            let handle = source_handle(&config)?;
            sources.push(BrokerRouteSource::new(config, handle));
        }
        for other in routes.other_sources {
            let handle = source_handle(&other.config)?;
            sources.push(BrokerRouteSource::elsewhere(other, handle));
        }
        let has_sinks = !routes.sinks.is_empty();
        let mut sinks = Vec::new();
        for config in routes.sinks {
            let id = &config.route.id;
            match cx.sink(id) {
                Ok(handle) => {
                    let denied = DeniedTopics::new(cx.routes.stats(id));
                    sinks.push(BrokerRouteSink::new(config, handle, denied));
                }
                Err(RouteTableError::SinkTaken) if routes.unchanged.contains(id) => {}
                Err(error) => return Err(route_error(id, error)),
            }
        }
        let endpoints = Self {
            sources: BrokerSources::new(sources, broker, replies.as_ref(), has_sinks),
            sinks: BrokerSinks::new(sinks),
            requests,
            replies_subscription: replies.as_ref().map(subscription_id),
            unchanged: routes.unchanged,
            may_lower_qos: broker.options.mqtt.qos_cap == QosCap::Lower,
            metrics: Arc::clone(metrics),
        };
        Ok((endpoints, subscriptions))
    }

    /// Switches to another configuration, between two connections.
    pub(crate) fn reload(&mut self, next: Self) {
        self.sources.reload(next.sources, &next.unchanged);
        self.sinks.reload(next.sinks);
        self.replies_subscription = next.replies_subscription;
        self.may_lower_qos = next.may_lower_qos;
    }

    /// Switches to a configuration with the same subscriptions, on the current connection. The
    /// caller must then report their statuses.
    pub(crate) fn reload_connected(
        &mut self,
        next: Self,
        granted: &NegotiatedParams,
        now: Instant,
    ) {
        self.sources.reload(next.sources, &next.unchanged);
        self.sources.choose_spooling();
        let has_requests = !self.requests.is_idle();
        self.sinks.remove_closed(has_requests);
        self.sinks
            .add_connected(next.sinks, granted, self.may_lower_qos, now);
    }

    /// Prepares for a new connection.
    pub(crate) fn on_connected(&mut self, granted: &NegotiatedParams) {
        self.sources.on_connected(granted.session_present);
        let has_requests = !self.requests.is_idle();
        self.sinks
            .on_connected(granted, self.may_lower_qos, has_requests);
    }

    /// Reports to all routes why there is no connection.
    pub(crate) fn on_disconnected(&mut self, state: &ConnectionState) {
        self.sources.set_state(state);
        self.sinks.on_disconnected(state);
    }

    /// Reports the result of subscription `index`. The subscription for replies is numbered after
    /// those of the sources.
    pub(crate) fn subscribed(
        &mut self,
        index: usize,
        status: SubscriptionStatus,
        granted: &NegotiatedParams,
    ) {
        if self
            .sources
            .subscribed(index, status, granted.version.is_v5())
        {
            return;
        }
        let rejection = match status {
            SubscriptionStatus::Refused(failure) => {
                Some(Reason::new(failure.reason).or_remedy(failure.remedy))
            }
            SubscriptionStatus::Granted | SubscriptionStatus::Pending => None,
        };
        self.sinks
            .replies_subscribed(rejection, granted, self.may_lower_qos);
    }

    /// Removes the user properties that only a gateway may set.
    pub(crate) fn sanitize(&self, publish: &mut Publish) {
        if let Some(message) = publish.properties.message.allocated_mut() {
            let removed = remove_reserved(&mut message.user_properties);
            self.metrics.reserved_meta_removed.add(removed);
        }
    }

    /// Passes a message to its routes, or to the request that it replies to.
    pub(crate) fn dispatch(&mut self, incoming: &IncomingPublish<'_>) -> RoutingResult {
        let publish = incoming.publish;
        if publish.retain && !self.sinks.is_empty() && self.sources.is_mirrored(&publish.topic) {
            let is_foreign = incoming.via.is_none() && !is_routed(&publish.properties.message);
            self.sinks.held.record(publish, is_foreign);
        }
        if !self.requests.is_reply(&publish.topic) {
            return self
                .sources
                .dispatch(incoming, self.requests.unsent_replies());
        }
        let ids = publish.properties.subscription_ids.as_slice();
        let is_for_route = !ids.is_empty()
            && self
                .replies_subscription
                .is_some_and(|id| !ids.contains(&id));
        if !is_for_route && incoming.defect.is_none() && !self.requests.on_reply(publish) {
            self.metrics.late_reply.add(1);
        }
        Disposition::Accepted.into()
    }

    /// Passes the sources' backlogs to the routes and reports their results to `settle`. Returns
    /// whether anything changed.
    pub(crate) fn poll_sources(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        settle: impl FnMut(AckTag, Disposition),
    ) -> bool {
        self.sources.poll(cx, now, &mut self.requests, settle)
    }

    /// Returns the next PUBLISH for the broker. The `PendingDelivery` is `None` for a reply to a
    /// client of the broker.
    pub(crate) fn next(
        &mut self,
        cx: &Context<'_>,
        capacity: usize,
        max_qos: QoS,
        now: Instant,
    ) -> Option<(Publish, Option<PendingDelivery>)> {
        if let Some(mut reply) = self.requests.next_reply(capacity > 0) {
            reply.qos = reply.qos.min(max_qos);
            return Some((reply, None));
        }
        let (publish, pending) = self.sinks.next(cx, capacity, &mut self.requests, now)?;
        Some((publish, Some(pending)))
    }

    /// Records the outcome of a delivery. See [`BrokerSinks::complete`].
    pub(crate) fn complete(
        &mut self,
        pending: &PendingDelivery,
        outcome: Outcome,
        reason: Option<Reason>,
    ) {
        self.sinks
            .complete(pending, outcome, reason, &mut self.requests);
    }

    /// Returns whether no message or request is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.sources.is_idle() && self.sinks.is_idle() && self.requests.is_idle()
    }
}
