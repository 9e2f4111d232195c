//! Tests the MQTT client adapter against Mosquitto, rumqttd and Aedes, with both MQTT versions.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod both_ways;
mod harness;
mod outages;
#[path = "../shared/rumqttd.rs"]
mod rumqttd;
mod tls;
