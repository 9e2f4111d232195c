//! A misbehaving client must not hold up others.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_engine::config::{Count, Size, Time};
use weida_mqtt::codec::{QoS, Version};
use weida_mqtt::metrics::CloseCause;

use crate::common::{Client, ConnectOptions, TestServer, config};

/// Connects a client that measures its own round trips.
async fn probe(server: &TestServer) -> Client {
    let mut client = server.client("probe").await;
    client.subscribe("probe", QoS::AtLeastOnce).await;
    client
}

/// Makes round trips until the counter of the interfering load has grown by `growth`. Each must take
/// less than a second.
async fn assert_unaffected(client: &mut Client, counter: impl Fn() -> u64, growth: u64) {
    let goal = counter() + growth;
    let deadline = Instant::now() + Duration::from_secs(30);
    while counter() < goal {
        let started = Instant::now();
        assert!(started < deadline, "the load has stopped");
        client.publish("probe", b"x", QoS::AtMostOnce).await;
        client.next_message().await;
        let round_trip = started.elapsed();
        assert!(round_trip < Duration::from_secs(1), "{round_trip:?}");
    }
}

/// The flood is paced so that the CPU is not the bottleneck.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_reader_does_not_affect_other_clients() {
    let mut config = config();
    config.listeners[0].options.mqtt.write_buffer = Size::new(256 << 10);
    let server = TestServer::with_config(config).await;
    let mut probe = probe(&server).await;
    let mut stalled = server.client("lazy").await;
    stalled.subscribe("flood/#", QoS::AtLeastOnce).await;
    let mut tasks = JoinSet::new();
    let addr = server.addr;
    tasks.spawn(async move {
        let mut source = Client::connect(addr, ConnectOptions::v5("source")).await;
        let payload = vec![7; 4096];
        loop {
            for _ in 0..10 {
                source.publish("flood/0", &payload, QoS::AtMostOnce).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    let dropped = || server.metrics.qos0_dropped.get();
    assert_unaffected(&mut probe, dropped, 1000).await;
    tasks.shutdown().await;
    assert_eq!(
        server.metrics.closed(CloseCause::WriteStall).get(),
        0,
        "the 30 s write stall timeout has not passed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_flood_does_not_affect_other_clients() {
    let mut config = config();
    config.limits.max_handshakes = Count::new(20);
    config.listeners[0].common.handshake_timeout = Some(Time::new(500));
    let server = TestServer::with_config(config).await;
    let mut probe = probe(&server).await;
    let mut tasks = JoinSet::new();
    let addr = server.addr;
    tasks.spawn(async move {
        let mut connections = std::collections::VecDeque::new();
        loop {
            let mut attacker = Client::open(addr, Version::V5).await;
            if connections.len() % 2 == 0 {
                attacker
                    .send_hex("10 0e 0004 4d515454 05 02 003c 00 0001")
                    .await;
            }
            connections.push_back(attacker);
            if connections.len() > 200 {
                connections.pop_front();
            }
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    });
    let refused = || server.metrics.refused_total();
    assert_unaffected(&mut probe, refused, 200).await;
    tasks.shutdown().await;
}
