//! The client for AMQP 1.0 brokers. Each route has its own connection with one link;
//! `docs/internals/design.md#amqp` explains why.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `address` | the addresses of nodes at a broker |
//! | `connection` | the socket and protocol state of one connection |
//! | `link` | builds each link, and checks what the broker provides |

pub(crate) mod address;
pub(crate) mod connection;
mod link;
pub(crate) mod remedy;

pub(crate) use connection::{BrokerConnection, ClientError, Product};
pub(crate) use link::{LinkMismatch, LinkRequest, keeps_messages};
