//! The gateway as its users run it: the real binaries, real MQTT clients, weida peers in this process.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod across;
mod at_least_once;
mod beside;
mod bridged;
mod capture;
mod certificates;
#[path = "../shared/counting_peer.rs"]
mod counting_peer;
mod crashes;
mod crossings;
mod crowds;
mod endings;
mod endurance;
mod identity;
mod killed;
mod lifecycle;
mod links;
mod losses;
mod nats;
mod nodes;
mod outages;
mod questions;
mod quickstart;
mod rabbit;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/raw_mqtt.rs"]
mod raw_mqtt;
#[path = "../shared/raw_server.rs"]
mod raw_server;
mod reloads;
mod renewals;
mod rings;
#[path = "../shared/rumqttd.rs"]
mod rumqttd;
mod sockets;
mod spilled;
mod storms;
mod streamed;
mod told;
mod traces;
mod upgrade;
mod uses;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/world.rs"]
mod world;
