//! QoS 2 in both directions, packet by packet. [mqtt 4.5]

use std::time::Duration;

use weida_bridge::{MemoryFabric, Outcome};
use weida_mqtt::codec::{Ack, Packet, PacketId, QoS, ReasonCode};
use weida_mqtt::config::TransientDedup;

use crate::common::client::message;
use crate::common::{Client, Disk, Options, World, allow, config, eventually, push};

fn id(id: u16) -> PacketId {
    PacketId::new(id).unwrap()
}

/// A repeated PUBLISH is answered again and handed out once; PUBREL ends it, and the identifier is free.
#[tokio::test]
async fn mqtt_4_5_a_repeated_publish_is_delivered_once() {
    let world = World::local().await;
    for options in [Options::v5("p"), Options::v4("p")] {
        let v5 = options.connect.version.is_v5();
        let mut reader = world.client("reader").await;
        reader.subscribe("x", QoS::AtMostOnce).await;
        let mut client = Client::connect(world.addr, options).await;
        let mut publish = message("x", b"one", QoS::ExactlyOnce);
        publish.packet_id = Some(id(7));
        for dup in [false, true, false] {
            publish.dup = dup;
            client.publish_with(publish.clone()).await;
            assert_eq!(client.pubrec().await, (id(7), ReasonCode::Success));
        }
        assert_eq!(client.release(id(7)).await, ReasonCode::Success);
        let unknown = match v5 {
            true => ReasonCode::PacketIdentifierNotFound,
            false => ReasonCode::Success,
        };
        assert_eq!(
            client.release(id(7)).await,
            unknown,
            "an unknown PUBREL does not close the connection"
        );
        publish.payload = b"two"[..].into();
        client.publish_with(publish).await;
        client.pubrec().await;
        assert_eq!(&reader.message().await.payload[..], b"one");
        assert_eq!(&reader.message().await.payload[..], b"two");
    }
}

/// The identifier of a copy stays taken from PUBLISH to PUBCOMP; a repeated PUBREC gets PUBREL again.
#[tokio::test]
async fn mqtt_4_5_a_copy_is_released_and_completed() {
    let world = World::local().await;
    let mut reader = Client::connect(world.addr, Options::v5("r").receive_maximum(1)).await;
    assert_eq!(
        reader.subscribe("x", QoS::ExactlyOnce).await,
        ReasonCode::GrantedQos2
    );
    let mut client = world.client("p").await;
    client.publish("x", b"1", QoS::ExactlyOnce).await;
    client.pubrec().await;
    client.publish("x", b"2", QoS::AtLeastOnce).await;
    let first = reader.message().await;
    let first_id = first.packet_id.unwrap();
    assert_eq!(first.qos, QoS::ExactlyOnce);
    for _ in 0..2 {
        reader
            .send(&Packet::PubRec(Ack::new(first_id, ReasonCode::Success)))
            .await;
        assert_eq!(
            reader.next().await,
            Some(Packet::PubRel(Ack::new(first_id, ReasonCode::Success)))
        );
    }
    reader.send(&Packet::Pingreq).await;
    assert_eq!(
        reader.next().await,
        Some(Packet::Pingresp),
        "the window is still full"
    );
    reader
        .send(&Packet::PubComp(Ack::new(first_id, ReasonCode::Success)))
        .await;
    let second = reader.message().await;
    assert_eq!(
        (&second.payload[..], second.qos),
        (&b"2"[..], QoS::AtLeastOnce)
    );
}

/// A subscriber that refuses a copy is done with it: no PUBREL, and its window is free.
#[tokio::test]
async fn mqtt_4_5_a_refused_copy_is_finished() {
    let world = World::local().await;
    let mut reader = Client::connect(world.addr, Options::v5("r").receive_maximum(1)).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = world.client("p").await;
    for payload in [b"1", b"2"] {
        client.publish("x", payload, QoS::ExactlyOnce).await;
        client.pubrec().await;
    }
    let first = reader.message().await.packet_id.unwrap();
    let refusal = Ack::new(first, ReasonCode::QuotaExceeded);
    reader.send(&Packet::PubRec(refusal)).await;
    assert_eq!(&reader.message().await.payload[..], b"2");
}

/// PUBREC for a message that we do not know gets PUBREL 0x92, and nobody is disconnected. [mqtt 18 #39]
#[tokio::test]
async fn mqtt_18_39_an_unknown_pubrec_closes_nothing() {
    let world = World::local().await;
    let mut client = world.client("c").await;
    client
        .send(&Packet::PubRec(Ack::new(id(9), ReasonCode::Success)))
        .await;
    let wanted = Ack::new(id(9), ReasonCode::PacketIdentifierNotFound);
    assert_eq!(client.next().await, Some(Packet::PubRel(wanted)));
    client.ping().await;
}

/// A client that never releases anything reaches the announced bound and no further. [mqtt 18 #45]
#[tokio::test]
async fn mqtt_18_45_unreleased_identifiers_are_bounded() {
    let world = World::local().await;
    let mut client = world.client("c").await;
    for _ in 0..64 {
        client.publish("x", b"", QoS::ExactlyOnce).await;
        let (_, reason) = client.pubrec().await;
        assert_eq!(reason, ReasonCode::NoMatchingSubscribers);
    }
    client.publish("x", b"", QoS::ExactlyOnce).await;
    assert_eq!(
        client.closed().await,
        Some(ReasonCode::ReceiveMaximumExceeded)
    );
}

/// A refused message stores no identifier: it may be used at once. [mqtt 4.3]
#[tokio::test]
async fn mqtt_4_5_a_refused_publish_leaves_no_identifier() {
    let mut config = config();
    config.grants = vec![allow("anonymous", &["ok"], &["#"])];
    let world = World::start(config, MemoryFabric::new()).await;
    let mut client = world.client("c").await;
    let mut publish = message("secret", b"", QoS::ExactlyOnce);
    publish.packet_id = Some(id(1));
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await, (id(1), ReasonCode::NotAuthorized));
    let unknown = ReasonCode::PacketIdentifierNotFound;
    assert_eq!(client.release(id(1)).await, unknown);
    client.publish("ok", b"", QoS::ExactlyOnce).await;
    let (_, reason) = client.pubrec().await;
    assert_eq!(reason, ReasonCode::NoMatchingSubscribers);
}

/// A message is handed out at its PUBLISH, as what it is: a client that comes back only to release it finds that done, and
/// hears so. [mqtt 18 #10]
#[tokio::test]
async fn mqtt_18_10_a_release_after_a_reconnect_changes_nothing() {
    let world = World::local().await;
    let mut reader = world.client("reader").await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = world.client("c").await;
    let mut publish = message("x", b"kept", QoS::ExactlyOnce);
    publish.retain = true;
    let sent = client.publish_with(publish).await.unwrap();
    assert_eq!(client.pubrec().await, (sent, ReasonCode::Success));
    drop(client);
    let mut client = world.client("c").await;
    client.release(sent).await;
    let got = reader.message().await;
    assert_eq!(
        (&got.payload[..], got.qos),
        (&b"kept"[..], QoS::ExactlyOnce)
    );
    let mut late = world.client("late").await;
    late.subscribe("x", QoS::ExactlyOnce).await;
    let got = late.message().await;
    assert_eq!((got.retain, got.qos), (true, QoS::ExactlyOnce));
    reader.silent_for(Duration::from_millis(50)).await;
}

/// Named loss N2: QoS 2 is a promise of one hop. Cut between the route's receipt and PUBREC, the client sends again, and weida
/// has the message twice.
#[tokio::test]
async fn mqtt_n2_a_cut_before_pubrec_repeats_the_message_to_weida() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = config();
    config.ingress = vec![push("in", "x")];
    let world = World::start(config, fabric).await;
    let mut publish = message("x", b"once", QoS::ExactlyOnce);
    publish.packet_id = Some(id(1));
    let mut client = world.client("c").await;
    client.publish_with(publish.clone()).await;
    assert_eq!(&probe.next().await.payload[..], b"once");
    drop(client);
    probe.release_all();
    let mut client = world.client("c").await;
    publish.dup = true;
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await, (id(1), ReasonCode::Success));
    assert_eq!(&probe.next().await.payload[..], b"once");
}

/// PUBREC says what a route's `ack_on` asks, as PUBACK does. [mqtt 11.1]
#[tokio::test]
async fn mqtt_11_1_pubrec_waits_for_the_route() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = config();
    config.ingress = vec![push("in", "x")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    let sent = client.publish("x", b"", QoS::ExactlyOnce).await.unwrap();
    client.silent_for(Duration::from_millis(50)).await;
    probe.release(1);
    assert_eq!(client.pubrec().await, (sent, ReasonCode::Success));
}

/// A session that ends with its connection forgets what it had open; with `qos2_transient_dedup` a repeat is known all the same,
/// and only a repeat. [mqtt 4.2]
#[tokio::test]
async fn mqtt_4_2_a_repeat_is_known_beyond_its_session() {
    for (remembered, killed) in [(false, false), (true, false), (true, true)] {
        let disk = Disk::new();
        let mut config = config();
        config.listeners[0].options.mqtt.qos2_transient_dedup = match remembered {
            true => TransientDedup::Durable,
            false => TransientDedup::Memory,
        };
        let mut world = World::on(config.clone(), &disk).await;
        let publish = |number, payload, dup| {
            let mut publish = message("x", payload, QoS::ExactlyOnce);
            (publish.packet_id, publish.dup) = (Some(id(number)), dup);
            publish
        };
        let mut client = world.client("c").await;
        for number in 1..=4 {
            client.publish_with(publish(number, b"old", false)).await;
            client.pubrec().await;
        }
        drop(client);
        if killed {
            world.kill().await;
            world = World::on(config, &disk).await;
        } else {
            eventually("the session ends", || world.metrics.sessions.get() == 0).await;
        }
        let mut reader = world.client("r").await;
        reader.subscribe("x", QoS::AtMostOnce).await;
        let mut client = world.client("c").await;
        client.publish_with(publish(1, b"old", true)).await;
        assert_eq!(client.pubrec().await, (id(1), ReasonCode::Success));
        client.publish_with(publish(2, b"new", false)).await;
        client.pubrec().await;
        // It forgot everything, used the identifier for another message, and the first sending of that got lost.
        client.publish_with(publish(4, b"newer", true)).await;
        client.pubrec().await;
        let known = match remembered {
            true => ReasonCode::Success,
            false => ReasonCode::PacketIdentifierNotFound,
        };
        assert_eq!(client.release(id(3)).await, known);
        if !remembered {
            assert_eq!(&reader.message().await.payload[..], b"old");
        }
        assert_eq!(&reader.message().await.payload[..], b"new", "{killed}");
        let newer = reader.message().await.payload;
        assert_eq!(&newer[..], b"newer", "{remembered} {killed}");
    }
}
