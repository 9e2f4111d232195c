//! Tests of publishers that are blocked by a full subscriber queue (`queue_full = "block"`).

use std::time::Duration;

use weida_engine::config::{Count, Parsed};
use weida_mqtt::codec::{Ack, Packet, PacketId, QoS, ReasonCode};
use weida_mqtt::config::{Config, QueueFull};

use crate::listener::common::{
    Client, Disk, TestServer, advance_clock, persistent_config, persistent_options,
};
use weida_mqtt::testing::message;

/// Returns a configuration whose queues block publishers after one message.
fn blocking_config() -> Config {
    let mut config = persistent_config();
    let listener = &mut config.listeners[0];
    listener.options.mqtt.queue_full = QueueFull::Block;
    listener.options.mqtt.queue_messages = Some(Count::new(1));
    listener.options.mqtt.queue_block_for = vec![Parsed("anonymous".parse().unwrap())];
    config
}

/// Creates an offline session that is subscribed to `x`.
async fn offline_subscriber(server: &TestServer) {
    let mut client = Client::connect(server.addr, persistent_options("sleeper")).await;
    client.subscribe("x", QoS::ExactlyOnce).await;
    client.disconnect(ReasonCode::Success).await;
    client.wait_closed().await;
}

#[tokio::test]
async fn blocked_publish_is_dropped_after_ten_seconds() {
    let server = TestServer::with_disk(blocking_config(), &Disk::new()).await;
    offline_subscriber(&server).await;
    let mut client = server.client("p").await;
    client.publish_acked("x", b"fits").await;
    let blocked_id = client.publish("x", b"waits", QoS::AtLeastOnce).await;
    client.ping().await;
    let lost = || server.metrics.queue_dropped(QueueFull::Block).get();
    advance_clock(Duration::from_millis(9_500)).await;
    client.ping().await;
    assert_eq!(lost(), 0);
    advance_clock(Duration::from_millis(600)).await;
    assert_eq!(Some(client.puback().await.0), blocked_id);
    assert_eq!(lost(), 1);
    let mut reader = Client::connect(server.addr, persistent_options("sleeper")).await;
    let received = reader.next_message().await;
    assert_eq!(&received.payload[..], b"fits");
    reader.acknowledge(&received).await;
    client.publish_acked("x", b"end").await;
    assert_eq!(&reader.next_message().await.payload[..], b"end");
}

/// The packet identifier is stored, so the publisher's retransmission is treated as a duplicate.
/// The blocked message must therefore be stored too.
#[tokio::test]
async fn blocked_qos2_message_survives_reconnect_and_crash() {
    for killed in [false, true] {
        let disk = Disk::new();
        let mut server = TestServer::with_disk(blocking_config(), &disk).await;
        offline_subscriber(&server).await;
        let mut client = Client::connect(server.addr, persistent_options("p")).await;
        client.publish_acked("x", b"1").await;
        let id = PacketId::new(77).unwrap();
        let mut publish = message("x", b"2", QoS::ExactlyOnce);
        publish.packet_id = Some(id);
        client.publish_with(publish.clone()).await;
        client.ping().await;
        // CONNACK waits until all earlier changes are committed.
        drop(Client::connect(server.addr, persistent_options("another")).await);
        drop(client);
        if killed {
            server.kill().await;
            server = TestServer::with_disk(blocking_config(), &disk).await;
        }
        let mut client = Client::connect(server.addr, persistent_options("p")).await;
        publish.dup = true;
        client.publish_with(publish).await;
        assert_eq!(client.pubrec().await, (id, ReasonCode::Success), "{killed}");
        assert_eq!(client.release(id).await, ReasonCode::Success);
        let mut reader = Client::connect(server.addr, persistent_options("sleeper")).await;
        let first = reader.next_message().await;
        assert_eq!(&first.payload[..], b"1");
        reader.acknowledge(&first).await;
        let second = reader.next_message().await;
        assert_eq!(
            (&second.payload[..], second.qos),
            (&b"2"[..], QoS::ExactlyOnce),
            "{killed}"
        );
        let ack = Ack::new(second.packet_id.unwrap(), ReasonCode::Success);
        reader.send(&Packet::PubRec(ack.clone())).await;
        assert!(matches!(reader.next().await, Some(Packet::PubRel(_))));
        reader.send(&Packet::PubComp(ack)).await;
        client.publish_acked("x", b"end").await;
        assert_eq!(&reader.next_message().await.payload[..], b"end", "{killed}");
    }
}
