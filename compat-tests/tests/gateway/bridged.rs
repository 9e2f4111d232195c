//! The example that bridges an existing MQTT broker.

/// The example that shows how: a broker that is there already, on both its ports.
#[tokio::test(flavor = "multi_thread")]
async fn d17a_the_example_bridges_both_ports_of_rumqttd() {
    let heard = crate::example::run().await.unwrap();
    assert_eq!(heard, ["plant.7.temp 21.5", "valves/7 open"]);
}
