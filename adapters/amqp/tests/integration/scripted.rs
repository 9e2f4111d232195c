//! Tests of the AMQP 0-9-1 client with byte-level scripted brokers, for behaviour that a real
//! broker cannot be made to show.

mod bad_input;
mod broker;
mod failures;
mod harness;
mod sink;
mod source;
