//! Bursts of messages and subscriptions.

use std::ops::Range;
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::{Instant, sleep};
use weida_engine::config::Size;
use weida_mqtt::codec::{
    Encoder, Packet, QoS, Subscribe, SubscribeOptions, SubscribeProperties, TopicFilter, Version,
};

use crate::listener::common::{Client, TestServer, config};
use weida_mqtt::testing::message;

/// Publishes messages of the given sizes in one write, as an MQTT 3.1.1 client.
async fn burst(client: &mut Client, qos: QoS, sizes: &[usize]) {
    let mut bytes = BytesMut::new();
    for size in sizes {
        let mut publish = message("x", &vec![7; *size], qos);
        publish.packet_id = (qos != QoS::AtMostOnce).then(|| client.next_packet_id());
        Encoder::new(Version::V311)
            .encode_publish(&publish, &mut bytes)
            .unwrap();
    }
    client.send_raw(&bytes).await;
}

/// Receives and acknowledges messages of the given sizes, starting a little late.
async fn consume(client: &mut Client, sizes: &[usize]) {
    sleep(Duration::from_millis(100)).await;
    for size in sizes {
        let received = client.next_message().await;
        assert_eq!(received.payload.len(), *size);
        client.acknowledge(&received).await;
    }
}

/// Subscribes to `device/N` in one packet, and returns the number of granted filters.
async fn subscribe_all(client: &mut Client, numbers: Range<usize>) -> usize {
    let options = SubscribeOptions::new(QoS::AtMostOnce);
    let filter = |number| TopicFilter::parse(&format!("device/{number}")).unwrap();
    let subscribe = Subscribe {
        packet_id: client.next_packet_id(),
        properties: SubscribeProperties::default(),
        filters: numbers.map(|number| (filter(number), options)).collect(),
    };
    client.send(&Packet::Subscribe(subscribe)).await;
    let codes = client.suback().await.codes;
    codes.iter().filter(|code| !code.is_error()).count()
}

#[tokio::test]
async fn burst_beyond_the_queue_limits_reaches_a_subscriber_that_reads() {
    let server = TestServer::local().await;
    let mut reader = server.client_v4("reader").await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut source = server.client_v4("source").await;
    let mixed = [1, 600_000, 1, 16 << 20, 1, 5 << 20, 16 << 20, 1];
    for (qos, sizes) in [
        (QoS::AtMostOnce, &[100_000; 400][..]),
        (QoS::AtMostOnce, &mixed),
        (QoS::AtLeastOnce, &[1; 3000]),
        (QoS::AtLeastOnce, &mixed),
    ] {
        tokio::join!(burst(&mut source, qos, sizes), consume(&mut reader, sizes));
    }
}

#[tokio::test]
async fn stalled_subscribers_pause_a_publisher_once_and_then_lose_messages() {
    let mut config = config();
    config.listeners[0].options.mqtt.queue_bytes = Some(Size::new(64 << 10));
    let server = TestServer::with_config(config).await;
    let mut clients = Vec::new();
    for number in 0..20 {
        let mut client = server.client(&format!("c{number}")).await;
        client.subscribe("x", QoS::AtLeastOnce).await;
        clients.push(client);
    }
    let mut source = server.client_v4("source").await;
    let sizes = [1000; 500];
    let started = Instant::now();
    tokio::join!(
        burst(&mut source, QoS::AtLeastOnce, &sizes),
        consume(&mut clients[0], &sizes)
    );
    // A pause for each subscriber or message would take at least 19 s of virtual time.
    assert!(started.elapsed() < Duration::from_secs(10));
    assert!(server.metrics.queue_bytes.get() <= 20 * (64 << 10));
}

#[tokio::test]
async fn thousands_of_filters_get_their_retained_messages() {
    let server = TestServer::local().await;
    let mut source = server.client("source").await;
    for number in 0..12_000 {
        let mut state = message(&format!("device/{number}"), &[7; 100], QoS::AtMostOnce);
        state.retain = true;
        source.publish_with(state).await;
    }
    source.ping().await;
    let mut hub = server.client_v4("hub").await;
    assert_eq!(subscribe_all(&mut hub, 0..3000).await, 3000);
    consume(&mut hub, &[100; 3000]).await;
    hub.subscribe("#", QoS::AtMostOnce).await;
    consume(&mut hub, &vec![100; 12_000]).await;
}
