//! The listener with clients made of frames and weida in memory.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod access;
mod client;
mod failures;
mod limits;
mod names;
mod reading;
#[path = "../support/reload.rs"]
mod reload;
mod requests;
mod resuming;
mod senders;
mod sending;
mod world;
