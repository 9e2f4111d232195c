//! Tests of the AMQP 1.0 broker client, with scripted brokers and an in-memory route table.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod broker;
mod failures;
mod harness;
mod links;
#[path = "../support/reload.rs"]
mod reload;
mod requests;
mod sink;
mod source;
