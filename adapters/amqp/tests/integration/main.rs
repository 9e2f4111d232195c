//! The tests of the AMQP adapters that need no broker.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod codec;
mod listener;
mod nodes;
mod reload;
mod scripted;
mod state;
