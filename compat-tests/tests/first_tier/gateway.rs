//! End-to-end tests of the gateway binary that need only Rust. Those that need other programs are
//! in `scenario` and `clients`.

mod admin_access;
mod attacks;
mod clients;
mod connection_resets;
mod data_folders;
mod end_to_end_acks;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../examples/rumqttd.rs"]
mod example;
mod examples;
mod floods;
mod many_clients;
mod mqtt5_client;
mod mqtt_fidelity;
mod mqtt_mirrors;
mod outages;
mod pairs;
mod peer_loss;
mod queues;
mod signals;
mod sites;
mod status;
mod zmq_fidelity;
