//! Tests of `kill -9` on the MQTT broker that a route sends to.

use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, Signal, TIMEOUT, eventually};

use crate::scenario::outages::{Broker, distinct_messages, to_broker_config};

/// The number of messages in flight at each kill.
const WINDOW: u16 = 40;

async fn send(client: &mut Client, round: u16) {
    for id in 1..=WINDOW {
        client
            .send(&publish("plant/x", id, format!("{round}.{id}").as_bytes()))
            .await;
    }
}

/// Mosquitto acknowledges messages that it has only in memory, and would lose those. It is
/// therefore frozen first, so that the kill affects only unacknowledged messages.
#[tokio::test(flavor = "multi_thread")]
async fn messages_unacknowledged_by_a_killed_broker_are_resent() {
    let mut broker = Broker::start().await;
    let reader = broker.reader("plant/#").await;
    // The restart persists the subscriber's session.
    broker.restart().await;
    let gateway = Gateway::run(&to_broker_config(&format!("127.0.0.1:{}", broker.port), "")).await;
    gateway
        .wait_for_metric(r#"weida_gateway_broker_up{broker="b"}"#, 1.0)
        .await;
    let mut client = Client::connect(gateway.mqtt_port, "counter").await;
    let sent = r#"weida_gateway_mqtt_packets_total{broker="b",type="publish",dir="egress"}"#;
    for round in 1..=5 {
        broker.process.signal(Signal::Stop).unwrap();
        let before = gateway.metric(sent).await.unwrap();
        send(&mut client, round).await;
        gateway.wait_for_metric(sent, before + 1.0).await;
        broker.process.kill().unwrap();
        broker.start_again().await;
        for id in 1..=WINDOW {
            client.expect_bytes(&puback(id)).await;
        }
        let has_all = || distinct_messages(&reader) == usize::from(round * WINDOW);
        assert!(
            eventually(has_all, TIMEOUT).await,
            "{}",
            distinct_messages(&reader)
        );
    }
    let sent = gateway.metric(sent).await.unwrap();
    let unique = 5 * WINDOW;
    println!("{unique} messages through 5 kills, none missing, {sent} sent");
    assert!(
        sent <= f64::from(2 * unique),
        "each message is resent at most once"
    );
    gateway.assert_counters_balance().await;
}
