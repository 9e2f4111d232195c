//! Recovery after a destination was unavailable.

use weida_compat_tests::counting_peer::Peer;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, publish};
use weida_testkit::{Gateway, TIMEOUT, eventually};

/// The route applies backpressure while its destination is down, and recovers without intervention.
#[tokio::test(flavor = "multi_thread")]
async fn full_route_recovers_when_its_destination_returns() {
    const EACH: u16 = 50;
    let mut peer = Peer::start().await;
    peer.stop().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = base_config(&format!(
        r##"
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
overflow = "block"
max_in_flight = 10
buffer = {{ messages = 90 }}
"##
    ));
    let gateway = Gateway::run(&text).await;
    let mut clients = Vec::new();
    for client in 0..10 {
        let mut connected = Client::connect(gateway.mqtt_port, &format!("c{client}")).await;
        for id in 1..=EACH {
            let number = (client * EACH + id).to_string();
            let packet = publish("plant/7/count", id, number.as_bytes());
            connected.send(&packet).await;
        }
        clients.push(connected);
    }
    let queued = r#"weida_gateway_route_queued{route="readings"}"#;
    gateway.wait_for_metric(queued, 100.0).await;
    let queued_count = gateway.metric(queued).await.unwrap();
    assert!(queued_count <= 101.0, "{queued_count} in a queue of 100");
    peer.restart().await;
    let all = usize::from(EACH) * clients.len();
    let arrived = eventually(|| peer.distinct() == all, TIMEOUT).await;
    println!(
        "{queued_count} of {all} were in the queue, {} arrived",
        peer.distinct()
    );
    assert!(arrived, "{} of {all}", peer.distinct());
    gateway.assert_counters_balance().await;
}
