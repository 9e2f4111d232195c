//! The interface of the AMQP 1.0 listener and client to the gateway.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `listener` | validates a `[[listener]]`, and applies reloads to it |
//! | `server` | starts and stops a listener with its routes |
//! | `broker`, `probe` | validates a `[[broker]]`, and implements `check --connect` |
//! | `connector` | starts and stops the routes of a broker |
//! | `dialer` | keeps one route connected |

mod broker;
mod connector;
mod dialer;
mod listener;
mod probe;
mod server;

pub use self::listener::component::ListenerHandle;
pub use broker::Amqp10Broker;
pub use connector::{Connector, ConnectorConfig};
pub use listener::Amqp10Listener;
pub use server::{AccessHandle, Server};
