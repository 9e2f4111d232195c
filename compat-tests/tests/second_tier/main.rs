//! The tests that need real brokers or other programs. `compat-tests/run` runs them.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
mod amqp;
mod brokers;
mod clients;
mod container;
mod dashboard;
mod drills;
mod faults;
mod fields;
mod http;
mod init;
mod java;
mod kafka;
mod kubernetes;
mod ownership;
mod packaging;
mod paths;
mod postgres;
mod scenario;
mod workers;
mod zmq;

#[expect(dead_code, reason = "the first tier uses the rest")]
#[path = "../common"]
mod common {
    pub(crate) mod attacks;
    pub(crate) mod config;
    pub(crate) mod conformance;
    pub(crate) mod hostile;
    pub(crate) mod interop;
    pub(crate) mod mqtt5_client;
    pub(crate) mod mqtt_mirrors;
    pub(crate) mod sites;
}
