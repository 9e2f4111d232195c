//! The Kafka adapter of the weida gateway.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! A route's destination is an idempotent producer, and its source is a member of a consumer group.
//! The `krafka` crate implements the protocol. `docs/guides/protocols/kafka.md` in the repository
//! describes the behaviour, and `docs/internals/design.md#kafka` explains how the
//! library is used.

mod adapter;
mod client;
mod config;
pub mod metrics;
mod routes;
mod setup;
mod state;
mod topic;

pub use self::adapter::adapters;
