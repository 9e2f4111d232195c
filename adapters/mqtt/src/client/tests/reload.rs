//! Reloads of a running client.

use weida_engine::Outcome;

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode, TopicFilter};

/// The session is kept. Removed filters are unsubscribed, new ones are subscribed, and redelivered
/// messages go to the new route of the same name.
#[tokio::test(start_paused = true)]
async fn reload_changes_routes_and_keeps_the_session() {
    let route_table = MemoryRouteTable::new();
    let first = route_table.add_ingress("one", Outcome::Receipt);
    first.stall();
    route_table.add_ingress("gone", Outcome::Receipt);
    let down = route_table.add_egress("down", 8);
    let sources = vec![source("one", "a/#", 1), source("gone", "x/#", 1)];
    let mut fixture = Fixture::start(
        broker(),
        route_table.clone(),
        sources,
        vec![sink("down", 1)],
    );
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    // This message is queued for the stalled route.
    peer.publish("a/1", "waits", QoS::AtLeastOnce, 7).await;
    peer.expect_idle().await;
    let unfinished = down.push(envelope("v.1", "open"));
    let open = peer.expect_publish().await;

    let second = route_table.add_ingress("one", Outcome::Receipt);
    let third = route_table.add_ingress("two", Outcome::Receipt);
    let more = route_table.add_egress("more", 8);
    fixture.reload(
        vec![source("two", "b/#", 1), source("one", "a/#", 1)],
        vec![sink("down", 1), sink("more", 1)],
        &["down"],
    );
    // The connection waits for what is in flight, so that nothing is sent twice.
    peer.expect_idle().await;
    peer.acknowledge(&open).await;
    assert_eq!(unfinished.await, Outcome::Receipt);
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = fixture.accept_connection(true).await;
    let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
        panic!("expected UNSUBSCRIBE for the removed filter");
    };
    let filters: Vec<_> = unsubscribe.filters.iter().collect();
    assert_eq!(filters.len(), 1);
    assert_eq!(peer.subscribes.len(), 2, "SUBSCRIBE precedes UNSUBSCRIBE");
    // The broker redelivers the unacknowledged message.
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
        let outcome = probe.push(envelope("v.2", "shut"));
        let publish = peer.expect_publish().await;
        peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
            .await;
        assert_eq!(outcome.await, Outcome::Receipt);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reload_with_the_same_filters_keeps_the_connection_and_the_order() {
    let route_table = MemoryRouteTable::new();
    let other = route_table.add_ingress("other", Outcome::Receipt);
    let mut edited = vec![route_table.add_ingress("edited", Outcome::Receipt)];
    edited[0].stall();
    let mut sources = vec![source("other", "a", 0), source("edited", "b", 1)];
    let mut fixture = Fixture::start(broker(), route_table.clone(), sources.clone(), Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    for packet_id in 1..=2 {
        let payload = packet_id.to_string();
        peer.publish("b", &payload, QoS::AtLeastOnce, packet_id)
            .await;
        peer.expect_idle().await;
        edited.push(route_table.add_ingress("edited", Outcome::Receipt));
        sources.reverse();
        fixture.reload(sources.clone(), Vec::new(), &["other"]);
        peer.expect_idle().await;
        peer.publish("a", &payload, QoS::AtMostOnce, 0).await;
        assert_eq!(other.next().await.payload, payload);
    }
    peer.publish("b", "3", QoS::AtLeastOnce, 3).await;
    peer.expect_idle().await;
    assert!(edited.iter().all(|probe| probe.seen() == 0));
    edited[0].resume();
    for (probe, packet_id) in edited.iter().zip(1..) {
        assert_eq!(probe.next().await.payload, packet_id.to_string());
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }

    let out = route_table.add_egress("out", 8);
    fixture.reload(sources, vec![sink("out", 1)], &["other", "edited"]);
    let outcome = out.push(envelope("c", "new"));
    let publish = peer.expect_publish().await;
    peer.acknowledge(&publish).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    assert_eq!(peer.subscribes.len(), 2);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn message_in_flight_during_a_reload_is_not_overtaken() {
    for outcome in [Outcome::Receipt, Outcome::Unavailable] {
        let route_table = MemoryRouteTable::new();
        let old = route_table.add_ingress("one", outcome.clone());
        old.hold();
        let sources = |name| vec![source(name, "a/#", 1)];
        let mut fixture = Fixture::start(broker(), route_table.clone(), sources("one"), Vec::new());
        let mut peer = fixture.accept_connection(false).await;
        peer.expect_idle().await;
        peer.publish("a/1", "first", QoS::AtLeastOnce, 1).await;
        peer.expect_idle().await;
        assert_eq!(old.held(), 1);

        let new = route_table.add_ingress("one", Outcome::Receipt);
        let mut renamed = sources("one");
        renamed[0].route.name = "renamed".into();
        renamed[0].filters.push(TopicFilter::parse("b").unwrap());
        fixture.reload(renamed, Vec::new(), &[]);
        assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
        let mut peer = fixture.accept_connection(true).await;
        peer.expect_idle().await;
        let mut redelivery = peer::publish("a/1", "first", QoS::AtLeastOnce, 1);
        redelivery.dup = true;
        peer.write(&Packet::Publish(redelivery)).await;
        peer.publish("a/1", "second", QoS::AtLeastOnce, 2).await;
        peer.expect_idle().await;
        assert_eq!(new.seen(), 0);

        old.release_all();
        if outcome == Outcome::Unavailable {
            assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
            peer = fixture.accept_connection(true).await;
            peer.expect_idle().await;
            for (payload, packet_id) in [("first", 1), ("second", 2)] {
                peer.publish("a/1", payload, QoS::AtLeastOnce, packet_id)
                    .await;
            }
            assert_eq!(new.next().await.payload, "first");
        }
        assert_eq!(new.next().await.payload, "second");
        for packet_id in [1, 2] {
            let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
            assert_eq!(peer.next().await, Some(puback));
        }
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn changing_the_client_id_needs_a_restart() {
    let route_table = MemoryRouteTable::new();
    let mut fixture = Fixture::start(broker(), route_table.clone(), Vec::new(), Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    let mut next = config(broker(), Vec::new(), Vec::new());
    next.broker.options.mqtt.client_id = Some("other".into());
    let prepared = fixture.client.prepare(&next, &route_table.context(), &[]);
    let error = prepared.err().unwrap();
    assert!(error.needs_restart);
    assert_eq!(error.key.as_deref(), Some("broker.b.mqtt.client_id"));
    peer.expect_idle().await;
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_first_route_of_a_broker_starts_a_stored_session() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let route_table = MemoryRouteTable::new();
    let mut fixture = Fixture::start_with_store(
        &store,
        broker(),
        route_table.clone(),
        Vec::new(),
        Vec::new(),
    )
    .await;
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    assert!(peer.connect.as_ref().unwrap().clean_start);

    route_table.add_ingress("in", Outcome::Receipt);
    fixture.reload(vec![source("in", "a/#", 1)], Vec::new(), &[]);
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_subscribe().await;
    assert!(!peer.connect.unwrap().clean_start);
    fixture.kill().await;
    let stored = load_stored_broker(&store).await;
    assert_eq!(stored.sessions[0].filters[0].filter, "a/#");
}

#[tokio::test(start_paused = true)]
async fn re_added_broker_restores_its_stored_session() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let route_table = MemoryRouteTable::new();
    let cx = context(&route_table, Some(&store));
    let name = "b".into();
    let (mut first, lease) = lease_broker(&cx, &name).await.unwrap().unwrap();
    first.session("b", "gw").0.save_session(Vec::new());
    let error = lease_broker(&cx, &name).await.unwrap_err();
    assert!(error.message.contains("still shutting down"), "{error}");

    let stop = CancellationToken::new();
    stop.cancel();
    lease
        .write(&first.writer, BodyRefCounts::default(), stop)
        .await
        .unwrap();
    let (second, _) = lease_broker(&cx, &name).await.unwrap().unwrap();
    assert_eq!(second.sessions[0].row.client_id, "gw");
}
