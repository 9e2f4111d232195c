//! End-to-end tests of the gateway binary that need only Rust. Those that need other programs are
//! in `scenario` and `clients`.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod accepted;
mod bridged;
mod clients;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/counting_peer.rs"]
mod counting_peer;
mod crowds;
mod endings;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../examples/rumqttd.rs"]
mod example;
mod lifecycle;
mod operators;
mod outages;
mod pairs;
mod quickstart;
mod rabbit;
#[path = "../shared/raw_mqtt.rs"]
mod raw_mqtt;
mod reloads;
mod storms;
mod told;
mod uses;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/world.rs"]
mod world;
