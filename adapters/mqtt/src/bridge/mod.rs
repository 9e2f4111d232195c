//! Routes: between the sessions of a listener group, or an existing broker, and weida. Floor 5.
//!
//! | File | Job |
//! | --- | --- |
//! | `names` | the MQTT name space, reserved header names |
//! | `headers` | message properties to metadata and back |
//! | `lanes` | waiting in front of routes, for any source |
//! | `ingress` | publishes of one session into routes |
//! | `egress` | deliveries of one route to the sessions |
//! | `broker` | both ends of the routes to one existing broker |
//! | `source`, `sink` | messages of a broker into routes, and from routes to it |
//! | `asking` | requests over an existing broker, both ways |
//! | `replies` | requests of weida peers that wait for an MQTT answer |
//! | `settle` | what an outcome means to a publisher, and acknowledgements to weida |

mod asking;
mod broker;
mod egress;
mod headers;
mod ingress;
mod lanes;
mod names;
mod replies;
mod settle;
mod sink;
mod source;

pub(crate) use asking::Exchanges;
pub(crate) use broker::BrokerEnds;
pub(crate) use egress::Egress;
pub(crate) use ingress::{IngressRoutes, RouteDoor};
pub use names::{MQTT, RESERVED_TOPICS};
pub(crate) use replies::Replies;
