//! Publishers that wait for a full queue (`queue_full = "block"`), to the end of their patience and beyond their connections.
//! [mqtt 8.2]

use std::time::Duration;

use tokio::time::{advance, pause, resume};
use weida_bridge::config::{Count, Parsed};
use weida_mqtt::codec::{Ack, Packet, PacketId, QoS, ReasonCode};
use weida_mqtt::config::{Config, QueueFull, SessionExpiry};

use crate::common::client::message;
use crate::common::{Client, Disk, Options, World, config};

/// Sessions that hold publishers up once they have one message.
fn blocking() -> Config {
    let mut config = config();
    let listener = &mut config.listeners[0];
    listener.options.mqtt.queue_full = QueueFull::Block;
    listener.options.mqtt.queue_messages = Count::new(1);
    listener.options.mqtt.queue_block_for = vec![Parsed("anonymous".parse().unwrap())];
    listener.options.session_expiry_max = Some(SessionExpiry::After(Duration::from_secs(3600)));
    listener.options.anonymous_sessions = true;
    config
}

fn stays(id: &str) -> Options {
    Options::v5(id).not_clean().expiry(3600)
}

/// A session whose client is away.
async fn sleeper(world: &World) {
    let mut client = Client::connect(world.addr, stays("sleeper")).await;
    client.subscribe("x", QoS::ExactlyOnce).await;
    client.disconnect(ReasonCode::Success).await;
    client.closed().await;
}

/// Ten seconds are the longest that a publish waits; then its copy is lost, and counted as such.
#[tokio::test]
async fn mqtt_8_2_nobody_waits_longer_than_ten_seconds() {
    let world = World::on(blocking(), &Disk::new()).await;
    sleeper(&world).await;
    let mut client = world.client("p").await;
    client.publish_acked("x", b"fits").await;
    let waits = client.publish("x", b"waits", QoS::AtLeastOnce).await;
    client.ping().await;
    let lost = || world.metrics.queue_dropped(QueueFull::Block).get();
    pause();
    advance(Duration::from_millis(9_500)).await;
    resume();
    client.ping().await;
    assert_eq!(lost(), 0);
    pause();
    advance(Duration::from_millis(600)).await;
    resume();
    assert_eq!(Some(client.puback().await.0), waits);
    assert_eq!(lost(), 1);
    let mut reader = Client::connect(world.addr, stays("sleeper")).await;
    let got = reader.message().await;
    assert_eq!(&got.payload[..], b"fits");
    reader.acknowledge(&got).await;
    client.publish_acked("x", b"end").await;
    assert_eq!(&reader.message().await.payload[..], b"end");
}

/// A QoS 2 message that waits for room is neither lost nor doubled when its publisher reconnects, nor when the gateway is
/// killed meanwhile: its identifier is known, so nobody would hand it out a second time. [mqtt 4.3]
#[tokio::test]
async fn mqtt_8_2_a_blocked_qos_2_message_survives_its_publisher_and_the_gateway() {
    for killed in [false, true] {
        let disk = Disk::new();
        let mut world = World::on(blocking(), &disk).await;
        sleeper(&world).await;
        let mut client = Client::connect(world.addr, stays("p")).await;
        client.publish_acked("x", b"1").await;
        let id = PacketId::new(77).unwrap();
        let mut publish = message("x", b"2", QoS::ExactlyOnce);
        publish.packet_id = Some(id);
        client.publish_with(publish.clone()).await;
        client.ping().await;
        // A CONNACK waits for everything that was told before it.
        drop(Client::connect(world.addr, stays("another")).await);
        drop(client);
        if killed {
            world.kill().await;
            world = World::on(blocking(), &disk).await;
        }
        let mut client = Client::connect(world.addr, stays("p")).await;
        publish.dup = true;
        client.publish_with(publish).await;
        assert_eq!(client.pubrec().await, (id, ReasonCode::Success), "{killed}");
        assert_eq!(client.release(id).await, ReasonCode::Success);
        let mut reader = Client::connect(world.addr, stays("sleeper")).await;
        let first = reader.message().await;
        assert_eq!(&first.payload[..], b"1");
        reader.acknowledge(&first).await;
        let second = reader.message().await;
        assert_eq!(
            (&second.payload[..], second.qos),
            (&b"2"[..], QoS::ExactlyOnce),
            "{killed}"
        );
        let taken = Ack::new(second.packet_id.unwrap(), ReasonCode::Success);
        reader.send(&Packet::PubRec(taken.clone())).await;
        assert!(matches!(reader.next().await, Some(Packet::PubRel(_))));
        reader.send(&Packet::PubComp(taken)).await;
        client.publish_acked("x", b"end").await;
        assert_eq!(&reader.message().await.payload[..], b"end", "{killed}");
    }
}
