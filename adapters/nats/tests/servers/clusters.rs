//! Three servers that keep a stream together, and one after the other dies. [nats 13: leader election]

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::{MemoryFabric, Outcome};
use weida_nats::metrics::LAME_DUCK;
use weida_testkit::eventually;

use crate::with_both;
use crate::world::{
    Client, PATIENCE, Server, Version, World, client_of, cluster_of, consumes, durable, envelope,
    keeps, push, stream,
};

with_both! {
    nats_18_12_nats_19_n17_the_end_of_servers_loses_nothing;
}

const ROUNDS: usize = 3;
const MESSAGES: usize = 500;

async fn nats_18_12_nats_19_n17_the_end_of_servers_loses_nothing(version: Version) {
    let slow_end = "lame_duck_duration: 30s\nlame_duck_grace_period: 1s";
    let mut servers = Server::start_cluster(version, 3, slow_end).await;
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let client = Client(async_nats::connect(urls).await.unwrap());
    for name in ["IN", "OUT"] {
        replicated(&client, name).await;
    }
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let out = fabric.add_egress("out", 64);
    let origin = durable("IN", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'");
    let sink = keeps("out", stream("OUT"));
    let broker = cluster_of(&servers);
    let world = World::start(&broker, fabric, vec![consumes("in", origin)], vec![sink]);
    world.here("in").await;
    for round in 0..ROUNDS {
        let (client, out) = (&client, &out);
        let sends = stream::iter(0..MESSAGES).for_each_concurrent(32, |number| async move {
            let payload = format!("{round}-{number}");
            let message = envelope("out.x", payload.clone());
            client.keep_once("in.x", &payload).await;
            while push(out, message.clone()).await != Outcome::Accepted {
                sleep(Duration::from_millis(20)).await;
            }
        });
        let kills = async {
            sleep(Duration::from_millis(50)).await;
            let leader = leader(client, ["IN", "OUT"][round % 2]).await;
            servers[leader].kill_and_start_again().await;
        };
        timeout(PATIENCE * 2, async { tokio::join!(sends, kills) })
            .await
            .unwrap();
    }
    client.settled("IN", "weida", 0).await;
    assert_eq!(client.kept("OUT").await, (ROUNDS * MESSAGES) as u64);
    assert_eq!(client.kept("IN").await, (ROUNDS * MESSAGES) as u64);
    // A consumer whose server has just returned may not know of the last messages yet.
    let mut arrived = BTreeSet::new();
    while arrived.len() < ROUNDS * MESSAGES
        && let Ok(message) = timeout(PATIENCE, probe.next()).await
    {
        arrived.insert(message.payload);
    }
    assert_eq!(arrived.len(), ROUNDS * MESSAGES, "none is missing");
    world.stop().await;
    a_consumer_is_read_at_another_server(&servers).await;
}

/// The one at which it is read announces its end. [nats 10]
async fn a_consumer_is_read_at_another_server(servers: &[Server]) {
    let client = &client_of(&servers[1]).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let origin = durable("IN", "moves")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'")
        .with("start = 'new'");
    let broker = cluster_of(servers);
    let world = World::start(&broker, fabric, vec![consumes("in", origin)], Vec::new());
    world.here("in").await;
    let sends = |numbers: Range<usize>| {
        stream::iter(numbers).for_each_concurrent(8, move |number| async move {
            client.keep_once("in.x", &number.to_string()).await;
        })
    };
    tokio::join!(sends(0..MESSAGES / 2), servers[0].lame_duck());
    let moves = || world.count(&LAME_DUCK) == 1;
    assert!(eventually(moves, PATIENCE).await);
    sends(MESSAGES / 2..MESSAGES).await;
    client.settled("IN", "moves", 0).await;
    let mut arrived = BTreeSet::new();
    while arrived.len() < MESSAGES
        && let Ok(message) = timeout(PATIENCE, probe.next()).await
    {
        arrived.insert(message.payload);
    }
    assert_eq!(arrived.len(), MESSAGES, "none is missing");
    assert!(probe.seen() <= MESSAGES as u64 + 256, "{}", probe.seen());
    world.stop().await;
}

/// Makes a stream on all three, as soon as they have found each other.
async fn replicated(client: &Client, name: &str) {
    let subject = format!("{}.>", name.to_ascii_lowercase());
    let config =
        json!({ "name": name, "subjects": [subject], "storage": "file", "num_replicas": 3 });
    let until = Instant::now() + PATIENCE;
    loop {
        let what = format!("STREAM.CREATE.{name}");
        let made = client.ask(&what, config.clone()).await;
        if made.get("error").is_none() {
            return;
        }
        assert!(Instant::now() < until, "{made}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Which server leads a stream.
async fn leader(client: &Client, stream: &str) -> usize {
    let until = Instant::now() + PATIENCE;
    loop {
        let info = client
            .ask(&format!("STREAM.INFO.{stream}"), json!({}))
            .await;
        let leader = info["cluster"]["leader"].as_str();
        if let Some(at) = leader.and_then(|name| name.strip_prefix('s')?.parse().ok()) {
            return at;
        }
        assert!(Instant::now() < until, "{info}");
        sleep(Duration::from_millis(50)).await;
    }
}
