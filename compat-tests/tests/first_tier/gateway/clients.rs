//! rumqttc against the gateway binary, with the scenarios that every MQTT client runs.

#[path = "../../shared/clients/harness.rs"]
mod harness;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../../shared/clients/peer.rs"]
mod peer;
mod rumqttc;
#[path = "../../shared/clients/scenarios.rs"]
mod scenarios;

use peer::Version::{V5, V311};
use scenarios::run_all;

#[tokio::test]
async fn clients_rumqttc_v4() {
    run_all(&mut rumqttc::V4::default(), &[V311]).await;
}

#[tokio::test]
async fn clients_rumqttc_v5() {
    run_all(&mut rumqttc::V5::default(), &[V5]).await;
}
