//! `kill -9` of the broker that a route sends to.

use weida_testkit::{Signal, eventually};

use crate::outages::{Broker, distinct, outward};
use crate::raw_mqtt::{Client, puback, publish};
use crate::world::{Gateway, PATIENCE};

/// Messages on their way at each kill.
const WINDOW: u16 = 40;

async fn send(client: &mut Client, round: u16) {
    for id in 1..=WINDOW {
        client
            .say(&publish("plant/x", id, format!("{round}.{id}").as_bytes()))
            .await;
    }
}

/// Mosquitto acknowledges what it has in memory only, and would lose that by itself. So it is frozen first: all that dies with it is ours to send again.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_3_what_a_killed_broker_had_not_answered_is_sent_again() {
    let mut broker = Broker::start().await;
    let reader = broker.reader("plant/#").await;
    // The session of the reader is on its disk from here on.
    broker.restart().await;
    let gateway = Gateway::run(&outward(&format!("127.0.0.1:{}", broker.port), "")).await;
    gateway
        .metric_reaches(r#"weida_gateway_broker_up{broker="b"}"#, 1.0)
        .await;
    let mut client = Client::connect(gateway.mqtt_port, "counter").await;
    let sent = r#"weida_gateway_mqtt_packets_total{broker="b",type="publish",dir="egress"}"#;
    for round in 1..=5 {
        broker.process.signal(Signal::Stop).unwrap();
        let before = gateway.metric(sent).await.unwrap();
        send(&mut client, round).await;
        gateway.metric_reaches(sent, before + 1.0).await;
        broker.process.kill().unwrap();
        broker.come_back().await;
        for id in 1..=WINDOW {
            client.hears(&puback(id)).await;
        }
        let all = || distinct(&reader) == usize::from(round * WINDOW);
        assert!(eventually(all, PATIENCE).await, "{}", distinct(&reader));
    }
    let (sent, unique) = (gateway.metric(sent).await.unwrap(), 5 * WINDOW);
    println!("{unique} messages through 5 kills, none missing, {sent} sent");
    assert!(
        sent <= f64::from(2 * unique),
        "each message is resent at most once"
    );
    gateway.law_holds().await;
}
