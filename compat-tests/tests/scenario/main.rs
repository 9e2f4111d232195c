//! The gateway as its users run it: the real binaries, real MQTT clients, weida peers in this process.

#![expect(clippy::unwrap_used, reason = "a helper that fails fails its test")]

mod accepted;
mod across;
mod at_least_once;
mod beside;
mod bridged;
mod capture;
mod certificates;
mod crashes;
mod crossings;
mod crowds;
mod endings;
mod endurance;
#[expect(dead_code, reason = "its `main` is for whoever runs it")]
#[path = "../../examples/rumqttd.rs"]
mod example;
mod identity;
mod killed;
mod lifecycle;
mod links;
mod losses;
mod nats;
mod nodes;
mod operators;
mod outages;
mod questions;
mod quickstart;
mod rabbit;
#[path = "../shared/raw_server.rs"]
mod raw_server;
mod reloads;
mod renewals;
mod rings;
mod sockets;
mod spilled;
mod storms;
mod streamed;
mod told;
mod traces;
mod upgrade;
mod uses;
mod world;
