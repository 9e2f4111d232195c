//! Tests against a broker that behaves like Artemis: it has a queue for each subscription.

use std::num::NonZeroU32;

use super::*;
use crate::codec::{MAX_VARINT, Packet, QoS, ReasonCode};

/// The part of a full window that the gateway reads at once.
const WINDOW: u16 = 256;

async fn accept(fixture: &mut Fixture, session_present: bool) -> ScriptedBroker {
    let (_, mut peer) = fixture.next_dial().await;
    peer.accept_with(|connack| {
        connack.session_present = session_present;
        connack.properties.topic_alias_maximum = Some(u16::MAX);
        connack.properties.maximum_packet_bytes = NonZeroU32::new(MAX_VARINT);
    })
    .await;
    peer
}

/// Starts a process with one route per filter.
async fn start(store: &Arc<MemoryStore>, filters: &[&str]) -> (Fixture, Vec<IngressProbe>) {
    let route_table = MemoryRouteTable::new();
    let add = |filter: &&str| route_table.add_ingress(filter, Outcome::Receipt);
    let probes = filters.iter().map(add).collect();
    let sources = filters.iter().map(|it| source(it, it, 1)).collect();
    let fixture = Fixture::start_with_store(store, broker(), route_table, sources, Vec::new());
    (fixture.await, probes)
}

async fn store_with(filters: &[&str]) -> Arc<MemoryStore> {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let (mut fixture, _probes) = start(&store, filters).await;
    accept(&mut fixture, false).await.expect_idle().await;
    fixture.kill().await;
    store
}

/// Sends a window of messages, and expects nothing but their acknowledgements.
async fn fill_window(peer: &mut ScriptedBroker) {
    // They arrive together, because this does not yield.
    tokio::task::unconstrained(async {
        for id in 1..=WINDOW {
            peer.publish("a/1", "", QoS::AtLeastOnce, id).await;
        }
    })
    .await;
    for _ in 0..WINDOW {
        let packet = peer.next().await;
        assert!(matches!(packet, Some(Packet::PubAck(_))), "{packet:?}");
    }
}

async fn expect_nothing(peer: &mut ScriptedBroker) {
    let packet = timeout(Duration::from_secs(100), peer.next()).await;
    assert!(packet.is_err(), "{packet:?}");
}

async fn confirm_unsubscribe(peer: &mut ScriptedBroker, expected: &str) {
    let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
        panic!("expected UNSUBSCRIBE for {expected}");
    };
    let filters = Vec::from_iter(unsubscribe.filters.iter().map(Result::unwrap));
    assert_eq!(filters, [TopicFilter::parse(expected).unwrap()]);
    peer.unsuback(&unsubscribe).await;
}

#[tokio::test(start_paused = true)]
async fn edited_filter_is_unsubscribed_after_its_backlog() {
    let store = store_with(&["a/1"]).await;
    let (mut fixture, probes) = start(&store, &["a/#"]).await;
    let mut peer = accept(&mut fixture, true).await;
    for _ in 0..40 {
        fill_window(&mut peer).await;
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    // The old queue may be waiting for a new connection.
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    drop(peer);
    let mut peer = accept(&mut fixture, true).await;
    probes[0].stall();
    peer.publish("a/1", "", QoS::AtLeastOnce, 1).await;
    expect_nothing(&mut peer).await;
    probes[0].resume();
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    confirm_unsubscribe(&mut peer, "a/1").await;
    assert_eq!(probes[0].seen(), 40 * u64::from(WINDOW) + 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn steady_traffic_does_not_keep_a_removed_filter_subscribed() {
    let store = store_with(&["a/1"]).await;
    let (mut fixture, _probes) = start(&store, &["a/#"]).await;
    let mut peer = accept(&mut fixture, true).await;
    let started = Instant::now();
    // This has the load of 500 small messages per second.
    let payload = "x".repeat(9 * 512);
    for id in (1..=WINDOW).cycle() {
        peer.publish("a/1", &payload, QoS::AtLeastOnce, id).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        match peer.next().await.unwrap() {
            Packet::PubAck(_) => {}
            Packet::Disconnect(_) => {
                drop(peer);
                peer = accept(&mut fixture, true).await;
            }
            Packet::Unsubscribe(_) => break,
            other => panic!("{other:?}"),
        }
        assert!(started.elapsed() < Duration::from_secs(120));
    }
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn wider_filter_replaces_the_subscription_of_another_route() {
    let store = store_with(&["a/1"]).await;
    for is_first in [true, false] {
        let (mut fixture, probes) = start(&store, &["a/1", "a/#"]).await;
        let mut peer = accept(&mut fixture, true).await;
        if is_first {
            confirm_unsubscribe(&mut peer, "a/1").await;
        }
        expect_nothing(&mut peer).await;
        assert_eq!(peer.subscribes.len(), 1);
        peer.publish("a/1", "", QoS::AtLeastOnce, 1).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
        assert_eq!((probes[0].seen(), probes[1].seen()), (1, 1));
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_window_is_followed_by_a_reconnect_if_another_queue_may_wait() {
    for filters in [&["a/1"][..], &["a/1", "b"]] {
        let (mut fixture, _probes) = start(&store_with(filters).await, filters).await;
        let mut peer = accept(&mut fixture, true).await;
        expect_nothing(&mut peer).await;
        fill_window(&mut peer).await;
        if filters.len() > 1 {
            let packet = timeout(Duration::from_secs(5), peer.next()).await;
            assert!(matches!(packet, Ok(Some(Packet::Disconnect(_)))));
            drop(peer);
            peer = accept(&mut fixture, true).await;
        }
        expect_nothing(&mut peer).await;
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn broker_of_3_1_1_that_closes_over_every_message_is_waited_for() {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    route_table.add_route("out", RouteSettings::default());
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let sinks = vec![sink("out", 1)];
    let mut fixture = Fixture::start(broker, route_table.clone(), Vec::new(), sinks);
    let _source = feed(&route_table, "out", &["1", "2", "3"]);
    for _ in 0..40 {
        fixture.accept_connection(true).await.expect_publish().await;
    }
    let mut peer = fixture.accept_connection(true).await;
    while let Ok(publish) = timeout(Duration::from_secs(100), peer.expect_publish()).await {
        peer.acknowledge(&publish).await;
    }
    assert_eq!(route_table.counters("out").delivered, 3);
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn withdrawn_permission_is_recognized_after_a_crash() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    for (code, expected) in [
        (ReasonCode::Success, Outcome::Receipt),
        (ReasonCode::NotAuthorized, Outcome::Uncertain),
        (ReasonCode::NotAuthorized, Outcome::Uncertain),
    ] {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 8);
        let sinks = vec![sink("out", 1)];
        let mut fixture =
            Fixture::start_with_store(&store, broker(), route_table, Vec::new(), sinks).await;
        let mut peer = accept(&mut fixture, true).await;
        let outcome = out.push(envelope("a", "1"));
        let packet_id = peer.expect_publish().await.packet_id.unwrap();
        peer.puback(packet_id, code).await;
        assert_eq!(outcome.await, expected);
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn topic_aliases_are_used_in_neither_direction() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 0));
    let mut peer = accept(&mut fixture, false).await;
    let connect = peer.connect.as_ref().unwrap();
    assert_eq!(connect.properties.topic_alias_maximum, None);
    drop(out.push(envelope("a", "1")).await);
    assert_eq!(peer.expect_publish().await.properties.topic_alias, None);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_the_backlog_is_limited_at_an_unknown_broker() {
    let store = store_with(&["old"]).await;
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let mut broker = broker();
    let sources = vec![source("in", "a", 1)];
    broker.options.mqtt.version = VersionChoice::V311;
    broker.options.mqtt.receive_maximum = Count::new(4);
    let mut fixture =
        Fixture::start_with_store(&store, broker, route_table, sources, Vec::new()).await;
    let mut peer = fixture.accept_connection(true).await;
    let started = Instant::now();
    let payload = "x".repeat(2048);
    loop {
        peer.publish("a", &payload, QoS::AtLeastOnce, 1).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        if let Packet::Unsubscribe(_) = peer.next().await.unwrap() {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(300));
    }
    assert!(started.elapsed() > Duration::from_secs(100));
    fixture.kill().await;
}
