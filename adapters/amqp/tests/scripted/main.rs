//! Tests of the AMQP 0-9-1 client with byte-level scripted brokers, for behaviour that a real
//! broker cannot be made to show.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod bad_input;
mod broker;
mod failures;
mod harness;
#[path = "../support/reload.rs"]
mod reload;
mod sink;
mod source;
