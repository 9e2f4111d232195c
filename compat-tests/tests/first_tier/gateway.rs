//! End-to-end tests of the gateway binary that need only Rust. Those that need other programs are
//! in `scenario` and `clients`.

mod admin_access;
mod attacks;
mod clients;
mod data_folders;
mod end_to_end_acks;
mod examples;
mod metrics;
mod mqtt_fidelity;
mod mqtt_mirrors;
mod outages;
mod pairs;
mod queues;
mod signals;
mod sites;
mod status;
mod zmq_fidelity;
