//! A misbehaving client must not affect the latency or throughput of others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_engine::config::{Count, Size, Time};
use weida_mqtt::codec::{QoS, Version};
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::common::{Client, ConnectOptions, TestServer, config};

/// Connects a client that measures its own round trips.
async fn probe(server: &TestServer) -> Client {
    let mut client = server.client("probe").await;
    client.subscribe("probe", QoS::AtLeastOnce).await;
    client
}

/// Asserts that, while `load_enabled` turns on the interfering load, throughput stays above 80 %
/// and p99 latency below one second.
///
/// Periods with and without the load alternate, so that other activity on the machine affects both.
/// One of six attempts has to pass.
async fn assert_unaffected(client: &mut Client, load_enabled: &AtomicBool) {
    let mut last = String::new();
    for _ in 0..6 {
        let mut quiet = Vec::new();
        let mut busy = Vec::new();
        for round in 0..10 {
            load_enabled.store(round % 2 == 1, Ordering::Relaxed);
            let round_trips = if round % 2 == 1 {
                &mut busy
            } else {
                &mut quiet
            };
            let until = Instant::now() + Duration::from_millis(80);
            while Instant::now() < until {
                let started = Instant::now();
                client.publish("probe", b"x", QoS::AtMostOnce).await;
                client.next_message().await;
                round_trips.push(started.elapsed());
            }
        }
        busy.sort_unstable();
        let p99 = busy[busy.len() * 99 / 100];
        assert!(p99 < Duration::from_secs(1), "{p99:?}");
        if busy.len() * 10 >= quiet.len() * 8 {
            return;
        }
        last = format!("{} of {} round trips", busy.len(), quiet.len());
    }
    panic!("{last}");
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
    let load_enabled = Arc::new(AtomicBool::new(true));
    let mut tasks = JoinSet::new();
    let addr = server.addr;
    let enabled = Arc::clone(&load_enabled);
    tasks.spawn(async move {
        let mut source = Client::connect(addr, ConnectOptions::v5("source")).await;
        let payload = vec![7; 4096];
        loop {
            if enabled.load(Ordering::Relaxed) {
                for _ in 0..10 {
                    source.publish("flood/0", &payload, QoS::AtMostOnce).await;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    wait_for("copies are dropped", || {
        server.metrics.qos0_dropped.get() > 0
    })
    .await;
    assert_unaffected(&mut probe, &load_enabled).await;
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
    let load_enabled = Arc::new(AtomicBool::new(true));
    let mut tasks = JoinSet::new();
    let addr = server.addr;
    let enabled = Arc::clone(&load_enabled);
    tasks.spawn(async move {
        let mut connections = std::collections::VecDeque::new();
        loop {
            if enabled.load(Ordering::Relaxed) {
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
            }
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    });
    wait_for("connections are rejected", || {
        server.metrics.refused_total() > 20
    })
    .await;
    assert_unaffected(&mut probe, &load_enabled).await;
    tasks.shutdown().await;
}
