//! Connects routes to the sessions of a listener group or to an external broker. A *listener group*
//! is the listeners with the same `mqtt.group` and tenant.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `names` | MQTT topic syntax and reserved header names |
//! | `headers` | conversion between message properties and headers |
//! | `outgoing` | conversion of routed messages to PUBLISH packets |
//! | `ingress` | route source for the publishes of a session |
//! | `events` | route source for client connects and disconnects |
//! | `egress` | route sink that delivers to sessions |
//! | `resend` | sends a listener's retained messages through a route again |
//! | `resync_backoff` | when a broker connection asks for retained messages again |
//! | `held` | the retained values that a broker is known to have |
//! | `broker` | the sources and sinks of one broker connection |
//! | `source`, `sink` | route source and sink at a broker |
//! | `requests` | request/reply over a broker, in both directions |
//! | `replies` | requests that wait for the reply of a listener's client |
//! | `settle` | conversion of a route's acknowledgement to a reason code |

mod broker;
mod egress;
mod events;
mod headers;
mod held;
mod ingress;
mod names;
mod outgoing;
mod replies;
mod requests;
mod resend;
mod resync_backoff;
mod settle;
mod sink;
mod source;

pub(crate) use broker::{BrokerEndpoints, OtherSource, RouteAssignment};
pub(crate) use egress::{Egress, EgressShared, OVERDUE_AFTER};
pub(crate) use held::HeldValuesRow;
pub(crate) use ingress::{IngressRoutes, RouteSource};
pub(crate) use names::REPLY_PREFIX;
pub use names::{MQTT, RESERVED_TOPICS};
pub(crate) use replies::PendingReplies;
pub(crate) use resend::RetainedResenders;
pub(crate) use sink::{PendingDelivery, outcome_of};
pub(crate) use source::{IncomingPublish, PublishDefect, RoutingResult};

use weida_bridge::adapter::ComponentError;
use weida_bridge::{RouteId, RouteTableError};

/// Builds the error for a route whose source or sink handle is unavailable.
pub(crate) fn route_error(route: &RouteId, error: RouteTableError) -> ComponentError {
    ComponentError::new(format!("cannot attach to route `{route}`: {error}"))
        .with_key(format!("route.{route}"))
}
