//! Reloads of a running client.

use weida_bridge::Outcome;

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};

/// The session at the broker stays: filters that nobody wants are given up, new ones are asked for, and what was under way goes to the
/// route that has the name now.
#[tokio::test(start_paused = true)]
async fn gateway_7_4_routes_of_a_broker_change_between_two_connections() {
    let fabric = MemoryFabric::new();
    let first = fabric.add_ingress("one", Outcome::Receipt);
    first.stall();
    fabric.add_ingress("gone", Outcome::Receipt);
    let down = fabric.add_egress("down", 8);
    let sources = vec![source("one", "a/#", 1), source("gone", "x/#", 1)];
    let mut world = World::start(broker(), fabric.clone(), sources, vec![sink("down", 1)]);
    let mut peer = world.connected(false).await;
    peer.settle().await;
    // It waits in front of a route that takes nothing.
    peer.publish("a/1", "waits", QoS::AtLeastOnce, 7).await;
    peer.settle().await;
    let unfinished = down.push(envelope("v.1", "open"));
    let open = peer.expect_publish().await;

    let second = fabric.add_ingress("one", Outcome::Receipt);
    let third = fabric.add_ingress("two", Outcome::Receipt);
    let more = fabric.add_egress("more", 8);
    world.reload(
        vec![source("two", "b/#", 1), source("one", "a/#", 1)],
        vec![sink("down", 1), sink("more", 1)],
        &["down"],
    );
    // The connection waits for what is in flight, so that nothing is sent twice.
    peer.settle().await;
    peer.acknowledge(&open).await;
    assert_eq!(unfinished.await, Outcome::Receipt);
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = world.connected(true).await;
    let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
        panic!("expected UNSUBSCRIBE for the removed filter");
    };
    let filters: Vec<_> = unsubscribe.filters.iter().collect();
    assert_eq!(filters.len(), 1);
    assert_eq!(peer.subscribes.len(), 2, "subscribing comes first");
    // As the broker does with what was not acknowledged.
    peer.publish("a/1", "waits", QoS::AtLeastOnce, 7).await;
    peer.publish("b/1", "new", QoS::AtLeastOnce, 8).await;
    assert_eq!(second.next().await.payload, "waits");
    assert_eq!(third.next().await.payload, "new");
    for packet_id in [7, 8] {
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }
    assert_eq!(first.seen(), 0);
    for probe in [&down, &more] {
        let settled = probe.push(envelope("v.2", "shut"));
        let publish = peer.expect_publish().await;
        peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
            .await;
        assert_eq!(settled.await, Outcome::Receipt);
    }
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn changing_the_client_id_needs_a_restart() {
    let fabric = MemoryFabric::new();
    let mut world = World::start(broker(), fabric.clone(), Vec::new(), Vec::new());
    let mut peer = world.connected(false).await;
    let mut next = config(broker(), Vec::new(), Vec::new());
    next.broker.options.mqtt.client_id = Some("other".into());
    let prepared = world.client.prepare(&next, &fabric.context(), Vec::new());
    let error = prepared.err().unwrap();
    assert!(error.needs_restart);
    assert_eq!(error.key.as_deref(), Some("broker.b.mqtt.client_id"));
    peer.settle().await;
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_first_route_of_a_broker_starts_a_stored_session() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let fabric = MemoryFabric::new();
    let mut world = World::start_on(&store, broker(), fabric.clone(), Vec::new(), Vec::new()).await;
    let mut peer = world.connected(false).await;
    peer.settle().await;
    assert!(peer.connect.as_ref().unwrap().clean_start);

    fabric.add_ingress("in", Outcome::Receipt);
    world.reload(vec![source("in", "a/#", 1)], Vec::new(), &[]);
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = world.connected(false).await;
    peer.hear_subscribe().await;
    assert!(!peer.connect.unwrap().clean_start);
    world.kill().await;
    assert!(
        stored(&store)
            .await
            .has_filter("gw", &TopicFilter::parse("a/#").unwrap())
    );
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_is_added_again_reads_what_its_predecessor_stored() {
    let (store, fabric) = (
        Arc::new(MemoryStore::new(1 << 16, 1 << 24)),
        MemoryFabric::new(),
    );
    let (cx, name) = (context(&fabric, Some(&store)), "b".into());
    let (mut first, lease) = lease_broker(&cx, &name).await.unwrap().unwrap();
    first.session("b", "gw").0.lives("b", "gw");
    let error = lease_broker(&cx, &name).await.unwrap_err();
    assert!(error.message.contains("still shutting down"), "{error}");

    let stop = CancellationToken::new();
    stop.cancel();
    lease
        .write(&first.writer, Bodies::default(), stop)
        .await
        .unwrap();
    let (second, _) = lease_broker(&cx, &name).await.unwrap().unwrap();
    assert!(second.client_ids().eq(["gw"]));
}
