//! The client of existing brokers over AMQP 1.0: a connection for each route, with one link to its node. [amqp 4] [amqp 5.3]
//!
//! ```text
//!  dial, log in, open ──> attach ──> messages and outcomes ──> ended: its reason ──> wait ──> dial
//! ```
//!
//! | File | Job |
//! | --- | --- |
//! | `config`, `check` | what it is told, and what it refuses |
//! | `connector` | the public face: make, run |
//! | `dialler` | connections that follow each other |
//! | `wire` | one of them: the socket, and the rules that listeners have too |
//!
//! Why each route has a connection of its own is told in `docs/decisions/0043-amqp10-client.md`.

mod check;
mod config;
mod connector;
mod dialler;
mod wire;

pub use check::{ConfigError, Refused};
pub use config::{Broker, ConnectorConfig, Mechanism, NodeSink, NodeSource, ReplyVia, SUBJECT};
pub use connector::Connector;

pub(crate) use wire::{Fault, Wire};
