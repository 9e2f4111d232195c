//! Runs one list of scenarios with each popular MQTT client against the gateway binary.
//!
//! | Client | Driven by |
//! | --- | --- |
//! | paho-mqtt, aiomqtt, MQTT.js | a script in `clients/` that reads one JSON command per line |
//! | mosquitto_pub, mosquitto_sub | their command lines |
//!
//! rumqttc needs no external program, so its scenarios are in the first tier.

mod bridges;
mod mosquitto;
mod node_red;
mod proxy;
mod scram;
mod script;

use weida_compat_tests::clients::Version::{V5, V311};
use weida_compat_tests::clients::run_all;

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
