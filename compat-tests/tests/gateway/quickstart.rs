//! `quickstart --demo`, which needs no other client.

use crate::world::Gateway;

#[tokio::test(flavor = "multi_thread")]
async fn demo_runs_without_external_clients() {
    let gateway = Gateway::quickstart(&["--demo"]).await;
    let line = gateway
        .process
        .stdout()
        .into_iter()
        .find(|line| line.starts_with('{'))
        .unwrap();
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert_eq!(ready["demo"].as_array().unwrap().len(), 5, "{line}");
    let delivered = r#"weida_gateway_route_delivered_total{route="mqtt-to-amqp"}"#;
    gateway.metric_reaches(delivered, 5.0).await;
}
