//! Tests of the listener, with frame-level clients and an in-memory route table.

mod access;
mod client;
mod failures;
mod harness;
mod limits;
mod names;
mod receiving;
mod requests;
mod resuming;
mod revocation;
mod senders;
mod sending;
mod subscribers;
mod topic_rules;
