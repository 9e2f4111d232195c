//! End-to-end tests of the gateway binary that need only Rust. Those that need other programs are
//! in `scenario` and `clients`.

mod admin_access;
mod attacks;
mod clients;
mod connection_resets;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/counting_peer.rs"]
mod counting_peer;
mod end_to_end_acks;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../examples/rumqttd.rs"]
mod example;
mod examples;
mod floods;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/harness.rs"]
mod harness;
mod many_clients;
mod mqtt5_client;
mod mqtt_fidelity;
mod mqtt_mirrors;
mod outages;
mod pairs;
mod peer_loss;
mod queues;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/raw_mqtt.rs"]
mod raw_mqtt;
mod reloads;
mod signals;
mod status;
#[path = "../shared/zmq_config.rs"]
mod zmq_config;
mod zmq_fidelity;
