//! Routes: between the sessions of a listener group, or an existing broker, and weida. Floor 5.
//!
//! | File | Job |
//! | --- | --- |
//! | `names` | the MQTT name space, reserved header names |
//! | `headers` | message properties to metadata and back |
//! | `outgoing` | routed messages to PUBLISH packets |
//! | `ingress` | publishes of one session into routes |
//! | `egress` | deliveries of one route to the sessions |
//! | `broker` | both ends of the routes to one existing broker |
//! | `source`, `sink` | messages of a broker into routes, and from routes to it |
//! | `asking` | requests over an existing broker, both ways |
//! | `replies` | requests of weida peers that wait for an MQTT answer |
//! | `settle` | a route's acknowledgement to a reason code |

mod asking;
mod broker;
mod egress;
mod headers;
mod ingress;
mod names;
mod outgoing;
mod replies;
mod settle;
mod sink;
mod source;

pub(crate) use broker::{Assignment, BrokerEnds};
pub(crate) use egress::{Destination, Egress};
pub(crate) use ingress::{IngressRoutes, RouteSource};
pub use names::{MQTT, RESERVED_TOPICS};
pub(crate) use replies::Replies;
pub(crate) use sink::{PendingDelivery, outcome_of};
pub(crate) use source::{Incoming, Routed};

use weida_bridge::adapter::ComponentError;
use weida_bridge::{FabricError, RouteId};

/// Describes a route whose end is not available.
pub(crate) fn route_error(route: &RouteId, error: FabricError) -> ComponentError {
    ComponentError::new(format!("cannot attach to route `{route}`: {error}"))
        .with_key(format!("route.{route}"))
}
