//! Recovery after a destination was unavailable.

use weida_testkit::eventually;

use crate::counting_peer::Peer;
use crate::raw_mqtt::{Client, publish};
use crate::world::{Gateway, PATIENCE, common};

/// The queue of a route is full and its sources stand still; when the destination returns everything moves again, and nobody did
/// anything about it.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_6_a_full_queue_empties_by_itself() {
    const EACH: u16 = 50;
    let mut peer = Peer::start().await;
    peer.leave().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = common(&format!(
        r##"
[[route]]
name = "readings"
from = {{ listen = "mqtt", filter = "plant/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
in_flight = 10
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
            connected.say(&packet).await;
        }
        clients.push(connected);
    }
    let queued = r#"weida_gateway_route_queued{route="readings"}"#;
    gateway.metric_reaches(queued, 100.0).await;
    let held = gateway.metric(queued).await.unwrap();
    assert!(held <= 101.0, "{held} in a queue of 100");
    peer.come_back().await;
    let all = usize::from(EACH) * clients.len();
    let arrived = eventually(|| peer.distinct() == all, PATIENCE).await;
    println!(
        "{held} of {all} were in the queue, {} arrived",
        peer.distinct()
    );
    assert!(arrived, "{} of {all}", peer.distinct());
    gateway.law_holds().await;
}
