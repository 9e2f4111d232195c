//! Sessions that outlive their connections, as clients meet them. [mqtt 4]

use std::collections::HashSet;
use std::time::Duration;

use weida_bridge::config::{Count, Parsed};
use weida_bridge::{MemoryFabric, Outcome};
use weida_mqtt::codec::{Ack, Disconnect, Packet, PacketId, Publish, QoS, ReasonCode, Version};
use weida_mqtt::config::{Config, QueueFull, SessionExpiry};

use crate::common::client::message;
use crate::common::{Client, Options, World, config, eventually, push, with_passwords};

const HOUR: u32 = 3600;

/// Sessions live up to an hour without their clients.
fn kept() -> Config {
    let mut config = config();
    let listener = &mut config.listeners[0];
    listener.options.session_expiry_max =
        Some(SessionExpiry::After(Duration::from_secs(HOUR.into())));
    listener.options.anonymous_sessions = true;
    config.limits.takeovers_per_minute = Count::new(1000);
    config
}

async fn world(config: Config) -> World {
    World::start(config, MemoryFabric::new()).await
}

fn stays(id: &str) -> Options {
    Options::v5(id).not_clean().expiry(HOUR)
}

fn present(client: &Client) -> bool {
    client.connack.as_ref().unwrap().session_present
}

/// Loses the connection and waits until the gateway has noticed.
async fn lose(world: &World, client: Client) {
    let away = world.metrics.sessions_away.get();
    drop(client);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() > away
    })
    .await;
}

/// Takes a message as its QoS asks.
async fn take(client: &mut Client) -> Publish {
    let publish = client.message().await;
    finish(client, &publish).await;
    publish
}

async fn finish(client: &mut Client, publish: &Publish) {
    let Some(id) = publish.packet_id else { return };
    if publish.qos == QoS::AtLeastOnce {
        return client.acknowledge(publish).await;
    }
    client
        .send(&Packet::PubRec(Ack::new(id, ReasonCode::Success)))
        .await;
    let released = Packet::PubRel(Ack::new(id, ReasonCode::Success));
    assert_eq!(client.next().await, Some(released));
    client
        .send(&Packet::PubComp(Ack::new(id, ReasonCode::Success)))
        .await;
}

/// Publishes and waits for the acknowledgement that QoS asks for.
async fn tell(client: &mut Client, topic: &str, payload: &str, qos: QoS) {
    let id = client.publish(topic, payload.as_bytes(), qos).await;
    match qos {
        QoS::AtMostOnce => {}
        QoS::AtLeastOnce => drop(client.puback().await),
        QoS::ExactlyOnce => {
            client.pubrec().await;
            client.release(id.unwrap()).await;
        }
    }
}

/// What was published while a 3.1.1 client was away is there when it returns, in order. [mqtt 18 #9]
#[tokio::test]
async fn mqtt_18_9_messages_wait_for_a_client_that_is_away() {
    let world = world(kept()).await;
    let mut options = Options::v4("reader");
    options.connect.clean_start = false;
    let mut reader = Client::connect(world.addr, options.clone()).await;
    assert!(!present(&reader));
    reader.subscribe("x", QoS::AtLeastOnce).await;
    lose(&world, reader).await;
    let mut client = world.client("p").await;
    for n in 0..100 {
        tell(&mut client, "x", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut reader = Client::connect(world.addr, options).await;
    assert!(present(&reader));
    for n in 0..100 {
        assert_eq!(
            &take(&mut reader).await.payload[..],
            n.to_string().as_bytes()
        );
    }
}

/// Fifty reconnects with a QoS 2 message each: all of them arrive and nothing stays in flight. [mqtt 18 #1]
#[tokio::test]
async fn mqtt_18_1_a_session_survives_many_reconnects() {
    let world = world(kept()).await;
    let mut client = world.client("p").await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    for n in 0..50 {
        lose(&world, reader).await;
        tell(&mut client, "x", &n.to_string(), QoS::ExactlyOnce).await;
        reader = Client::connect(world.addr, stays("r")).await;
        assert!(present(&reader));
        let got = take(&mut reader).await;
        assert_eq!(
            (&got.payload[..], got.dup),
            (n.to_string().as_bytes(), false)
        );
    }
    reader.ping().await;
    assert_eq!(world.metrics.queue_messages.get(), 0);
}

/// A clean session after a kept one with the same id works like any other. [mqtt 18 #2]
#[tokio::test]
async fn mqtt_18_2_a_clean_session_follows_a_kept_one() {
    let world = world(kept()).await;
    let mut old = Client::connect(world.addr, stays("same")).await;
    old.subscribe("old", QoS::AtLeastOnce).await;
    lose(&world, old).await;
    let mut new = Client::connect(world.addr, Options::v4("same")).await;
    assert!(!present(&new));
    new.subscribe("new", QoS::AtMostOnce).await;
    new.publish("old", b"", QoS::AtMostOnce).await;
    new.publish("new", b"here", QoS::AtMostOnce).await;
    assert_eq!(&new.message().await.payload[..], b"here");
    assert_eq!(world.metrics.sessions_away.get(), 0);
}

/// What was in flight goes first with its old identifiers and DUP, then the queue; no identifier is given twice.
/// [mqtt 18 #8] [mqtt 4.6]
#[tokio::test]
async fn mqtt_4_6_mqtt_18_8_a_resume_keeps_identifiers_and_order() {
    let world = world(kept()).await;
    let mut reader = Client::connect(world.addr, stays("r").receive_maximum(20)).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = world.client("p").await;
    for n in 0..120 {
        tell(&mut client, "x", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut ids = Vec::new();
    for _ in 0..20 {
        ids.push(reader.message().await.packet_id);
    }
    lose(&world, reader).await;
    for n in 120..220 {
        tell(&mut client, "x", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut reader = Client::connect(world.addr, stays("r").receive_maximum(10)).await;
    let mut open = HashSet::new();
    let mut waiting = std::collections::VecDeque::new();
    for n in 0..220 {
        let got = reader.message().await;
        assert_eq!(&got.payload[..], n.to_string().as_bytes());
        assert_eq!(got.dup, n < 20, "{n}");
        if let Some(id) = ids.get(n) {
            assert_eq!(got.packet_id, *id);
        }
        assert!(open.insert(got.packet_id), "an identifier is in use: {n}");
        assert!(open.len() <= 10, "the new connection's window");
        waiting.push_back(got);
        if waiting.len() == 10 {
            let first = waiting.pop_front().unwrap();
            open.remove(&first.packet_id);
            reader.acknowledge(&first).await;
        }
    }
    assert_eq!(world.metrics.retransmitted.get(), 20);
}

/// PUBREL comes first where the client had the message, and a repeated PUBLISH is delivered once. [mqtt 18 #16]
#[tokio::test]
async fn mqtt_4_5_mqtt_18_16_qos_2_goes_on_where_it_was() {
    let world = world(kept()).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(5);
    client.publish_with(publish.clone()).await;
    client.pubrec().await;
    // The publisher lost PUBREC, the subscriber lost PUBREL.
    let received = reader.message().await.packet_id.unwrap();
    let pubrec = Packet::PubRec(Ack::new(received, ReasonCode::Success));
    reader.send(&pubrec).await;
    assert!(matches!(reader.next().await, Some(Packet::PubRel(_))));
    lose(&world, client).await;
    lose(&world, reader).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    publish.dup = true;
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(
        client.release(PacketId::new(5).unwrap()).await,
        ReasonCode::Success
    );
    tell(&mut client, "x", "2", QoS::ExactlyOnce).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    let pubrel = Packet::PubRel(Ack::new(received, ReasonCode::Success));
    assert_eq!(reader.next().await, Some(pubrel), "before anything else");
    assert_eq!(&reader.message().await.payload[..], b"2");
}

/// PUBREL may come on another connection than its PUBLISH. [mqtt 18 #10]
#[tokio::test]
async fn mqtt_18_10_a_message_is_released_after_a_reconnect() {
    let world = world(kept()).await;
    let mut reader = world.client("r").await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    let id = client.publish("x", b"1", QoS::ExactlyOnce).await.unwrap();
    client.pubrec().await;
    lose(&world, client).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    assert_eq!(client.release(id).await, ReasonCode::Success);
    let got = reader.message().await;
    assert_eq!((got.qos, &got.payload[..]), (QoS::ExactlyOnce, &b"1"[..]));
}

/// The effective expiry is told when it is not what was asked for. [mqtt 18 #29]
#[tokio::test]
async fn mqtt_4_8_mqtt_18_29_a_clamped_expiry_is_announced() {
    let world = world(kept()).await;
    for (asked, told) in [
        (HOUR, None),
        (60, None),
        (HOUR + 1, Some(HOUR)),
        (u32::MAX, Some(HOUR)),
    ] {
        let client = Client::connect(world.addr, Options::v5("c").expiry(asked)).await;
        let connack = client.connack.unwrap();
        assert_eq!(connack.properties.session_expiry_secs, told, "{asked}");
    }
    let mut config = kept();
    config.listeners[0].options.anonymous_sessions = false;
    let world = World::start(config, MemoryFabric::new()).await;
    let client = Client::connect(world.addr, Options::v5("c").expiry(60)).await;
    let connack = client.connack.unwrap();
    assert_eq!(connack.properties.session_expiry_secs, Some(0));
}

/// A client may change its mind about the expiry while it leaves. [mqtt 4.8]
#[tokio::test]
async fn mqtt_4_8_disconnect_changes_the_expiry() {
    let world = world(kept()).await;
    let mut client = Client::connect(world.addr, stays("c")).await;
    let mut goodbye = Disconnect::new(ReasonCode::Success);
    goodbye.properties.session_expiry_secs = Some(0);
    client.send(&Packet::Disconnect(goodbye.clone())).await;
    client.closed().await;
    let mut client = Client::connect(world.addr, stays("c")).await;
    assert!(!present(&client), "the session ended");
    client.disconnect(ReasonCode::Success).await;
    client.closed().await;
    let client = Client::connect(world.addr, stays("c")).await;
    assert!(present(&client), "the expiry from CONNECT applies");
    let mut other = Client::connect(world.addr, Options::v5("other")).await;
    goodbye.properties.session_expiry_secs = Some(5);
    other.send(&Packet::Disconnect(goodbye)).await;
    assert_eq!(other.closed().await, Some(ReasonCode::ProtocolError));
}

/// Nothing is lost when a session moves from a live connection to a new one, of another version even. [mqtt 4.7]
#[tokio::test]
async fn mqtt_4_7_a_takeover_moves_the_session() {
    let world = world(kept()).await;
    let mut old = Client::connect(world.addr, stays("r")).await;
    old.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = world.client("p").await;
    tell(&mut client, "x", "1", QoS::AtLeastOnce).await;
    let first = old.message().await;
    let mut options = Options::v4("r");
    options.connect.clean_start = false;
    let mut new = Client::connect(world.addr, options).await;
    assert!(present(&new));
    assert_eq!(old.closed().await, Some(ReasonCode::SessionTakenOver));
    let again = take(&mut new).await;
    assert_eq!((again.packet_id, again.dup), (first.packet_id, true));
    tell(&mut client, "x", "2", QoS::AtLeastOnce).await;
    assert_eq!(&take(&mut new).await.payload[..], b"2");
}

/// The window is the client's, whatever waits. [mqtt 18 #38]
#[tokio::test]
async fn mqtt_18_38_the_receive_maximum_of_the_client_holds() {
    let world = world(kept()).await;
    let mut reader = Client::connect(world.addr, stays("r").receive_maximum(10)).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = world.client("p").await;
    for _ in 0..30 {
        tell(&mut client, "x", "", QoS::ExactlyOnce).await;
    }
    for _ in 0..10 {
        reader.message().await;
    }
    reader.send(&Packet::Pingreq).await;
    assert_eq!(
        reader.next().await,
        Some(Packet::Pingresp),
        "the window is full"
    );
}

/// Ten thousand QoS 2 messages wait: every one arrives, in order, once. [mqtt 18 #50]
#[tokio::test]
async fn mqtt_18_50_a_long_queue_arrives_complete() {
    const COUNT: usize = 10_000;
    let mut config = kept();
    config.listeners[0].options.mqtt.queue_messages = Count::new(COUNT as u64);
    let world = world(config).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    lose(&world, reader).await;
    let mut client = world.client("p").await;
    let mut sent = 0;
    while sent < COUNT {
        let mut ids = Vec::new();
        for _ in 0..50 {
            let payload = sent.to_string();
            ids.push(
                client
                    .publish("x", payload.as_bytes(), QoS::ExactlyOnce)
                    .await,
            );
            sent += 1;
        }
        for _ in 0..50 {
            client.pubrec().await;
        }
        for id in ids {
            client.release(id.unwrap()).await;
        }
    }
    let mut reader = Client::connect(world.addr, stays("r")).await;
    let mut next = 0;
    while next < COUNT {
        match reader.next().await {
            Some(Packet::Publish(publish)) => {
                assert_eq!(&publish.payload[..], next.to_string().as_bytes());
                next += 1;
                let id = publish.packet_id.unwrap();
                reader
                    .send(&Packet::PubRec(Ack::new(id, ReasonCode::Success)))
                    .await;
            }
            Some(Packet::PubRel(ack)) => {
                let done = Ack::new(ack.packet_id, ReasonCode::Success);
                reader.send(&Packet::PubComp(done)).await;
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A full queue of a client that is away ends its session: it hears that it missed something. [mqtt 18 #31]
#[tokio::test]
async fn mqtt_8_2_mqtt_18_31_end_session_is_heard_on_return() {
    let mut config = kept();
    config.listeners[0].options.mqtt.queue_full = QueueFull::EndSession;
    config.listeners[0].options.mqtt.queue_messages = Count::new(3);
    let world = world(config).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    lose(&world, reader).await;
    let mut client = world.client("p").await;
    for _ in 0..4 {
        tell(&mut client, "x", "", QoS::AtLeastOnce).await;
    }
    eventually("the session ended", || {
        world.metrics.sessions_away.get() == 0
    })
    .await;
    assert_eq!(world.metrics.queue_dropped(QueueFull::EndSession).get(), 1);
    let reader = Client::connect(world.addr, stays("r")).await;
    assert!(!present(&reader));
}

/// With `block` the publisher waits for room, pings and others do not. [mqtt 8.2]
#[tokio::test]
async fn mqtt_8_2_block_holds_the_acknowledgement_back() {
    let mut config = kept();
    let listener = &mut config.listeners[0];
    listener.options.mqtt.queue_full = QueueFull::Block;
    listener.options.mqtt.queue_messages = Count::new(2);
    listener.options.mqtt.queue_block_for = vec![Parsed("anonymous".parse().unwrap())];
    let world = world(config).await;
    let mut reader = Client::connect(world.addr, stays("r").receive_maximum(1)).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = world.client("p").await;
    for _ in 0..2 {
        tell(&mut client, "x", "", QoS::AtLeastOnce).await;
    }
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        client.publish("x", b"waits", qos).await;
    }
    client.send(&Packet::Pingreq).await;
    assert_eq!(client.next().await, Some(Packet::Pingresp));
    take(&mut reader).await;
    assert_eq!(client.puback().await.1, ReasonCode::Success);
    take(&mut reader).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(&take(&mut reader).await.payload[..], b"waits");
    assert_eq!(&take(&mut reader).await.payload[..], b"waits");
    assert_eq!(world.metrics.queue_dropped(QueueFull::Block).get(), 0);
}

/// UNSUBACK and PINGRESP come although the queue is full and the window closed. [mqtt 18 #32]
#[tokio::test]
async fn mqtt_18_32_answers_pass_a_full_queue() {
    let mut config = kept();
    config.listeners[0].options.mqtt.queue_messages = Count::new(5);
    let world = world(config).await;
    let mut reader = Client::connect(world.addr, stays("r").receive_maximum(1)).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = world.client("p").await;
    for _ in 0..10 {
        tell(&mut client, "x", "", QoS::AtLeastOnce).await;
    }
    reader.message().await;
    let unsuback = reader.unsubscribe(&["x", "never"]).await;
    let codes = [ReasonCode::Success, ReasonCode::NoSubscriptionExisted];
    assert_eq!(unsuback.codes, codes);
    assert_eq!(world.metrics.queue_dropped(QueueFull::DropNewest).get(), 5);
}

/// Another principal gets nothing of a session whose owner is away, in any version, clean or not. [mqtt 9.4] [S8-34]
#[tokio::test]
async fn mqtt_9_4_an_absent_owner_keeps_its_client_id() {
    let (mut config, _passwords) = with_passwords(&["ann", "bob"]);
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    let world = World::start(config, MemoryFabric::new()).await;
    let mut owner = Client::connect(world.addr, stays("id").login("ann", "ann")).await;
    owner.subscribe("mine", QoS::AtLeastOnce).await;
    lose(&world, owner).await;
    for version in [Version::V311, Version::V5] {
        for clean in [true, false] {
            let mut options = Options::new(version, "id").login("bob", "bob");
            options.connect.clean_start = clean;
            let other = Client::try_connect(world.addr, options).await;
            let refused = Some(ReasonCode::ClientIdentifierNotValid);
            assert_eq!(other.refusal(), refused);
        }
    }
    let mut bob = Client::connect(world.addr, Options::v5("bob").login("bob", "bob")).await;
    tell(&mut bob, "mine", "for ann", QoS::AtLeastOnce).await;
    let mut owner = Client::connect(world.addr, stays("id").login("ann", "ann")).await;
    assert!(present(&owner));
    assert_eq!(&take(&mut owner).await.payload[..], b"for ann");
}

/// The answer of a route comes after the publisher has gone: the repeat hears it, and nothing is sent twice. [mqtt 4.3]
#[tokio::test]
async fn mqtt_4_3_a_qos_2_answer_waits_for_a_client_that_returns() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = kept();
    config.ingress = vec![push("in", "x")];
    let world = World::start(config, fabric).await;
    let mut reader = world.client("r").await;
    reader.subscribe("x", QoS::AtMostOnce).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(9);
    client.publish_with(publish.clone()).await;
    reader.message().await;
    lose(&world, client).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    publish.dup = true;
    client.publish_with(publish).await;
    client.ping().await;
    probe.release(1);
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(probe.seen(), 1, "the route got it once");
    reader.silent_for(Duration::from_millis(50)).await;
}

/// QoS 2 is exactly once here and not beyond: a route whose answer stayed unknown is asked again. [mqtt 15 N2]
#[tokio::test]
async fn mqtt_n2_a_route_may_get_a_qos_2_message_twice() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.then(Outcome::Indeterminate);
    let mut config = kept();
    config.ingress = vec![push("in", "x")];
    let world = World::start(config, fabric).await;
    let mut reader = world.client("r").await;
    reader.subscribe("x", QoS::AtMostOnce).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(9);
    client.publish_with(publish.clone()).await;
    client.ping().await;
    lose(&world, client).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    publish.dup = true;
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(probe.seen(), 2);
    reader.message().await;
    reader.silent_for(Duration::from_millis(50)).await;
}

/// 3.1.1: whoever is taken over has not said goodbye, so its will is published. [mqtt 18 #7]
#[tokio::test]
async fn mqtt_18_7_a_3_1_1_takeover_publishes_the_will() {
    let world = world(kept()).await;
    let mut watcher = world.client("watcher").await;
    watcher.subscribe("will", QoS::AtLeastOnce).await;
    for clean in [true, false] {
        let mut options = Options::v4("same").will("will", "gone", None);
        options.connect.clean_start = clean;
        let mut old = Client::connect(world.addr, options.clone()).await;
        let new = Client::connect(world.addr, options).await;
        assert_eq!(present(&new), !clean);
        assert_eq!(old.closed().await, None);
        assert_eq!(&take(&mut watcher).await.payload[..], b"gone");
        drop(new);
        assert_eq!(&take(&mut watcher).await.payload[..], b"gone");
    }
}

/// Retained messages answer a subscription, not a return. [mqtt 18 #36]
#[tokio::test]
async fn mqtt_18_36_a_return_brings_no_retained_messages() {
    let world = world(kept()).await;
    let mut client = world.client("p").await;
    let mut publish = message("x", b"1", QoS::AtLeastOnce);
    publish.retain = true;
    client.publish_with(publish).await;
    client.puback().await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    assert!(take(&mut reader).await.retain);
    reader.ping().await;
    let mut taken = Client::connect(world.addr, stays("r")).await;
    taken.send(&Packet::Pingreq).await;
    assert_eq!(taken.next().await, Some(Packet::Pingresp));
    lose(&world, taken).await;
    let mut back = Client::connect(world.addr, stays("r")).await;
    assert!(present(&back));
    back.send(&Packet::Pingreq).await;
    assert_eq!(back.next().await, Some(Packet::Pingresp));
}
