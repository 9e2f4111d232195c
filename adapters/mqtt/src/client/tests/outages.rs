//! Tests of reconnects: resending, backoff, keep-alive, stalls and takeovers.

use std::sync::atomic::Ordering::Relaxed;

use weida_engine::Outcome;

use super::*;
use crate::codec::{Ack, Disconnect, Packet, QoS, ReasonCode};

/// With a session present, messages are resent with their identifiers and DUP, or as PUBREL after a
/// PUBREC. New messages follow.
#[tokio::test(start_paused = true)]
async fn unfinished_messages_are_resent_once_in_order() {
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", RouteSettings::default());
    let mut fixture = Fixture::start(
        broker(),
        route_table.clone(),
        Vec::new(),
        vec![sink("out", 2)],
    );
    let mut peer = fixture.accept_connection(false).await;
    let _first = feed(&route_table, "out", &["1", "2", "3"]);
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(peer.expect_publish().await.packet_id.unwrap());
    }
    let second = Ack::new(ids[1], ReasonCode::Success);
    peer.write(&Packet::PubRec(second.clone())).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(second.clone())));
    drop(peer);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let _second = feed(&route_table, "out", &["4"]);

    let mut peer = fixture.accept_connection(true).await;
    let first = peer.expect_publish().await;
    assert_eq!((first.packet_id, first.dup), (Some(ids[0]), true));
    assert_eq!(peer.next().await, Some(Packet::PubRel(second)));
    let third = peer.expect_publish().await;
    assert_eq!((third.packet_id, third.dup), (Some(ids[2]), true));
    let new = peer.expect_publish().await;
    assert_eq!((&new.payload[..], new.dup), (&b"4"[..], false));
    // Nothing is sent twice on one connection, however long it takes.
    tokio::time::sleep(Duration::from_secs(15)).await;
    peer.expect_idle().await;
    for packet_id in [ids[0], ids[2], new.packet_id.unwrap()] {
        let ack = Ack::new(packet_id, ReasonCode::Success);
        peer.write(&Packet::PubRec(ack.clone())).await;
        assert_eq!(peer.next().await, Some(Packet::PubRel(ack.clone())));
        peer.write(&Packet::PubComp(ack)).await;
    }
    peer.write(&Packet::PubComp(Ack::new(ids[1], ReasonCode::Success)))
        .await;
    peer.expect_idle().await;
    assert_eq!(route_table.counters("out").delivered, 4);
    assert_eq!(fixture.metrics.retransmitted.get(), 3);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_session_with_a_full_window_resends_everything_as_new() {
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", RouteSettings::default());
    let mut broker = broker();
    broker.max_inflight = 2;
    let mut fixture = Fixture::start(
        broker,
        route_table.clone(),
        Vec::new(),
        vec![sink("out", 1)],
    );
    let mut peer = fixture.accept_connection(false).await;
    let _source = feed(&route_table, "out", &["1", "2", "3"]);
    let old = [peer.expect_publish().await, peer.expect_publish().await];
    peer.expect_idle().await;
    drop(peer);

    let mut peer = fixture.accept_connection(false).await;
    for payload in ["1", "2", "3"] {
        let publish = peer.expect_publish().await;
        assert_eq!(
            (&publish.payload[..], publish.dup),
            (payload.as_bytes(), false)
        );
        assert!(old.iter().all(|old| old.packet_id != publish.packet_id));
        peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
            .await;
    }
    peer.expect_idle().await;
    assert_eq!(route_table.counters("out").delivered, 3);
    assert_eq!(fixture.metrics.session_lost.get(), 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reconnects_without_progress_back_off() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut waits = Vec::new();
    for _ in 0..7 {
        let start = Instant::now();
        let outcome = out.push(envelope("a", "1"));
        let mut peer = fixture.accept_connection(true).await;
        waits.push(start.elapsed().as_millis() / 100);
        peer.expect_publish().await;
        drop(peer);
        assert_eq!(outcome.await, Outcome::Indeterminate);
    }
    assert_eq!(waits, [0, 2, 4, 8, 16, 20, 20]);
    let mut peer = fixture.accept_connection(true).await;
    let outcome = out.push(envelope("a", "1"));
    let publish = peer.expect_publish().await;
    peer.acknowledge(&publish).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(peer);
    let start = Instant::now();
    fixture.accept_connection(true).await;
    assert_eq!(
        start.elapsed(),
        Duration::ZERO,
        "progress resets the backoff"
    );
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn qos_2_messages_complete_across_disconnects() {
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", RouteSettings::default());
    let mut fixture = Fixture::start(
        broker(),
        route_table.clone(),
        Vec::new(),
        vec![sink("out", 2)],
    );
    let mut peer = fixture.accept_connection(false).await;
    let mut publishes = 0;
    let mut disconnects = 0;
    for n in 0..40 {
        let _source = feed(&route_table, "out", &["x"]);
        // Disconnect before PUBREC, right after it, and before PUBCOMP, on every tenth message.
        let mut disconnect_at = (n % 10 == 0).then_some((n / 10) % 3);
        loop {
            let packet = peer.next().await.unwrap();
            publishes += usize::from(matches!(packet, Packet::Publish(_)));
            let (stage, response) = match packet {
                Packet::Publish(publish) => {
                    let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
                    (0, Packet::PubRec(ack))
                }
                Packet::PubRel(ack) => (2, Packet::PubComp(ack)),
                other => panic!("{other:?}"),
            };
            let cut = disconnect_at.take_if(|cut| *cut == stage || (*cut == 1 && stage == 0));
            if cut != Some(stage) {
                peer.write(&response).await;
            }
            if cut.is_some() {
                disconnects += 1;
                drop(peer);
                peer = fixture.accept_connection(true).await;
            } else if stage == 2 {
                break;
            }
        }
    }
    peer.expect_idle().await;
    assert_eq!(route_table.counters("out").delivered, 40);
    assert_eq!(disconnects, 4);
    assert!(publishes <= 48, "{publishes} for 40 messages");
    assert_eq!(fixture.metrics.status.snapshot().in_flight, 0);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unresponsive_broker_triggers_a_reconnect() {
    let mut broker = broker();
    broker.options.mqtt.keep_alive = Time::new(20000);
    let mut fixture = Fixture::start(broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    let start = Instant::now();
    // The broker stays silent: 20 s until the ping, 10 s of timeout, and the minimum backoff.
    let (_, second) = fixture.next_dial().await;
    assert_eq!(start.elapsed().as_millis() / 100, 301);
    drop(second);
    assert_eq!(fixture.disconnects(DisconnectKind::PingTimeout), 1);
    drop(peer);
    fixture.stop().await;
}

/// A broker that acknowledges a later message has lost the earlier one.
#[tokio::test(start_paused = true)]
async fn skipped_acknowledgement_is_a_stall_after_20_s() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    let skipped = out.push(envelope("a", "1"));
    let _next = out.push(envelope("a", "2"));
    peer.expect_publish().await;
    let second = peer.expect_publish().await;
    peer.acknowledge(&second).await;
    let start = Instant::now();
    let unspecified = Disconnect::new(ReasonCode::UnspecifiedError);
    assert_eq!(peer.next().await, Some(Packet::Disconnect(unspecified)));
    assert_eq!(start.elapsed().as_secs(), 20);
    assert_eq!(skipped.await, Outcome::Indeterminate);
    drop(peer);
    fixture.accept_connection(true).await;
    assert_eq!(fixture.disconnects(DisconnectKind::Stalled), 1);
    fixture.stop().await;
}

/// Only a new connection makes the broker redeliver a message.
#[tokio::test(start_paused = true)]
async fn requeued_message_triggers_a_reconnect() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "a", 1));
    probe.then(Outcome::Indeterminate);
    let mut peer = fixture.accept_connection(false).await;
    let start = Instant::now();
    peer.publish("a", "1", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    assert_eq!(start.elapsed().as_secs(), 1);
    drop(peer);
    let mut peer = fixture.accept_connection(true).await;
    peer.publish("a", "1", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    assert_eq!(probe.seen(), 2);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_subscribe_is_a_stall() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
    let (_, mut peer) = fixture.next_dial().await;
    peer.accept(false).await;
    peer.expect_subscribe().await;
    let start = Instant::now();
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    assert_eq!(start.elapsed().as_secs(), 20);
    drop(peer);
    let _next = fixture.next_dial().await;
    assert_eq!(fixture.disconnects(DisconnectKind::Stalled), 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn zero_session_expiry_counts_a_lost_session_on_each_reconnect() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
    for lost in 0..3 {
        let (_, mut peer) = fixture.next_dial().await;
        peer.accept_with(|connack| connack.properties.session_expiry_secs = Some(0))
            .await;
        peer.expect_idle().await;
        assert_eq!(fixture.metrics.session_lost.get(), lost);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn repeated_takeovers_pause_reconnecting_for_five_minutes() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
    for _ in 0..3 {
        let mut peer = fixture.accept_connection(true).await;
        peer.expect_idle().await;
        let takeover = Disconnect::new(ReasonCode::SessionTakenOver);
        peer.write(&Packet::Disconnect(takeover)).await;
        assert_eq!(peer.next().await, None);
    }
    let start = Instant::now();
    tokio::time::sleep(Duration::from_millis(1)).await;
    let status = fixture.metrics.status.snapshot();
    assert_eq!(status.state, BrokerState::Broken);
    assert_eq!(
        status.reason.as_deref(),
        Some("another client connected with the same client ID: SessionTakenOver (0x8e)")
    );
    let reason = status.reason.unwrap();
    assert!(reason.remedy().unwrap().contains("mqtt.client_id"));
    let failed =
        ConnectionState::Failed(reason.map_text(|text| format!("{text} (mqtt://broker:1883)")));
    assert_eq!(fixture.route_table.state_of("in"), Some(failed));
    fixture.next_dial().await;
    assert_eq!(start.elapsed().as_secs(), 300);
    fixture.stop().await;
}

/// Messages that arrive after the shutdown began stay at the broker.
#[tokio::test(start_paused = true)]
async fn shutdown_drains_in_flight_messages_and_sends_disconnect() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "a", 1));
    probe.hold();
    let mut peer = fixture.accept_connection(false).await;
    peer.publish("a", "taken", QoS::AtLeastOnce, 1).await;
    probe.next().await;
    fixture.stop.cancel();
    tokio::time::sleep(Duration::from_millis(1)).await;
    peer.publish("a", "late", QoS::AtLeastOnce, 2).await;
    peer.expect_idle().await;
    probe.release_all();
    let puback = Packet::PubAck(Ack::new(peer::id(1), ReasonCode::Success));
    assert_eq!(peer.next().await, Some(puback));
    let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
    assert_eq!(peer.next().await, Some(disconnect));
    drop(peer);
    fixture.stop().await;
    assert_eq!(probe.seen(), 1);
}

/// The messages are alone in flight at many more disconnects than a poison message needs.
#[tokio::test(start_paused = true)]
async fn overload_and_our_own_disconnects_make_no_poison_message() {
    // A PUBLISH at QoS 3, and DISCONNECT with Server Busy, Quota Exceeded, Message Rate Too High and
    // Receive Maximum Exceeded.
    let endings: [&[u8]; 5] = [
        b"\x36\x03\0\x01a",
        b"\xe0\x01\x89",
        b"\xe0\x01\x97",
        b"\xe0\x01\x96",
        b"\xe0\x01\x93",
    ];
    for ending in endings {
        let route_table = MemoryRouteTable::new();
        route_table.add_route("out", RouteSettings::default());
        route_table.store_dead_letters();
        route_table.add_ingress("in", Outcome::Receipt);
        let sources = vec![source("in", "b", 1)];
        let sinks = vec![sink("out", 1)];
        let mut fixture = Fixture::start(broker(), route_table.clone(), sources, sinks);
        let _source = feed(&route_table, "out", &["good"]);
        for _ in 0..12 {
            let mut peer = fixture.accept_connection(true).await;
            assert_eq!(peer.expect_publish().await.payload, "good");
            peer.publish("b", "progress", QoS::AtLeastOnce, 1).await;
            assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
            peer.write_raw(ending).await;
            while peer.next_raw().await.is_some() {}
        }
        let mut peer = fixture.accept_connection(true).await;
        let publish = peer.expect_publish().await;
        peer.acknowledge(&publish).await;
        peer.expect_idle().await;
        assert_eq!(route_table.counters("out").delivered, 1, "{ending:?}");
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn unspecified_disconnect_is_uncertain_for_a_message_that_is_alone() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    for (count, expected) in [(1, Outcome::Uncertain), (2, Outcome::Indeterminate)] {
        let mut peer = fixture.accept_connection(true).await;
        let mut outcomes = Vec::new();
        for _ in 0..count {
            outcomes.push(out.push(envelope("a", "1")));
            peer.expect_publish().await;
        }
        peer.write_raw(b"\xe0\x09\x83\x07\x1f\0\x04oops").await;
        for outcome in outcomes {
            assert_eq!(outcome.await, expected);
        }
        assert!(fixture.reason_of("out").contains("oops"));
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn puback_code_that_the_standard_does_not_list_keeps_the_connection() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    for (code, expected) in [(0x89, Outcome::Unavailable), (0xf0, Outcome::Uncertain)] {
        let outcome = out.push(envelope("a", "1"));
        let packet_id = peer.expect_publish().await.packet_id.unwrap();
        let [high, low] = packet_id.get().to_be_bytes();
        peer.write_raw(&[0x40, 3, high, low, code]).await;
        assert_eq!(outcome.await, expected);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn denial_is_uncertain_once_the_broker_denies_a_topic_that_it_accepted() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut peer = fixture.accept_connection(false).await;
    let denied = Outcome::Dropped(weida_engine::DropCause::NotAuthorized);
    for (topic, code, expected) in [
        ("a", ReasonCode::Success, Outcome::Receipt),
        ("new", ReasonCode::NotAuthorized, denied.clone()),
        ("a", ReasonCode::NotAuthorized, Outcome::Uncertain),
        ("new", ReasonCode::NotAuthorized, Outcome::Uncertain),
        ("a", ReasonCode::Success, Outcome::Receipt),
        ("new", ReasonCode::NotAuthorized, denied),
    ] {
        let outcome = out.push(envelope(topic, "1"));
        let packet_id = peer.expect_publish().await.packet_id.unwrap();
        peer.puback(packet_id, code).await;
        assert_eq!(outcome.await, expected, "{topic}");
    }
    fixture.stop().await;
}

/// HiveMQ answers a denied message, and then ends the connection.
#[tokio::test(start_paused = true)]
async fn denial_that_ends_the_connection_costs_only_the_messages_of_its_topic() {
    for farewell in [&b"\xe0\x01\x87"[..], b""] {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            dead_letter: weida_engine::engine::DeadLetterTarget::Store,
            ..RouteSettings::default()
        };
        route_table.add_route("out", settings);
        let sinks = vec![sink("out", 1)];
        let mut fixture = Fixture::start(broker(), route_table.clone(), Vec::new(), sinks);
        let mut sources = Vec::new();
        let mut peer = fixture.accept_connection(false).await;
        let start = Instant::now();
        let mut reconnects = Vec::new();
        for second in 0..20 {
            tokio::time::sleep_until(start + Duration::from_secs(second)).await;
            let messages = ["lab", "line"].map(|topic| envelope(topic, "1"));
            sources.push(feed_envelopes(&route_table, "out", messages.into_iter()));
            let mut publish = peer.expect_publish().await;
            if publish.topic.as_str() == "lab" {
                peer.puback(publish.packet_id.unwrap(), ReasonCode::NotAuthorized)
                    .await;
                peer.write_raw(farewell).await;
                tokio::time::sleep(Duration::from_millis(1)).await;
                drop(peer);
                peer = fixture.accept_connection(true).await;
                reconnects.push(start.elapsed().as_secs());
                publish = peer.expect_publish().await;
            }
            peer.acknowledge(&publish).await;
        }
        peer.expect_idle().await;
        let counters = route_table.counters("out");
        assert_eq!(counters.delivered, 20);
        assert_eq!(route_table.dead_letters().len(), 20);
        assert_eq!(reconnects.len(), 5, "at doubling intervals: {reconnects:?}");
        assert_eq!(fixture.metrics.unnamed_denials.load(Relaxed), 0);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn denial_at_qos_0_blames_no_topic_and_reconnects_without_a_delay() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 0));
    let start = Instant::now();
    for attempt in 0..30 {
        let mut peer = fixture.accept_connection(false).await;
        assert_eq!(fixture.metrics.unnamed_denials.load(Relaxed), attempt);
        drop(out.push(envelope("lab", "1")).await);
        peer.expect_publish().await;
        peer.write_raw(b"\xe0\x01\x87").await;
    }
    assert!(start.elapsed().is_zero());
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn denial_at_qos_0_makes_no_poison_message_of_one_in_flight() {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    route_table.add_route("allowed", RouteSettings::default());
    let denied = route_table.add_egress("denied", 8);
    let sinks = vec![sink("allowed", 1), sink("denied", 0)];
    let mut fixture = Fixture::start(broker(), route_table.clone(), Vec::new(), sinks);
    let _source = feed(&route_table, "allowed", &["good"]);
    for _ in 0..12 {
        let mut peer = fixture.accept_connection(true).await;
        let _outcome = denied.push(envelope("lab", "1"));
        // Whichever message is first, a suspect would be sent alone.
        peer.expect_publish().await;
        peer.expect_publish().await;
        peer.write_raw(b"\xe0\x01\x87").await;
    }
    let mut peer = fixture.accept_connection(true).await;
    let publish = peer.expect_publish().await;
    peer.acknowledge(&publish).await;
    peer.expect_idle().await;
    assert_eq!(route_table.counters("allowed").delivered, 1);
    fixture.stop().await;
}

/// Mosquitto keeps the connection after a denial.
#[tokio::test(start_paused = true)]
async fn denied_topic_is_forgotten_once_a_connection_outlives_a_denial() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let deny = async |peer: &mut ScriptedBroker| {
        let outcome = out.push(envelope("lab", "1"));
        let packet_id = peer.expect_publish().await.packet_id.unwrap();
        peer.puback(packet_id, ReasonCode::NotAuthorized).await;
        outcome.await
    };
    deny(&mut fixture.accept_connection(false).await).await;
    let mut peer = fixture.accept_connection(true).await;
    // The first message is an offer, and the next one would be due two seconds later.
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let start = Instant::now();
        deny(&mut peer).await;
        assert!(start.elapsed().is_zero());
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn paused_route_does_not_send_what_waits_behind_a_full_socket() {
    let route_table = MemoryRouteTable::new();
    let route = route_table.add_route("out", RouteSettings::default());
    let mut fixture = Fixture::start(broker(), route_table.clone(), vec![], vec![sink("out", 0)]);
    let mut peer = fixture.accept_connection(false).await;
    let payload = "x".repeat(64 << 10);
    let _source = feed(&route_table, "out", &[payload.as_str(); 40]);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let written = route.counters().delivered;
    assert!(route.counters().in_flight > 0);
    route.set_paused(true);
    for _ in 0..written {
        peer.expect_publish().await;
    }
    peer.expect_idle().await;
    route.set_paused(false);
    for _ in written..40 {
        peer.expect_publish().await;
    }
    fixture.stop().await;
}
