//! The tests that need real brokers or other programs. `compat-tests/run` runs them.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod amqp;
mod brokers;
mod clients;
mod container;
mod dashboard;
mod faults;
mod fields;
mod http;
mod java;
mod kafka;
mod kubernetes;
mod packaging;
mod scenario;
mod workers;
mod zmq;
