//! Tests with a cluster of three servers that replicate a stream.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use weida_engine::metrics::BROKER_CONNECTS;
use weida_engine::{MemoryRouteTable, Outcome};
use weida_testkit::eventually;

use crate::fixture::{
    Fixture, Server, TIMEOUT, TestClient, Version, cluster_config, connect_client, durable,
    envelope, push, stream, stream_sink, stream_source,
};

const ROUNDS: usize = 3;
const MESSAGES: usize = 500;

/// This needs a current server. When its leader is killed, a stream on nats-server 2.9.10 can lose
/// messages that it has acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_stream_leaders_loses_no_message() {
    // The grace period outlasts the test, so the server never closes a connection itself.
    let lame_duck_config = "lame_duck_duration: 600s\nlame_duck_grace_period: 300s";
    let mut servers = Server::start_cluster(Version::Current, 3, lame_duck_config).await;
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let client = TestClient(async_nats::connect(urls).await.unwrap());
    for name in ["IN", "OUT"] {
        create_replicated_stream(&client, name).await;
    }
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let out = route_table.add_egress("out", 64);
    let from = durable("IN", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'");
    let sink = stream_sink("out", stream("OUT"));
    let broker = cluster_config(&servers);
    let fixture = Fixture::start(
        &broker,
        route_table,
        vec![stream_source("in", from)],
        vec![sink],
    );
    fixture.wait_connected("in").await;
    for round in 0..ROUNDS {
        let client = &client;
        let out = &out;
        let sends = stream::iter(0..MESSAGES).for_each_concurrent(32, |number| async move {
            let payload = format!("{round}-{number}");
            // Messages of one key would be stored again if they had overtaken a lost one.
            let message = envelope(&format!("out.{payload}"), payload.clone());
            client.stream_publish_with_retry("in.x", &payload).await;
            while push(out, message.clone()).await != Outcome::Accepted {
                sleep(Duration::from_millis(20)).await;
            }
        });
        let kills = async {
            // Kill the leader while messages are flowing.
            sleep(Duration::from_millis(50)).await;
            let leader = leader_index(client, ["IN", "OUT"][round % 2]).await;
            servers[leader].kill_and_restart().await;
        };
        timeout(TIMEOUT * 2, async { tokio::join!(sends, kills) })
            .await
            .unwrap();
        wait_until_replicated(client, "weida").await;
    }
    client.wait_for_ack_pending("IN", "weida", 0).await;
    for endpoint in ["STREAM.INFO.IN", "STREAM.INFO.OUT"] {
        let has_each_once = |info: &Value| info["state"]["messages"] == ROUNDS * MESSAGES;
        client.wait_for(endpoint, json!({}), has_each_once).await;
    }
    // A consumer on a server that has just restarted may lag behind the stream.
    let mut arrived = BTreeSet::new();
    while arrived.len() < ROUNDS * MESSAGES
        && let Ok(message) = timeout(TIMEOUT, probe.next()).await
    {
        arrived.insert(message.payload);
    }
    assert_eq!(arrived.len(), ROUNDS * MESSAGES, "none is missing");
    fixture.stop().await;
    assert_consumer_moves_to_another_server(&servers).await;
}

/// The consumer's server enters lame duck mode.
async fn assert_consumer_moves_to_another_server(servers: &[Server]) {
    let client = &connect_client(&servers[1]).await;
    let from = durable("IN", "moves")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'")
        .with("start = 'new'");
    let broker = cluster_config(servers);
    let (fixture, probe) = Fixture::with_source(&broker, stream_source("in", from));
    fixture.wait_connected("in").await;
    wait_until_replicated(client, "moves").await;
    let sends = |numbers: Range<usize>| {
        stream::iter(numbers).for_each_concurrent(8, move |number| async move {
            client
                .stream_publish_with_retry("in.x", &number.to_string())
                .await;
        })
    };
    tokio::join!(sends(0..MESSAGES / 2), servers[0].lame_duck());
    // A request that fails during an election can move the source before the announcement does.
    let has_moved = || fixture.count(&BROKER_CONNECTS) > 1;
    assert!(eventually(has_moved, TIMEOUT).await);
    sends(MESSAGES / 2..MESSAGES).await;
    client.wait_for_ack_pending("IN", "moves", 0).await;
    let mut arrived = BTreeSet::new();
    while arrived.len() < MESSAGES
        && let Ok(message) = timeout(TIMEOUT, probe.next()).await
    {
        arrived.insert(message.payload);
    }
    assert_eq!(arrived.len(), MESSAGES, "none is missing");
    assert!(probe.seen() <= MESSAGES as u64 + 256, "{}", probe.seen());
    fixture.stop().await;
}

/// Creates a stream with three replicas, retrying until the cluster has formed.
async fn create_replicated_stream(client: &TestClient, name: &str) {
    let subject = format!("{}.>", name.to_ascii_lowercase());
    let config =
        json!({ "name": name, "subjects": [subject], "storage": "file", "num_replicas": 3 });
    let is_created = |response: &Value| response.get("error").is_none();
    client
        .wait_for(&format!("STREAM.CREATE.{name}"), config, is_created)
        .await;
}

/// Waits up to 10 s until the streams and `consumer` each have a leader and two current replicas.
///
/// A restarted server accepts clients before it has caught up. Stopping a second server at that
/// point would be a double failure, which three replicas do not tolerate. The wait may time out
/// without failing the test, because the server's replica status is not what is under test.
async fn wait_until_replicated(client: &TestClient, consumer: &str) {
    let is_current = |replica: &Value| replica["current"] == true && replica["lag"].is_null();
    let is_replicated = |info: &Value| {
        let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
        info["cluster"]["leader"].is_string()
            && replicas.filter(|replica| is_current(replica)).count() == 2
    };
    let consumer = format!("CONSUMER.INFO.IN.{consumer}");
    let replicated = async {
        for endpoint in ["STREAM.INFO.IN", "STREAM.INFO.OUT", &consumer] {
            client.wait_for(endpoint, json!({}), is_replicated).await;
        }
    };
    let _: Result<(), _> = timeout(TIMEOUT / 2, replicated).await;
}

/// Returns the index of the stream's leader.
async fn leader_index(client: &TestClient, stream: &str) -> usize {
    let index = |info: &Value| {
        info["cluster"]["leader"]
            .as_str()?
            .strip_prefix('s')?
            .parse()
            .ok()
    };
    let endpoint = format!("STREAM.INFO.{stream}");
    let info = client
        .wait_for(&endpoint, json!({}), |info| index(info).is_some())
        .await;
    index(&info).unwrap()
}
