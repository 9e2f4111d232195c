//! Tests of receivers that ask for a topic at a queue-like address.

use std::time::Duration;

use tokio::time::timeout;
use weida_amqp::amqp10::codec::{DeliveryState, Source};
use weida_engine::{MemoryRouteTable, Outcome, Pattern};
use weida_testkit::SteppedClock;

use crate::listener::client::{Client, payload};
use crate::listener::harness::{Harness, TIMEOUT, config};
use crate::listener::receiving::envelope;

fn topic() -> Source {
    Source {
        address: Some("out".into()),
        capabilities: vec!["topic".into()],
        ..Source::default()
    }
}

async fn subscribe(harness: &Harness, credit: u32) -> Client {
    let mut client = Client::connect(harness.addr).await;
    client.receiver_of(0, topic()).await.unwrap();
    client.grant_credit(0, credit).await;
    client
}

#[tokio::test]
async fn message_is_delivered_when_any_subscriber_accepts_its_copy() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut first = subscribe(&harness, 9).await;
    let mut second = subscribe(&harness, 9).await;

    // Only the subscriber that releases its copy gets it again.
    let outcome = out.push(envelope("1"));
    let (id, _) = first.receive().await;
    first.settle(id, DeliveryState::Released).await;
    let (id, message) = first.receive().await;
    assert_eq!(payload(&message), b"1");
    first.settle(id, DeliveryState::Rejected(None)).await;
    let (id, _) = second.receive().await;
    second.settle(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, outcome).await.unwrap(), Outcome::Accepted);

    // While the address has an ordinary receiver, only that one completes a message.
    let mut worker = Client::connect(harness.addr).await;
    worker.receiver(0, "out", 9).await.unwrap();
    let outcome = out.push(envelope("2"));
    for subscriber in [&mut first, &mut second] {
        let (id, message) = subscriber.receive().await;
        assert_eq!(payload(&message), b"2");
        subscriber.settle(id, DeliveryState::Accepted).await;
    }
    let (id, _) = worker.receive().await;
    worker.settle(id, DeliveryState::Released).await;
    assert_eq!(
        timeout(TIMEOUT, outcome).await.unwrap(),
        Outcome::Unavailable
    );
    worker.detach(0, true).await;

    // A message that no subscriber accepts returns to its route.
    let outcome = out.push(envelope("3"));
    first.receive().await;
    second.receive().await;
    first.detach(0, true).await;
    second.detach(0, true).await;
    assert_eq!(
        timeout(TIMEOUT, outcome).await.unwrap(),
        Outcome::Unavailable
    );
    harness.stop().await;
}

#[tokio::test]
async fn full_subscriber_holds_up_the_others_for_a_limited_time() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let _stalled = subscribe(&harness, 0).await;
    let mut reader = subscribe(&harness, 99).await;
    // 32 of these fill a subscriber.
    let large = "x".repeat(63 << 10);
    for number in 0..40 {
        let outcome = out.push(envelope(&large));
        if number == 32 {
            let early = timeout(Duration::from_millis(200), reader.receive()).await;
            assert!(early.is_err(), "the address must wait");
            tokio::time::advance(Duration::from_secs(10)).await;
        }
        let (id, _) = reader.receive().await;
        reader.settle(id, DeliveryState::Accepted).await;
        assert_eq!(timeout(TIMEOUT, outcome).await.unwrap(), Outcome::Accepted);
    }
    assert_eq!(harness.metrics.copies_dropped.get(), 8);
    harness.stop().await;
}

#[tokio::test]
async fn subscribers_of_a_connection_share_a_budget_that_counts_headers() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut stalled = subscribe(&harness, 0).await;
    let mut reader = subscribe(&harness, 99).await;
    for handle in 1..8 {
        stalled.receiver_of(handle, topic()).await.unwrap();
    }
    for number in 0..18 {
        // 16 of these for each of 8 links fill a connection.
        let mut sent = envelope("");
        for name in ["a", "b", "c", "d", "e", "f", "g", "h", "i"] {
            sent.headers.push(name, "x".repeat(7 << 10)).unwrap();
        }
        if number == 17 {
            stalled.receiver_of(8, topic()).await.unwrap();
        }
        let outcome = out.push(sent);
        if number == 16 {
            let early = timeout(Duration::from_millis(200), reader.receive()).await;
            assert!(early.is_err(), "the address must wait");
            tokio::time::advance(Duration::from_secs(10)).await;
        }
        // The new link does not make the address wait again.
        let (id, _) = timeout(Duration::from_secs(9), reader.receive())
            .await
            .unwrap();
        reader.settle(id, DeliveryState::Accepted).await;
        assert_eq!(timeout(TIMEOUT, outcome).await.unwrap(), Outcome::Accepted);
    }
    assert_eq!(harness.metrics.copies_dropped.get(), 8 + 9);
    harness.stop().await;
}

#[tokio::test]
async fn copy_that_keeps_returning_is_resent_with_a_growing_delay() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut failing = subscribe(&harness, 9).await;
    let other = subscribe(&harness, 9).await;
    let outcome = out.push(envelope("1"));
    let (mut id, _) = failing.receive().await;
    for millis in [0, 100, 200] {
        let start = tokio::time::Instant::now();
        failing.settle(id, DeliveryState::Released).await;
        id = failing.receive().await.0;
        assert!(start.elapsed() >= Duration::from_millis(millis));
    }
    failing.settle(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, outcome).await.unwrap(), Outcome::Accepted);
    drop(other);
    harness.stop().await;
}
