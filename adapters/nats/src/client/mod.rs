//! Connections to NATS servers, one per route.
//!
//! Core subscriptions and all publishing use a `Connection`, which its route polls directly,
//! without a task or channel per connection. Consumers, bucket reads and requests use async-nats
//! (`Wire`).
//!
//! | File | Job |
//! | --- | --- |
//! | `broker`, `login` | the servers of a broker, and the credentials for them |
//! | `connector` | runs one route's connections in the shared reconnect loop |
//! | `role` | the interface between a connection and its route |
//! | `connection` | a direct connection and its handshake |
//! | `wire` | a connection of async-nats |
//! | `notice` | parses the errors that a server reports |
//! | `reason` | the reasons for a disconnect |
//! | `jetstream` | streams, consumers and values |
//! | `probe` | `check --connect` |

mod broker;
mod connection;
mod connector;
mod jetstream;
mod login;
mod notice;
mod probe;
pub(crate) mod reason;
mod role;
mod wire;

pub(crate) use broker::Broker;
pub(crate) use connection::{Connection, Event};
pub(crate) use connector::RouteConnector;
pub(crate) use jetstream::{
    Api, ApiError, Bound, StreamOrigin, Value, api_prefix, bind, code, consumer_state, last_value,
    message, message_from, read_ack, read_answer, watch,
};
pub(crate) use notice::Notice;
pub(crate) use probe::probe;
pub(crate) use role::{Role, Seat, may_not_read};
pub(crate) use wire::{Heard, Incoming, Line, Outgoing, Reader, Unreadable, Unsent, Wire};
