//! The client of existing NATS servers: one connection per route, kept open for ever. [nats 1]
//!
//! Core subscriptions and all publishing use a `Connection`, which its route polls directly, without
//! a task or channel per connection. Consumers, bucket reads and requests use async-nats (`Wire`).
//!
//! | File | Job |
//! | --- | --- |
//! | `config`, `check` | what it is told, and what it refuses |
//! | `connector` | the public face: make, run |
//! | `link` | connections of one route that follow each other |
//! | `approach` | addresses of a broker, and when to dial again: one attempt at a time while it is away |
//! | `connection` | a direct connection and its handshake |
//! | `wire` | one connection, its messages and requests; the library and everything it does in silence |
//! | `secrets` | logins and certificates, read at every dial |
//! | `notice` | errors of the server, read from its words |
//! | `role` | what a link sees of its route |
//! | `jetstream` | streams, consumers, values |
//! | `end` | how a connection ended |

mod approach;
mod check;
mod config;
mod connection;
mod connector;
mod end;
mod jetstream;
mod link;
mod notice;
mod role;
mod secrets;
mod wire;

pub use config::{
    AckMode, Answers, Auth, BadAddr, Broker, BrokerAddr, BrokerSink, BrokerSource, BrokerTls,
    ConnectorConfig, ConsumerName, DefaultConsumer, Origin, Provision, Reconnect, Secret, Start,
    StreamOrigin, StreamReader, StreamTarget, SubjectOrigin, Target,
};
pub use connector::NatsConnector;

pub(crate) use connection::{Connection, Event};
pub(crate) use end::End;
pub(crate) use jetstream::{
    Api, ApiError, Bound, Value, api_prefix, bind, code, consumer_state, last_value, message,
    message_from, read_ack, read_answer, watch,
};
pub(crate) use notice::Notice;
pub(crate) use role::{Role, Seat, may_not_read};
pub(crate) use wire::{Heard, Incoming, Line, Outgoing, Reader, Unreadable, Unsent, Wire};
