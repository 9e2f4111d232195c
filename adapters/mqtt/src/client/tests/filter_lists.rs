//! Routes with several filters, at a broker that sends one copy per matching subscription.

use weida_engine::Outcome;

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};
use crate::routes::client::subscription_id;

fn route_with(filters: &[&str]) -> Vec<BrokerSource> {
    let mut route = source("in", "#", 1);
    route.filters = filters
        .iter()
        .map(|text| TopicFilter::parse(text).unwrap())
        .collect();
    vec![route]
}

/// Sends one copy with the Subscription Identifiers of `filters`, and waits for its PUBACK.
async fn deliver(peer: &mut ScriptedBroker, topic: &str, filters: &[&str]) {
    let mut publish = peer::publish(topic, "x", QoS::AtLeastOnce, 1);
    let ids = filters
        .iter()
        .map(|text| subscription_id(&TopicFilter::parse(text).unwrap()));
    publish.properties.subscription_ids = ids.collect();
    peer.write(&Packet::Publish(publish)).await;
    let puback = Packet::PubAck(Ack::new(id(1), ReasonCode::Success));
    assert_eq!(peer.next().await, Some(puback));
}

#[tokio::test(start_paused = true)]
async fn message_matching_several_filters_is_forwarded_once() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let sources = route_with(&["plant/#", "+/alarm"]);
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    assert_eq!(
        (peer.subscribes.len(), fixture.route_table.state_of("in")),
        (2, CONNECTED)
    );

    deliver(&mut peer, "plant/alarm", &["plant/#"]).await;
    deliver(&mut peer, "plant/alarm", &["+/alarm"]).await;
    assert_eq!(probe.seen(), 1);
    deliver(&mut peer, "plant/alarm", &["+/alarm", "plant/#"]).await;
    deliver(&mut peer, "plant/temp", &["plant/#"]).await;
    deliver(&mut peer, "yard/alarm", &["+/alarm"]).await;
    assert_eq!(
        (probe.seen(), fixture.route_table.counters("in").received),
        (4, 4)
    );
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_an_older_filter_survives_adding_one_and_a_restart() {
    for [old, new] in [["plant/#", "+/alarm"], ["+/alarm", "plant/#"]] {
        let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let start = async |filters: &[&str]| {
            Fixture::start_with_store(
                &store,
                broker(),
                route_table.clone(),
                route_with(filters),
                Vec::new(),
            )
            .await
        };
        let mut fixture = start(&[old]).await;
        let mut peer = fixture.accept_connection(false).await;
        peer.expect_idle().await;
        fixture.reload(route_with(&[new, old]), Vec::new(), &[]);
        let mut peer = fixture.accept_connection(true).await;
        peer.expect_idle().await;
        deliver(&mut peer, "plant/alarm", &[old]).await;
        fixture.kill().await;

        let mut fixture = start(&[new, old]).await;
        let mut peer = fixture.accept_connection(true).await;
        peer.expect_idle().await;
        deliver(&mut peer, "plant/alarm", &[old]).await;
        deliver(&mut peer, "plant/alarm", &[new]).await;
        assert_eq!(probe.seen(), 2);

        fixture.reload(route_with(&[new]), Vec::new(), &[]);
        let mut peer = fixture.accept_connection(true).await;
        let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
            panic!("the removed filter is still subscribed");
        };
        assert_eq!(unsubscribe.filters.iter().count(), 1);
        deliver(&mut peer, "plant/alarm", &[new]).await;
        assert_eq!(probe.seen(), 3);
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_filter_does_not_hide_the_copies_of_another() {
    for [refused, granted] in [["plant/#", "+/alarm"], ["+/alarm", "plant/#"]] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let mut fixture = Fixture::start(
            broker(),
            route_table,
            route_with(&[granted, refused]),
            Vec::new(),
        );
        let mut peer = fixture.accept_connection(false).await;
        let first = peer.expect_subscribe().await;
        let second = peer.expect_subscribe().await;
        peer.suback(&first, vec![ReasonCode::GrantedQos1]).await;
        deliver(&mut peer, "plant/alarm", &[granted]).await;
        peer.suback(&second, vec![ReasonCode::NotAuthorized]).await;
        deliver(&mut peer, "plant/alarm", &[granted]).await;
        drop(peer);

        // The backlog arrives before the broker acknowledges the new subscriptions.
        let mut peer = fixture.accept_connection(true).await;
        deliver(&mut peer, "plant/alarm", &[granted]).await;
        assert_eq!(probe.seen(), 3);
        fixture.kill().await;
    }
}
