//! The file adapter of the weida gateway: a sink that appends messages to JSON Lines or CSV files.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! ```text
//! route -> sink -> codec: a file name and a record -> folder: append and sync
//! ```
//!
//! `docs/guides/protocols/files.md` in the repository describes the behaviour.

mod adapter;
mod codec;
mod config;
mod error;
mod folder;
mod setup;
mod sink;

pub use self::adapter::adapters;
