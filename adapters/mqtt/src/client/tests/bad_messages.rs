//! Tests that a message over which a broker closes the connection costs only itself.

use weida_engine::{DropCause, Outcome};

use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};
use crate::config::VersionChoice;

const NOT_AUTHORIZED: &[u8] = b"\xe0\x01\x87";

#[tokio::test(start_paused = true)]
async fn topic_of_more_than_200_levels_is_not_sent() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    let too_deep = out.push(envelope(&["a"; 201].join("."), "1"));
    let _deepest = out.push(envelope(&["a"; 200].join("."), "2"));
    assert_eq!(peer.expect_publish().await.payload, "2");
    assert_eq!(too_deep.await, Outcome::Dropped(DropCause::NameTooLong));
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn denials_cause_no_delay_until_the_broker_refuses_a_login() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let deny = async |mut peer: ScriptedBroker, number: u32| {
        let outcome = out.push(envelope(&format!("lab.{number}"), "1"));
        let packet_id = peer.expect_publish().await.packet_id.unwrap();
        peer.puback(packet_id, ReasonCode::NotAuthorized).await;
        peer.write_raw(NOT_AUTHORIZED).await;
        assert_eq!(outcome.await, Outcome::Dropped(DropCause::NotAuthorized));
    };
    let start = Instant::now();
    for number in 0..50 {
        deny(fixture.accept_connection(true).await, number).await;
    }
    let (_, mut peer) = fixture.next_dial().await;
    assert!(start.elapsed().is_zero());
    peer.refuse(ReasonCode::Banned).await;

    let mut peer = fixture.accept_connection(true).await;
    let start = Instant::now();
    for number in 50..61 {
        deny(peer, number).await;
        peer = fixture.accept_connection(true).await;
        assert_eq!(start.elapsed().is_zero(), number < 60);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn disconnects_that_no_message_explains_back_off_after_ten() {
    let (mut fixture, _out) = Fixture::with_sink(broker(), sink("out", 1));
    let start = Instant::now();
    for attempt in 0..12 {
        let mut peer = fixture.accept_connection(false).await;
        assert_eq!(start.elapsed().is_zero(), attempt <= 10);
        peer.write_raw(NOT_AUTHORIZED).await;
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn many_poison_messages_hardly_delay_the_others() {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    route_table.add_route("out", RouteSettings::default());
    let sinks = vec![sink("out", 1)];
    let mut fixture = Fixture::start(broker(), route_table.clone(), Vec::new(), sinks);
    let bad = (0..40).map(|number| envelope(&format!("bad.{number}"), "1"));
    let _source = feed_envelopes(&route_table, "out", bad.chain([envelope("good", "1")]));
    let start = Instant::now();
    loop {
        let mut peer = fixture.accept_connection(true).await;
        if peer.expect_publish().await.topic.as_str() == "good" {
            break;
        }
    }
    assert!(start.elapsed().as_secs() < 5, "{:?}", start.elapsed());
    fixture.kill().await;
}

/// A full MQTT 3.1.1 broker closes the connection at every message.
#[tokio::test(start_paused = true)]
async fn v311_broker_that_accepts_nothing_keeps_the_backoff() {
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", RouteSettings::default());
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let sinks = vec![sink("out", 1)];
    let mut fixture = Fixture::start(broker, route_table.clone(), Vec::new(), sinks);
    let _source = feed(&route_table, "out", &["1"]);
    let start = Instant::now();
    for _ in 0..20 {
        fixture.accept_connection(true).await.expect_publish().await;
    }
    assert!(start.elapsed().as_secs() > 20, "{:?}", start.elapsed());
    fixture.kill().await;
}

/// Azure Event Grid closes the connection at a negative PUBACK.
#[tokio::test(start_paused = true)]
async fn broker_that_closes_at_a_negative_acknowledgement_gets_no_more() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "a", 1));
    probe.set_outcome(Outcome::Expired);
    let negative = ReasonCode::ImplementationSpecificError;
    for (code, open_secs) in [(negative, 5), (negative, 0), (ReasonCode::Success, 0)] {
        let mut peer = fixture.accept_connection(true).await;
        peer.publish("a", "1", QoS::AtLeastOnce, 1).await;
        let puback = Packet::PubAck(Ack::new(peer::id(1), code));
        assert_eq!(peer.next().await, Some(puback));
        tokio::time::sleep(Duration::from_secs(open_secs)).await;
    }
    fixture.stop().await;
}
