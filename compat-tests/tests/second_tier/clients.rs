//! Runs one list of scenarios with each popular MQTT client against the gateway binary.
//!
//! | Client | Driven by |
//! | --- | --- |
//! | paho-mqtt, aiomqtt, MQTT.js | a script in `clients/` that reads one JSON command per line |
//! | mosquitto_pub, mosquitto_sub | their command lines |
//!
//! rumqttc needs no external program, so its scenarios are in the `gateway` test target.

mod bridges;
#[path = "../shared/clients/harness.rs"]
mod harness;
mod mosquitto;
mod node_red;
#[path = "../shared/clients/peer.rs"]
mod peer;
mod proxy;
#[path = "../shared/clients/scenarios.rs"]
mod scenarios;
mod scram;
mod script;

use peer::Version::{V5, V311};
use scenarios::run_all;

#[tokio::test]
async fn clients_paho_mqtt() {
    run_all(&mut script::Script::paho(), &[V311, V5]).await;
}

#[tokio::test]
async fn clients_aiomqtt() {
    run_all(&mut script::Script::aiomqtt(), &[V311, V5]).await;
}

#[tokio::test]
async fn clients_mqtt_js() {
    run_all(&mut script::Script::mqtt_js(), &[V311, V5]).await;
}

#[tokio::test]
async fn clients_mosquitto() {
    run_all(&mut mosquitto::Mosquitto::default(), &[V311, V5]).await;
}
