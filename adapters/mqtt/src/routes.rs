//! Connects routes to the sessions of a listener group or to an external broker. A *listener group*
//! is the listeners with the same `mqtt.group`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `listener` | sources and sinks at a listener |
//! | `client` | sources and sinks at an external broker |
//! | `topic` | MQTT topic syntax and reserved header names |
//! | `headers` | conversion between message properties and headers |
//! | `outgoing` | conversion of routed messages to PUBLISH packets |
//! | `requester` | replies to the requests of MQTT clients |

pub(crate) mod client;
pub(crate) mod headers;
pub(crate) mod listener;
mod outgoing;
mod requester;
pub(crate) mod topic;
pub(crate) mod window;

pub(crate) use outgoing::RetainedValues;
pub(crate) use topic::REPLY_PREFIX;
pub use topic::{MQTT, RESERVED_TOPICS};

use weida_engine::adapter::ComponentError;
use weida_engine::{RouteId, RouteTableError};

/// Builds the error for a route whose source or sink handle is unavailable.
pub(crate) fn route_error(route: &RouteId, error: RouteTableError) -> ComponentError {
    ComponentError::new(format!("cannot attach to route `{route}`: {error}"))
        .with_key(format!("route.{route}"))
}
