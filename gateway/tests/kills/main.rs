//! The real gateway is killed again and again under load. Nothing that it acknowledged is lost, and QoS 2 arrives once.
//! [mqtt 4.3] [mqtt 18 #24]
//!
//! Twenty kills; a hundred with `WEIDA_LONG`.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod client;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use weida_mqtt::codec::QoS;
use weida_testkit::{Process, Ready, eventually};

use client::{Got, Habits, Publisher, Subscriber};

const PATIENCE: Duration = Duration::from_secs(60);

const CONFIGURATION: &str = r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
session_expiry_max = "1h"
mqtt = { queue_messages = 1000000, queue_bytes = "256MiB" }
[[grant]]
who = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[store]
min_free_disk = "0B"
[limits]
max_held_bytes = "1GiB"
[admin]
bind = "127.0.0.1:0"
"##;

/// Starts it on what the last one left; its port is the system's.
async fn start(folder: &Path) -> (Process, SocketAddr) {
    let process = Process::builder(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(["--config", "gateway.toml", "--log-format", "json", "run"])
        .current_dir(folder)
        .ready(Ready::Line("\"ready\"".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let line = process.line("\"listening\"", PATIENCE).await.unwrap();
    let (_, rest) = line.split_once("127.0.0.1:").unwrap();
    let port: String = rest.chars().take_while(char::is_ascii_digit).collect();
    let address = SocketAddr::from(([127, 0, 0, 1], port.parse().unwrap()));
    (process, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenario_11_mqtt_18_24_kills_under_load_lose_and_double_nothing() {
    let long = std::env::var_os("WEIDA_LONG").is_some();
    let kills = if long { 100 } else { 20 };
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
    let (mut process, address) = start(folder.path()).await;
    let (moved, mut place) = watch::channel(address);
    let (stop, stopped) = watch::channel(false);

    // One subscriber is there all the time, the other comes when everything is over.
    let (here, away, shared) = (Got::default(), Got::default(), Got::default());
    let alone = Habits {
        filter: "load/#",
        window: 64,
        flees_after: usize::MAX,
    };
    let reader = Subscriber::new(&mut place, "here", alone, here.clone()).await;
    let late = Subscriber::new(&mut place, "away", alone, away.clone()).await;
    let mut readers = JoinSet::new();
    readers.spawn(reader.run(place.clone()));
    // Two share a subscription. Their windows are full most of the time, and they come and go, so messages move.
    for (name, window, flees_after) in [("one", 1, 200), ("two", 3, 300)] {
        let habits = Habits {
            filter: "$share/g/load/#",
            window,
            flees_after,
        };
        let member = Subscriber::new(&mut place, name, habits, shared.clone()).await;
        readers.spawn(member.run(place.clone()));
    }
    let told = Arc::new(AtomicUsize::new(0));
    let mut publishers = JoinSet::new();
    for number in 0..10 {
        let qos = if number % 2 == 0 {
            QoS::AtLeastOnce
        } else {
            QoS::ExactlyOnce
        };
        let told = Arc::clone(&told);
        let count = move || {
            told.fetch_add(1, Ordering::Relaxed);
        };
        let publisher = Publisher::new(format!("p{number}"), qos);
        publishers.spawn(publisher.run(place.clone(), count, stopped.clone()));
    }
    for kill in 0..kills {
        // At least so much between two kills; where in an exchange each of them hits is left to chance.
        let enough = told.load(Ordering::Relaxed) + 100 + kill % 7;
        let busy = eventually(|| told.load(Ordering::Relaxed) >= enough, PATIENCE).await;
        assert!(busy, "no progress after kill {kill}");
        process.kill().unwrap();
        let (next, address) = start(folder.path()).await;
        process = next;
        moved.send(address).unwrap();
    }
    stop.send(true).unwrap();
    let mut acknowledged = HashMap::new();
    while let Some(publisher) = publishers.join_next().await {
        let (name, qos, count) = publisher.unwrap();
        acknowledged.insert(name, (qos, count));
    }
    let all: u32 = acknowledged.values().map(|(_, count)| count).sum();
    readers.spawn(late.run(place));
    for (who, got) in [("here", here), ("away", away), ("shared", shared)] {
        let there = || got.different.load(Ordering::Relaxed);
        let complete = eventually(|| there() >= all as usize, PATIENCE).await;
        assert!(complete, "{who} got {} of {all}", there());
        let mut numbers: HashMap<_, Vec<u32>> = HashMap::new();
        for (publisher, number) in got.numbers.lock().unwrap().drain(..) {
            numbers.entry(publisher).or_default().push(number);
        }
        for (publisher, (qos, count)) in &acknowledged {
            let mut got = numbers.remove(publisher).unwrap_or_default();
            // Between members there is no order.
            if *qos == QoS::AtLeastOnce || who == "shared" {
                got.sort_unstable();
            }
            if *qos == QoS::AtLeastOnce {
                got.dedup();
            }
            let wanted: Vec<u32> = (0..*count).collect();
            assert_eq!(got, wanted, "{who}, {publisher} at {qos:?}");
        }
    }
    println!("{kills} kills, {all} acknowledged, none missing");
}
