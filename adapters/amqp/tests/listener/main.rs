//! Tests of the listener, with frame-level clients and an in-memory route table.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod access;
mod client;
mod failures;
mod harness;
mod limits;
mod names;
mod receiving;
#[path = "../support/reload.rs"]
mod reload;
mod requests;
mod resuming;
mod revocation;
mod senders;
mod sending;
mod subscribers;
mod topic_rules;
