//! What a connection leaves to the next, and when that one comes. [mqtt 13: resend, reconnect, keep-alive, stall, takeover]

use weida_bridge::Outcome;

use super::*;
use crate::codec::{Ack, Disconnect, Packet, QoS, ReasonCode};

/// Session present: the same messages in the same order under the same identifiers with DUP, and a release where the broker
/// had said PUBREC. New ones follow.
#[tokio::test(start_paused = true)]
async fn mqtt_13_7_what_was_unfinished_goes_again_once_in_order() {
    let fabric = MemoryFabric::new();
    fabric.add_route("out", RouteSettings::default());
    let mut world = World::start(broker(), fabric.clone(), Vec::new(), vec![sink("out", 2)]);
    let mut peer = world.connected(false).await;
    let _first = feed(&fabric, "out", &["1", "2", "3"]);
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(peer.expect_publish().await.packet_id.unwrap());
    }
    let second = Ack::new(ids[1], ReasonCode::Success);
    peer.write(&Packet::PubRec(second.clone())).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(second.clone())));
    drop(peer);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let _second = feed(&fabric, "out", &["4"]);

    let mut peer = world.connected(true).await;
    let first = peer.expect_publish().await;
    assert_eq!((first.packet_id, first.dup), (Some(ids[0]), true));
    assert_eq!(peer.next().await, Some(Packet::PubRel(second)));
    let third = peer.expect_publish().await;
    assert_eq!((third.packet_id, third.dup), (Some(ids[2]), true));
    let new = peer.expect_publish().await;
    assert_eq!((&new.payload[..], new.dup), (&b"4"[..], false));
    // Nothing is sent twice on one connection, however long it takes.
    tokio::time::sleep(Duration::from_secs(15)).await;
    peer.settle().await;
    for packet_id in [ids[0], ids[2], new.packet_id.unwrap()] {
        let ack = Ack::new(packet_id, ReasonCode::Success);
        peer.write(&Packet::PubRec(ack.clone())).await;
        assert_eq!(peer.next().await, Some(Packet::PubRel(ack.clone())));
        peer.write(&Packet::PubComp(ack)).await;
    }
    peer.write(&Packet::PubComp(Ack::new(ids[1], ReasonCode::Success)))
        .await;
    peer.settle().await;
    assert_eq!(fabric.counters("out").delivered, 4);
    assert_eq!(world.metrics.retransmitted.get(), 3);
    world.stop().await;
}

/// The broker lost the session with a full window: everything goes again as new, and the bridge lives.
#[tokio::test(start_paused = true)]
async fn mqtt_18_43_a_lost_session_with_a_full_window_wedges_nobody() {
    let fabric = MemoryFabric::new();
    fabric.add_route("out", RouteSettings::default());
    let mut broker = broker();
    broker.max_inflight = 2;
    let mut world = World::start(broker, fabric.clone(), Vec::new(), vec![sink("out", 1)]);
    let mut peer = world.connected(false).await;
    let _source = feed(&fabric, "out", &["1", "2", "3"]);
    let old = [peer.expect_publish().await, peer.expect_publish().await];
    peer.settle().await;
    drop(peer);

    let mut peer = world.connected(false).await;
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
    peer.settle().await;
    assert_eq!(fabric.counters("out").delivered, 3);
    assert_eq!(world.metrics.session_lost.get(), 1);
    world.stop().await;
}

/// A broker that breaks at each resend is not stormed: without a settlement in between the waits grow.
#[tokio::test(start_paused = true)]
async fn mqtt_18_41_a_resend_that_settles_nothing_backs_off() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 1)]);
    let mut waits = Vec::new();
    for _ in 0..7 {
        let (begun, outcome) = (Instant::now(), out.push(envelope("a", "1")));
        let mut peer = world.connected(true).await;
        waits.push(begun.elapsed().as_millis() / 100);
        peer.expect_publish().await;
        drop(peer);
        assert_eq!(outcome.await, Outcome::Indeterminate);
    }
    assert_eq!(waits, [0, 2, 4, 8, 16, 20, 20]);
    let mut peer = world.connected(true).await;
    let outcome = out.push(envelope("a", "1"));
    let publish = peer.expect_publish().await;
    peer.acknowledge(&publish).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(peer);
    let begun = Instant::now();
    world.connected(true).await;
    assert_eq!(
        begun.elapsed(),
        Duration::ZERO,
        "progress resets the backoff"
    );
    world.stop().await;
}

/// Whatever happens between PUBLISH and PUBCOMP, each message finishes, and little is sent twice.
#[tokio::test(start_paused = true)]
async fn mqtt_18_40_each_qos_2_message_finishes_through_outages() {
    let fabric = MemoryFabric::new();
    fabric.add_route("out", RouteSettings::default());
    let mut world = World::start(broker(), fabric.clone(), Vec::new(), vec![sink("out", 2)]);
    let mut peer = world.connected(false).await;
    let (mut publishes, mut cuts) = (0, 0);
    for n in 0..40 {
        let _source = feed(&fabric, "out", &["x"]);
        // Cut in turn before PUBREC, right behind it, and before PUBCOMP; then nowhere for a while.
        let mut cut_at = (n % 10 == 0).then_some((n / 10) % 3);
        loop {
            let packet = peer.next().await.unwrap();
            publishes += usize::from(matches!(packet, Packet::Publish(_)));
            let (at, answer) = match packet {
                Packet::Publish(publish) => {
                    let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
                    (0, Packet::PubRec(ack))
                }
                Packet::PubRel(ack) => (2, Packet::PubComp(ack)),
                other => panic!("{other:?}"),
            };
            let cut = cut_at.take_if(|cut| *cut == at || (*cut == 1 && at == 0));
            if cut != Some(at) {
                peer.write(&answer).await;
            }
            if cut.is_some() {
                cuts += 1;
                drop(peer);
                peer = world.connected(true).await;
            } else if at == 2 {
                break;
            }
        }
    }
    peer.settle().await;
    assert_eq!(fabric.counters("out").delivered, 40);
    assert_eq!(cuts, 4);
    assert!(publishes <= 48, "{publishes} for 40 messages");
    assert_eq!(world.metrics.status.snapshot().in_flight, 0);
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_14_a_silent_broker_is_dialled_again() {
    let mut broker = broker();
    broker.options.mqtt.keep_alive = Time::new(20000);
    let mut world = World::start(broker, MemoryFabric::new(), Vec::new(), Vec::new());
    let mut peer = world.connected(false).await;
    peer.settle().await;
    let begun = Instant::now();
    // It holds the connection open and says nothing: a ping after 20 s, patience for 10 s, and the shortest wait.
    let (_, second) = world.dialled().await;
    assert_eq!(begun.elapsed().as_millis() / 100, 301);
    drop(second);
    assert_eq!(world.disconnects(DisconnectKind::Silent), 1);
    drop(peer);
    world.stop().await;
}

/// A broker that acknowledges a later message has lost the earlier one.
#[tokio::test(start_paused = true)]
async fn mqtt_13_15_a_skipped_message_is_a_stall_after_20_s() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 1)]);
    let mut peer = world.connected(false).await;
    let (skipped, _next) = (out.push(envelope("a", "1")), out.push(envelope("a", "2")));
    peer.expect_publish().await;
    let second = peer.expect_publish().await;
    peer.acknowledge(&second).await;
    let begun = Instant::now();
    let unspecified = Disconnect::new(ReasonCode::UnspecifiedError);
    assert_eq!(peer.next().await, Some(Packet::Disconnect(unspecified)));
    assert_eq!(begun.elapsed().as_secs(), 20);
    assert_eq!(skipped.await, Outcome::Indeterminate);
    drop(peer);
    world.connected(true).await;
    assert_eq!(world.disconnects(DisconnectKind::Stalled), 1);
    world.stop().await;
}

/// Only a new connection makes the broker redeliver a message.
#[tokio::test(start_paused = true)]
async fn mqtt_13_15_a_withheld_message_is_fetched_again() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.then(Outcome::Indeterminate);
    let mut world = World::start(broker(), fabric, vec![source("in", "a", 1)], Vec::new());
    let mut peer = world.connected(false).await;
    let begun = Instant::now();
    peer.publish("a", "1", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    assert_eq!(begun.elapsed().as_secs(), 1);
    drop(peer);
    let mut peer = world.connected(true).await;
    peer.publish("a", "1", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    assert_eq!(probe.seen(), 2);
    world.stop().await;
}

/// A broker that answers pings and no SUBSCRIBE is no broker for us.
#[tokio::test(start_paused = true)]
async fn mqtt_13_15_a_subscribe_without_an_answer_is_a_stall() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "a", 1)], Vec::new());
    let (_, mut peer) = world.dialled().await;
    peer.accept(false).await;
    peer.hear_subscribe().await;
    let begun = Instant::now();
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    assert_eq!(begun.elapsed().as_secs(), 20);
    drop(peer);
    let _next = world.dialled().await;
    assert_eq!(world.disconnects(DisconnectKind::Stalled), 1);
    world.stop().await;
}

/// A broker that grants no Session Expiry loses what comes while we are away, and that is counted.
#[tokio::test(start_paused = true)]
async fn mqtt_13_3_a_session_that_is_never_kept_is_lost_each_time() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "a", 1)], Vec::new());
    for lost in 0..3 {
        let (_, mut peer) = world.dialled().await;
        peer.accept_with(|connack| connack.properties.session_expiry_secs = Some(0))
            .await;
        peer.settle().await;
        assert_eq!(world.metrics.session_lost.get(), lost);
    }
    world.stop().await;
}

/// Three takeovers in a minute: five minutes of peace, and the status says why.
#[tokio::test(start_paused = true)]
async fn mqtt_13_18_a_second_process_with_our_name_is_left_alone() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "a", 1)], Vec::new());
    for _ in 0..3 {
        let mut peer = world.connected(true).await;
        peer.settle().await;
        let taken = Disconnect::new(ReasonCode::SessionTakenOver);
        peer.write(&Packet::Disconnect(taken)).await;
        assert_eq!(peer.next().await, None);
    }
    let begun = Instant::now();
    tokio::time::sleep(Duration::from_millis(1)).await;
    let status = world.metrics.status.snapshot();
    assert_eq!(status.state, BrokerState::Broken);
    assert_eq!(
        status.reason.as_deref(),
        Some("another client connected with the same client ID; set a unique mqtt.client_id")
    );
    let details = "SessionTakenOver (0x8e) (mqtt://broker:1883)";
    let reason = format!("{}: {details}", status.reason.unwrap());
    let failed = ConnectionState::Failed(reason.into());
    assert_eq!(world.fabric.state_of("in"), Some(failed));
    world.dialled().await;
    assert_eq!(begun.elapsed().as_secs(), 300);
    world.stop().await;
}

/// What was taken is finished and acknowledged, what comes after is the broker's, and the goodbye is polite.
#[tokio::test(start_paused = true)]
async fn a_stop_finishes_what_was_begun() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut world = World::start(broker(), fabric, vec![source("in", "a", 1)], Vec::new());
    let mut peer = world.connected(false).await;
    peer.publish("a", "taken", QoS::AtLeastOnce, 1).await;
    probe.next().await;
    world.stop.cancel();
    tokio::time::sleep(Duration::from_millis(1)).await;
    peer.publish("a", "late", QoS::AtLeastOnce, 2).await;
    peer.settle().await;
    probe.release_all();
    let puback = Packet::PubAck(Ack::new(peer::id(1), ReasonCode::Success));
    assert_eq!(peer.next().await, Some(puback));
    let goodbye = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
    assert_eq!(peer.next().await, Some(goodbye));
    drop(peer);
    world.stop().await;
    assert_eq!(probe.seen(), 1);
}
