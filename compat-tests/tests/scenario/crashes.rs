//! `kill -9` on either side of a route to a broker. [gateway 17 (3, 11)]

use weida_testkit::{Signal, eventually};

use crate::outages::{Broker, distinct, outward};
use crate::raw_mqtt::{Client, puback, publish};
use crate::world::{Gateway, PATIENCE, is_long};

/// Messages on their way at each kill.
const WINDOW: u16 = 40;

async fn send(client: &mut Client, round: u16) {
    for id in 1..=WINDOW {
        client
            .say(&publish("plant/x", id, format!("{round}.{id}").as_bytes()))
            .await;
    }
}

/// One data folder through all kills; the broker is away for the first `away` of them.
async fn killed_often(overflow: &str, away: u16) {
    let kills = if is_long() { 100 } else { 20 };
    let mut broker = Broker::start().await;
    let reader = broker.reader("plant/#").await;
    broker.process.stop(PATIENCE).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let more = format!("overflow = '{overflow}'\n[store]\nmin_free_disk = '0B'");
    let address = format!("127.0.0.1:{}", broker.port);
    let start = async || Gateway::run_in(folder.path().to_owned(), &outward(&address, &more)).await;
    let mut acknowledged = Vec::new();
    for round in 0..kills {
        if round == away {
            broker.come_back().await;
        }
        let mut gateway = start().await;
        let mut client = Client::connect(gateway.mqtt_port, "counter").await;
        send(&mut client, round).await;
        for id in 1..=1 + round * 7 % WINDOW {
            client.hears(&puback(id)).await;
            acknowledged.push(format!("got {round}.{id}"));
        }
        gateway.process.kill().unwrap();
    }
    let _last = start().await;
    let missing = || {
        let got: std::collections::BTreeSet<_> = reader.stdout().into_iter().collect();
        acknowledged
            .iter()
            .filter(|it| !got.contains(*it))
            .collect::<Vec<_>>()
    };
    assert!(
        eventually(|| missing().is_empty(), PATIENCE).await,
        "{:?}",
        missing()
    );
    crate::world::report(
        &format!("{kills} kills of the gateway on a route"),
        &format!("{} acknowledged, none missing", acknowledged.len()),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scenario_11_a_route_that_blocks_loses_nothing_acknowledged() {
    killed_often("block", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scenario_11_a_route_that_spills_loses_nothing_acknowledged() {
    killed_often("spill", 10).await;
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
    assert!(sent <= f64::from(2 * unique), "each once more at most");
    gateway.law_holds().await;
}
