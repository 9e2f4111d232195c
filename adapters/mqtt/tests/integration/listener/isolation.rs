//! The queue of a misbehaving client is bounded.

use weida_engine::config::Count;
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::listener::common::{Client, ConnectOptions, TestServer, config};

#[tokio::test]
async fn queue_of_a_client_that_never_acknowledges_is_bounded() {
    let mut config = config();
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(100));
    let server = TestServer::with_config(config).await;
    let mut stalled = server.client("lazy").await;
    stalled.subscribe("x", QoS::AtLeastOnce).await;
    let mut source = server.client("source").await;
    for _ in 0..300 {
        assert_eq!(
            source.publish_acked("x", &[0; 100]).await,
            ReasonCode::Success
        );
    }
    assert_eq!(server.metrics.queue_messages.get(), 100);
    let policy = weida_mqtt::config::QueueFull::DropNewest;
    assert_eq!(server.metrics.queue_dropped(policy).get(), 200);
    stalled.send(&weida_mqtt::codec::Packet::Pingreq).await;
    drop(stalled);
    wait_for("the queue is released", || {
        server.metrics.queue_messages.get() == 0
    })
    .await;
}

#[tokio::test]
async fn end_session_policy_disconnects_with_quota_exceeded() {
    let mut config = config();
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(10));
    config.listeners[0].options.mqtt.queue_full = weida_mqtt::config::QueueFull::EndSession;
    let server = TestServer::with_config(config).await;
    let mut stalled = server.client("lazy").await;
    stalled.subscribe("x", QoS::AtLeastOnce).await;
    let mut source = server.client("source").await;
    for _ in 0..11 {
        source.publish_acked("x", b"").await;
    }
    assert_eq!(stalled.wait_closed().await, Some(ReasonCode::QuotaExceeded));
    assert_eq!(server.metrics.closed(CloseCause::QueueFull).get(), 1);
}

#[tokio::test]
async fn control_packets_bypass_a_full_queue() {
    let server = TestServer::local().await;
    let mut client = Client::connect(server.addr, ConnectOptions::v5("c").receive_maximum(1)).await;
    client.subscribe("x", QoS::AtLeastOnce).await;
    let mut source = server.client("source").await;
    for _ in 0..1010 {
        source.publish("x", b"", QoS::AtLeastOnce).await;
        source.puback().await;
    }
    let first = client.next_message().await;
    client.ping().await;
    let unsuback = client.unsubscribe(&["x"]).await;
    assert_eq!(unsuback.codes, [ReasonCode::Success]);
    client.acknowledge(&first).await;
}
