//! Clients that people use, against the gateway binary: one list of scenarios, run by each. [mqtt 20 Clients]
//!
//! | Client | How it is driven |
//! | --- | --- |
//! | paho-mqtt, aiomqtt, MQTT.js | a script in `clients/` that obeys one JSON object a line |
//! | mosquitto_pub, mosquitto_sub | as commands |
//!
//! rumqttc needs no other program, so it runs the same list in the `gateway` target.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod mosquitto;
#[path = "../shared/clients/peer.rs"]
mod peer;
mod proof;
#[path = "../shared/clients/scenarios.rs"]
mod scenarios;
mod script;
#[path = "../shared/clients/world.rs"]
mod world;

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
