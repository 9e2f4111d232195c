//! The example that bridges an existing MQTT broker.

#[tokio::test(flavor = "multi_thread")]
async fn example_bridges_both_ports_of_rumqttd() {
    let received = crate::example::run().await.unwrap();
    assert_eq!(received, ["plant.7.temp 21.5", "valves/7 open"]);
}
