//! rumqttc against the gateway binary, with the scenarios that every MQTT client runs.

mod rumqttc;

use weida_compat_tests::clients::Version::{V5, V311};
use weida_compat_tests::clients::run_all;

#[tokio::test]
async fn clients_rumqttc_v4() {
    run_all(&mut rumqttc::V4::default(), &[V311]).await;
}

#[tokio::test]
async fn clients_rumqttc_v5() {
    run_all(&mut rumqttc::V5::default(), &[V5]).await;
}
