//! Tests the MQTT client adapter against Mosquitto, rumqttd and Aedes, with both MQTT versions.

mod both_ways;
mod harness;
mod outages;
mod tls;
