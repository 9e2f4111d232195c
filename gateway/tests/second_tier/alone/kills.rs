//! Kills a real gateway repeatedly under load. No acknowledged message may be lost, and QoS 2
//! messages must arrive exactly once.
//!
//! The test kills it 20 times, or 100 times if `WEIDA_LONG` is set.

mod client;
mod queues;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;
use tokio::task::JoinSet;
use weida_mqtt::codec::QoS;
use weida_testkit::{Gateway, Process, TIMEOUT, eventually};

use client::{Publisher, ReceivedMessages, Subscriber, SubscriberOptions};

const CONFIGURATION: &str = r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
session_expiry_max = "1h"
mqtt = { queue_messages = 1000000, queue_bytes = "256MiB" }
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[store]
min_free_disk = "0B"
[limits]
max_held_bytes = "1GiB"
[admin]
bind = "127.0.0.1:0"
"##;

/// Starts a gateway on the existing data in `folder`, and returns it with the port that the system
/// chose.
async fn start(folder: &Path) -> (Process, SocketAddr) {
    let gateway = Gateway::builder_in(folder)
        .ready_within(TIMEOUT)
        .start()
        .await;
    let address = gateway.mqtt_address();
    (gateway.process, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_under_load_cause_no_loss_and_no_qos2_duplicates() {
    let long = std::env::var_os("WEIDA_LONG").is_some();
    let kills = if long { 100 } else { 20 };
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
    let (mut process, address) = start(folder.path()).await;
    let (address_tx, mut gateway_address) = watch::channel(address);
    let (stop, stopped) = watch::channel(false);

    // One subscriber stays connected. The other reconnects only at the end.
    let online = ReceivedMessages::default();
    let offline = ReceivedMessages::default();
    let shared = ReceivedMessages::default();
    let unshared = SubscriberOptions {
        filter: "load/#",
        window: 64,
        disconnect_after: usize::MAX,
    };
    let reader = Subscriber::new(&mut gateway_address, "here", unshared, online.clone()).await;
    let late = Subscriber::new(&mut gateway_address, "away", unshared, offline.clone()).await;
    let mut readers = JoinSet::new();
    readers.spawn(reader.run(gateway_address.clone()));
    // Two members share a subscription. Their windows are usually full and they reconnect often, so
    // messages move between them.
    for (name, window, disconnect_after) in [("one", 1, 200), ("two", 3, 300)] {
        let options = SubscriberOptions {
            filter: "$share/g/load/#",
            window,
            disconnect_after,
        };
        let member = Subscriber::new(&mut gateway_address, name, options, shared.clone()).await;
        readers.spawn(member.run(gateway_address.clone()));
    }
    let acked = Arc::new(AtomicUsize::new(0));
    let mut publishers = JoinSet::new();
    for number in 0..10 {
        let qos = if number % 2 == 0 {
            QoS::AtLeastOnce
        } else {
            QoS::ExactlyOnce
        };
        let acked = Arc::clone(&acked);
        let count = move || {
            acked.fetch_add(1, Ordering::Relaxed);
        };
        let publisher = Publisher::new(format!("p{number}"), qos);
        publishers.spawn(publisher.run(gateway_address.clone(), count, stopped.clone()));
    }
    for kill in 0..kills {
        // Wait for some progress between kills. Each kill hits a random point of an exchange.
        let target = acked.load(Ordering::Relaxed) + 100 + kill % 7;
        let busy = eventually(|| acked.load(Ordering::Relaxed) >= target, TIMEOUT).await;
        assert!(busy, "no progress after kill {kill}");
        process.kill().unwrap();
        let (next, address) = start(folder.path()).await;
        process = next;
        address_tx.send(address).unwrap();
    }
    stop.send(true).unwrap();
    let mut acknowledged = HashMap::new();
    while let Some(publisher) = publishers.join_next().await {
        let (name, qos, count) = publisher.unwrap();
        acknowledged.insert(name, (qos, count));
    }
    let all: u32 = acknowledged.values().map(|(_, count)| count).sum();
    readers.spawn(late.run(gateway_address));
    for (subscriber, received) in [("here", online), ("away", offline), ("shared", shared)] {
        let received_count = || received.distinct.load(Ordering::Relaxed);
        let complete = eventually(|| received_count() >= all as usize, TIMEOUT).await;
        assert!(complete, "{subscriber} got {} of {all}", received_count());
        let mut numbers: HashMap<_, Vec<u32>> = HashMap::new();
        for (publisher, number) in received.numbers.lock().unwrap().drain(..) {
            numbers.entry(publisher).or_default().push(number);
        }
        for (publisher, (qos, count)) in &acknowledged {
            let mut sequence = numbers.remove(publisher).unwrap_or_default();
            // A shared subscription does not preserve order.
            if *qos == QoS::AtLeastOnce || subscriber == "shared" {
                sequence.sort_unstable();
            }
            if *qos == QoS::AtLeastOnce {
                sequence.dedup();
            }
            let expected: Vec<u32> = (0..*count).collect();
            assert_eq!(sequence, expected, "{subscriber}, {publisher} at {qos:?}");
        }
    }
    println!("{kills} kills, {all} acknowledged, none missing");
}
