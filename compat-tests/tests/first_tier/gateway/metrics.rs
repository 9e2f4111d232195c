//! The cardinality of the metrics.

use weida_compat_tests::counting_peer::Peer;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, TIMEOUT, eventually_some};

/// Client IDs and topics must not create metric series.
#[tokio::test(flavor = "multi_thread")]
async fn number_of_metric_series_does_not_grow() {
    let peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = base_config(&format!(
        r##"
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
overflow = "block"
"##
    ));
    let gateway = Gateway::run(&text).await;
    let mut before = std::collections::BTreeSet::new();
    for client in 0..50_u16 {
        if client == 1 {
            // The first client has created the series that any such client needs.
            for name in ["route_delivered_total", "listener_closed_total"] {
                let is_counted = || async { (gateway.sum(name).await >= 1.0).then_some(()) };
                eventually_some(is_counted, TIMEOUT).await.expect(name);
            }
            gateway.assert_counters_balance().await;
            before = gateway.series().await;
        }
        let mut connected = Client::connect(gateway.mqtt_port, &format!("c{client}")).await;
        connected.subscribe(&format!("f/{client}")).await;
        connected
            .send(&publish("plant/7/count", 1, client.to_string().as_bytes()))
            .await;
        connected.expect_bytes(&puback(1)).await;
        connected
            .send(&publish(&format!("f/{client}"), 2, b"x"))
            .await;
        connected.disconnect().await;
    }
    gateway.assert_counters_balance().await;
    let after = gateway.series().await;
    let new: Vec<_> = after.difference(&before).collect();
    println!(
        "{} series before, {} after 50 clients with distinct IDs and topics",
        before.len(),
        after.len()
    );
    assert!(new.is_empty(), "{new:?}");
}
