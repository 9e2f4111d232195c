//! Tests of a push route under load, with and without connection losses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use weida_engine::Outcome;
use weida_testkit::wait_for;

use crate::common::routes::{Peer, TestTopology, message, with_timeout};
use crate::common::tables::receipt_route;

const MESSAGES: u32 = 10_000;

/// Counts how often each number arrives.
fn count_arrivals(peer: &Peer) -> (Arc<std::sync::Mutex<BTreeMap<u32, u32>>>, JoinSet<()>) {
    let seen = Arc::new(std::sync::Mutex::new(BTreeMap::new()));
    let puller = peer.listener.puller("/sink").unwrap();
    let counts = Arc::clone(&seen);
    let mut reader = JoinSet::new();
    reader.spawn(async move {
        while let Ok(transfer) = puller.recv().await {
            // Skip transfers that were aborted.
            let Ok(payload) = transfer.collect(16).await else {
                continue;
            };
            let number = u32::from_be_bytes(payload[..4].try_into().unwrap());
            *counts.lock().unwrap().entry(number).or_insert(0) += 1;
        }
    });
    (seen, reader)
}

/// Sends numbered messages, and returns the numbers of those that were acknowledged.
async fn send_all(gateway: &TestTopology, messages: u32) -> Vec<u32> {
    let numbered = (0..messages).map(|number| message("plant.1", number.to_be_bytes().to_vec()));
    let outcomes = (0..).zip(gateway.offer("up", numbered).await);
    let acknowledged = outcomes.filter(|(_, outcome)| *outcome == Outcome::Receipt);
    acknowledged.map(|(number, _)| number).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_arrive_exactly_once_without_failures() {
    let peer = Peer::new();
    let (seen, _reader) = count_arrivals(&peer);
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&receipt_route(&peer.url(&binding, "/sink"), "")).await;
    gateway.wait_connected("up").await;
    let acknowledged = tokio::time::timeout(Duration::from_secs(120), send_all(&gateway, MESSAGES));
    assert_eq!(acknowledged.await.unwrap().len(), MESSAGES as usize);
    wait_for("all messages", || {
        seen.lock().unwrap().len() == MESSAGES as usize
    })
    .await;
    assert!(seen.lock().unwrap().values().all(|times| *times == 1));
    let counters = gateway.counters("up");
    assert_eq!(
        (
            counters.delivered,
            counters.indeterminate,
            counters.difference()
        ),
        (u64::from(MESSAGES), 0, 0)
    );
    assert_eq!(counters.duplicates_possible, 0);
}

/// The peer closes the connection repeatedly. Every acknowledged message must arrive, and each
/// duplicate must be counted as a possible duplicate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_losses_lose_no_acknowledged_message() {
    let peer = Peer::new();
    let (seen, _reader) = count_arrivals(&peer);
    let binding = Arc::new(peer.bind(0).await);
    let gateway = TestTopology::start(&receipt_route(
        &peer.url(&binding, "/sink"),
        "max_in_flight = 64",
    ))
    .await;
    gateway.wait_connected("up").await;
    let mut disconnector = JoinSet::new();
    let peer_binding = Arc::clone(&binding);
    let key = gateway.key;
    disconnector.spawn(async move {
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_millis(60)).await;
            peer_binding.disconnect(key);
        }
    });
    let acknowledged = tokio::time::timeout(Duration::from_secs(120), send_all(&gateway, MESSAGES));
    let acknowledged = acknowledged.await.unwrap();
    with_timeout("the disconnects", disconnector.join_all()).await;
    assert_eq!(
        acknowledged.len(),
        MESSAGES as usize,
        "an at-least-once route drops nothing"
    );
    wait_for("all messages", || {
        let seen = seen.lock().unwrap();
        acknowledged.iter().all(|number| seen.contains_key(number))
    })
    .await;
    let twice = seen
        .lock()
        .unwrap()
        .values()
        .filter(|times| **times > 1)
        .count() as u64;
    let counters = gateway.counters("up");
    assert!(
        twice <= counters.duplicates_possible,
        "{twice} messages arrived twice"
    );
    assert!(counters.duplicates_possible <= counters.indeterminate);
    assert_eq!(
        (
            counters.delivered,
            counters.dropped.total(),
            counters.difference()
        ),
        (u64::from(MESSAGES), 0, 0)
    );
}
