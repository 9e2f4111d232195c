//! AMQP 1.0: the listener, and the [`client`] for brokers. Each address of a listener belongs to a
//! route.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`config`] | the configuration tables of the listener |
//! | `adapter`, `component` | validation, and the interface to the gateway |
//! | `server` | starts and stops a listener |
//! | [`codec`] | encodes and decodes frames and messages |
//! | [`state`] | the protocol's state machines |
//! | `io` | sockets, logins and the task of one connection |
//! | `addresses` | the source or the sink behind each address |
//! | `intake`, `mapping` | convert between messages and envelopes |
//! | `termini` | durable links, which outlive their connections |
//! | `auth`, `acl` | principals and ACL rules |

mod acl;
mod adapter;
mod addresses;
mod auth;
pub mod client;
pub mod codec;
mod component;
pub mod config;
mod intake;
mod io;
mod mapping;
mod metrics;
mod server;
pub mod state;
mod termini;

pub use adapter::Amqp10Listener;
pub use component::ListenerHandle;
pub use metrics::{CloseReason, ListenerMetrics};
pub use server::{AccessHandle, Server};
pub use termini::{DurableLinkInfo, TerminusRegistry};

pub(crate) use acl::Permissions;
pub(crate) use auth::ClientIdentity;
