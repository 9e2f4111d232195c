//! The connector against existing brokers: Debian's Mosquitto and rumqttd, each in both versions of MQTT. [mqtt 13]
//! [mqtt 20: bridge]

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod both_ways;
mod outages;
#[path = "../shared/rumqttd.rs"]
mod rumqttd;
mod tls;
mod world;
