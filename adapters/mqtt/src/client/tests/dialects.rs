//! Tests of Mosquitto's bridge protocol, MQTT 3.1 and the limits of cloud brokers.

use weida_engine::Refusal;
use weida_engine::config::Size;

use super::*;
use crate::codec::{Connect, Packet, ReasonCode, Version};

fn bridge(version: VersionChoice) -> Fixture {
    let mut broker = broker();
    broker.options.mqtt.version = version;
    broker.options.mqtt.bridge = Some(true);
    Fixture::start(broker, MemoryRouteTable::new(), Vec::new(), Vec::new())
}

fn describe(connect: &Connect) -> String {
    let version = match (connect.version, connect.legacy) {
        (Version::V5, _) => "5",
        (Version::V311, false) => "3.1.1",
        (Version::V311, true) => "3.1",
    };
    let bridge = if connect.bridge { " bridge" } else { "" };
    let will = if connect.will.is_some() { " will" } else { "" };
    format!("{version}{bridge}{will}")
}

#[tokio::test(start_paused = true)]
async fn falls_back_until_the_broker_accepts_and_remembers_the_result() {
    let all = [
        "5",
        "3.1.1 bridge will",
        "3.1.1 bridge",
        "3.1.1",
        "3.1 bridge will",
        "3.1 bridge",
        "3.1",
    ];
    for sends_connack in [true, false] {
        let mut fixture = bridge(VersionChoice::Auto);
        let mut seen = Vec::new();
        let mut is_confirming = false;
        loop {
            let (_, mut peer) = fixture.next_dial().await;
            seen.push(describe(&peer.expect_connect().await));
            if seen.last().unwrap() == "3.1" {
                peer.write_raw(&[0x20, 2, 0, 0]).await;
                if sends_connack || is_confirming {
                    break;
                }
                is_confirming = true;
                seen.clear();
            } else if sends_connack {
                peer.write_raw(&[0x20, 2, 0, 1]).await;
            }
        }
        seen.dedup();
        assert_eq!(seen, all);
        let peer = fixture.accept_connection(false).await;
        assert_eq!(describe(&peer.connect.unwrap()), "3.1");
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_behind_a_proxy_keeps_the_bridge_bit() {
    let mut fixture = bridge(VersionChoice::V311);
    fixture
        .accept_connection(false)
        .await
        .expect_publish()
        .await;
    for _ in 0..10 {
        assert!(fixture.next_dial().await.1.expect_connect().await.bridge);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn notification_reports_the_state_of_the_connection() {
    let mut fixture = bridge(VersionChoice::V311);
    let mut peer = fixture.accept_connection(false).await;
    let will = peer.connect.clone().unwrap().will.unwrap();
    assert_eq!(will.topic.as_str(), "$SYS/broker/connection/gw/state");
    assert_eq!((&will.payload[..], will.retain), (&b"0"[..], true));
    for expected in ["1", "0"] {
        let state = peer.expect_publish().await;
        assert_eq!((&state.topic, state.retain), (&will.topic, true));
        assert_eq!(state.payload, expected);
        fixture.stop.cancel();
    }
    drop(peer);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn broker_that_rejects_the_notification_gets_a_connection_without_it() {
    for rejects_will in [true, false] {
        let mut broker = broker();
        broker.options.mqtt.notifications = Some(true);
        let mut fixture = Fixture::start(broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
        if rejects_will {
            let (_, mut peer) = fixture.next_dial().await;
            peer.refuse(ReasonCode::NotAuthorized).await;
        } else {
            for _ in 0..2 {
                fixture
                    .accept_connection(false)
                    .await
                    .expect_publish()
                    .await;
            }
        }
        let mut peer = fixture.accept_connection(false).await;
        peer.expect_idle().await;
        assert_eq!(describe(&peer.connect.unwrap()), "5");
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn packets_have_at_most_eight_filters() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let filters = (0..9).map(|n| TopicFilter::parse(&format!("$aws/things/{n}/#")).unwrap());
    let nine = BrokerSource {
        filters: filters.collect(),
        ..source("in", "a", 1)
    };
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let mut fixture = Fixture::start(broker, route_table, vec![nine], Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    let sizes = peer.subscribes.iter().map(|packet| packet.filters.count());
    assert_eq!(sizes.collect::<Vec<_>>(), [8, 1]);

    fixture.reload(vec![source("in", "a", 1)], Vec::new(), &[]);
    while peer.next().await.is_some() {}
    drop(peer);
    let mut peer = fixture.accept_connection(true).await;
    for expected in [8, 1] {
        let Some(Packet::Unsubscribe(packet)) = peer.next().await else {
            panic!("no UNSUBSCRIBE");
        };
        assert_eq!(packet.filters.iter().count(), expected);
    }
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn message_above_the_configured_packet_size_is_rejected_without_disconnecting() {
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    broker.options.mqtt.max_packet_bytes = Some(Size::new(1024));
    let (mut fixture, out) = Fixture::with_sink(broker, sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    let large = out.push(envelope("a", &"x".repeat(1024)));
    assert_eq!(large.await, Outcome::Refused(Refusal::TooLarge));
    let _small = out.push(envelope("a", "small"));
    assert_eq!(peer.expect_publish().await.payload, "small");
    fixture.kill().await;
}
