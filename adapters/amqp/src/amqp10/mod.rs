//! AMQP 1.0: the listener, and the [`client`] for brokers. A listener's addresses are its routes.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`config`] | the configuration tables of the listener |
//! | `adapter`, `component` | validation, and the interface to the gateway |
//! | `server` | starts and stops a listener |
//! | [`codec`] | encodes and decodes frames and messages |
//! | [`state`] | the protocol's state machines |
//! | `io` | sockets, logins and the task of one connection |
//! | `termini` | links that outlive their connections |
//! | `auth`, `grants` | principals and ACL rules |

mod adapter;
mod auth;
pub mod client;
pub mod codec;
mod component;
pub mod config;
mod grants;
mod io;
mod metrics;
mod server;
pub mod state;
pub(crate) mod termini;

pub use adapter::Amqp10Listener;
pub use component::ListenerHandle;
pub use metrics::{Closed, ListenerMetrics, Refusal, RefusedOp};
pub use server::Server;
pub use termini::{KeptLink, Termini};

pub(crate) use auth::Caller;
pub(crate) use grants::Grants;
