//! The routes that start or end at a listener.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `source` | route source for the publishes of a session, and for connects and disconnects |
//! | `sink` | route sink that delivers to sessions |
//! | `settle` | conversion of a route's acknowledgement to a reason code |

mod settle;
mod sink;
mod source;

pub(crate) use self::sink::Egress;
pub(crate) use self::source::events::ClientEvent;
pub(crate) use self::source::{DispatchResult, IngressRoutes, RouteSource, SessionIngress};
