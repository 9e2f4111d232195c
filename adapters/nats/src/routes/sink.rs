//! Route sinks that write to a NATS server.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `bucket` | detects that a bucket has lost its values |
//! | `encode` | builds the subject and headers of a message |
//! | `inbox` | the inbox for replies to publishes |
//! | `lookup` | compares resent values with a bucket |
//! | `owners` | keeps messages out of other streams |
//! | `publisher` | publishes to subjects, streams and buckets |
//! | `stream` | handles the acknowledgements of a stream or bucket |
//! | `requester` | sends requests and gets values from a bucket |
//! | `resends` | keeps the newest message last when a stream discards duplicates |
//! | `writer` | writes the messages of a publisher |

mod bucket;
mod encode;
mod inbox;
mod lookup;
mod owners;
mod publisher;
mod requester;
mod resends;
mod stream;
mod writer;

use weida_engine::adapter::{ComponentContext, RouteEndSpec};
use weida_engine::engine::{Ordering, Unroutable};
use weida_engine::metrics::Gauge;
use weida_engine::{HeaderNames, Route, RouteTableError};

use self::publisher::Publisher;
use self::requester::Requester;
use crate::client::{Broker, RouteHandler};
use crate::config::{SinkConfig, Target};

/// The settings of a sink, derived from its `to` table and its route.
struct SinkSettings {
    route: Route,
    to: Target,
    allow_headers: HeaderNames,
    /// Whether a message to a core subject counts as delivered only if it has a subscriber. Such
    /// messages carry a reply subject, at which the server reports "no responders".
    needs_subscriber: bool,
    /// Whether the route sets `ordering`.
    is_ordered: bool,
    /// Whether another route watches the bucket.
    is_two_way: bool,
    /// Maximum number of requests that await a reply.
    max_pending: usize,
    /// The broker's gauge of unconfirmed messages.
    in_flight: Gauge,
}

/// Attaches a sink to its route.
pub(crate) fn sink(
    cx: &ComponentContext,
    broker: &Broker,
    endpoint: &RouteEndSpec<SinkConfig>,
) -> Result<Box<dyn RouteHandler>, RouteTableError> {
    let spec = &endpoint.spec;
    let headers = &endpoint.config.allow_nats_headers;
    let config = &SinkSettings {
        route: spec.sink_route(),
        to: endpoint.config.target(spec.route.is_request),
        allow_headers: headers.iter().map(String::as_str).collect(),
        needs_subscriber: spec.settings.on_unroutable != Unroutable::Filter
            && (spec.checks_subscribers() || !spec.accepts_loss())
            && !spec.route.is_request
            && !spec.carries_dead_letters(),
        is_ordered: spec.settings.ordering != Ordering::None,
        is_two_way: endpoint.config.is_two_way,
        max_pending: spec.max_pending_replies.max(spec.settings.max_in_flight),
        in_flight: cx.status.in_flight().clone(),
    };
    let sink = cx.sink(&config.route.id)?;
    Ok(match &config.to {
        Target::Subject | Target::Stream { .. } | Target::Put { .. } => {
            Box::new(Publisher::new(broker, config, sink))
        }
        Target::Request(_) | Target::Get { .. } => Box::new(Requester::new(broker, config, sink)),
    })
}
