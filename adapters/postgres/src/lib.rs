//! The PostgreSQL adapter of the weida gateway: a sink that writes each message as a row.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! ```text
//! route -> outbox -> row -> statements -> one transaction -> table
//! ```
//!
//! `docs/guides/protocols/postgres.md` in the repository describes the behaviour.

mod adapter;
mod client;
mod codec;
mod config;
mod remedy;
mod routes;
mod state;

pub use self::adapter::adapters;
