//! Tests of shared subscriptions between clients.

use std::time::Duration;

use weida_engine::{AckOn, MemoryRouteTable, Outcome};
use weida_mqtt::codec::{Packet, Publish, QoS, ReasonCode};
use weida_mqtt::config::SessionExpiry;
use weida_testkit::wait_for;

use crate::listener::common::{Client, ConnectOptions, TestServer, config, egress, envelope};
use weida_mqtt::testing::message;

const QUIET_PERIOD: Duration = Duration::from_millis(100);
const SHARED_FILTER: &str = "$share/workers/work/#";

async fn worker(server: &TestServer, id: &str, window: u16) -> Client {
    let options = ConnectOptions::v5(id).receive_maximum(window);
    let mut worker = Client::connect(server.addr, options).await;
    let granted = worker.subscribe(SHARED_FILTER, QoS::AtLeastOnce).await;
    assert_eq!(granted, ReasonCode::GrantedQos1);
    worker
}

#[tokio::test]
async fn every_message_reaches_one_member() {
    const MESSAGES: u16 = 600;
    let server = TestServer::local().await;
    let mut all = server.client("all").await;
    all.subscribe("work/#", QoS::AtMostOnce).await;
    let mut workers = tokio::task::JoinSet::new();
    let (done, mut seen) = tokio::sync::mpsc::channel(usize::from(MESSAGES));
    for (id, window) in [("a", 1), ("b", 2), ("c", 3)] {
        let mut worker = worker(&server, id, window).await;
        let done = done.clone();
        workers.spawn(async move {
            while let Some(Packet::Publish(publish)) = worker.next().await {
                worker.acknowledge(&publish).await;
                done.send(publish.topic.as_str().to_owned()).await.unwrap();
            }
        });
    }
    let mut producer = server.client("boss").await;
    for index in 0..MESSAGES {
        let code = producer
            .publish_acked(&format!("work/{index:03}"), b"")
            .await;
        assert_eq!(code, ReasonCode::Success);
    }
    let mut topics = Vec::new();
    for index in 0..MESSAGES {
        topics.push(seen.recv().await.unwrap());
        assert_eq!(
            all.next_message().await.topic.as_str(),
            format!("work/{index:03}")
        );
    }
    topics.sort_unstable();
    topics.dedup();
    assert_eq!(topics.len(), usize::from(MESSAGES), "no duplicates");
    wait_for("the group's queue is empty", || {
        server.metrics.share_messages.get() == 0
    })
    .await;
    workers.shutdown().await;
}

#[tokio::test]
async fn unacknowledged_messages_of_a_lost_member_are_reassigned() {
    let server = TestServer::local().await;
    let mut leaving = worker(&server, "a", 9).await;
    let mut remaining = worker(&server, "b", 9).await;
    let mut producer = server.client("boss").await;
    let mut unacked = Vec::new();
    for index in 0..8u8 {
        producer.publish_acked("work/x", &[index]).await;
    }
    for _ in 0..4 {
        unacked.push(leaving.next_message().await.payload[0]);
    }
    drop(leaving);
    let mut received = Vec::new();
    for _ in 0..8 {
        let publish = remaining.next_message().await;
        remaining.acknowledge(&publish).await;
        assert!(!publish.dup, "it is new to this client");
        received.push(publish.payload[0]);
    }
    assert_eq!(received[4..], unacked, "in the original order");
    received.sort_unstable();
    assert_eq!(received, (0..8).collect::<Vec<_>>());
    for index in 8..10u8 {
        producer.publish_acked("work/x", &[index]).await;
        let publish = remaining.next_message().await;
        remaining.acknowledge(&publish).await;
        assert_eq!(publish.payload[0], index);
    }
}

/// [MQTT-4.8.2-6]
#[tokio::test]
async fn rejected_message_is_not_reassigned() {
    let server = TestServer::local().await;
    let mut a = worker(&server, "a", 9).await;
    let mut b = worker(&server, "b", 9).await;
    let mut producer = server.client("boss").await;
    producer.publish_acked("work/x", b"").await;
    let publish = a.next_message().await;
    let reason = ReasonCode::ImplementationSpecificError;
    let rejection = weida_mqtt::codec::Ack::new(publish.packet_id.unwrap(), reason);
    a.send(&Packet::PubAck(rejection)).await;
    a.ping().await;
    drop(a);
    b.assert_silent_for(QUIET_PERIOD).await;
}

/// [MQTT-4.8.2-5]
#[tokio::test]
async fn sent_qos2_message_is_not_reassigned() {
    let server = TestServer::local().await;
    let mut a = worker(&server, "a", 1).await;
    let mut b = server.client("b").await;
    a.subscribe(SHARED_FILTER, QoS::ExactlyOnce).await;
    let mut producer = server.client("boss").await;
    for payload in [b"1", b"2"] {
        producer.publish("work/x", payload, QoS::ExactlyOnce).await;
        producer.pubrec().await;
    }
    let first = a.next_message().await;
    assert_eq!(
        (&first.payload[..], first.qos),
        (&b"1"[..], QoS::ExactlyOnce)
    );
    b.subscribe(SHARED_FILTER, QoS::ExactlyOnce).await;
    assert_eq!(&b.next_message().await.payload[..], b"2");
    drop(a);
    let policy = weida_mqtt::config::QueueFull::DropNewest;
    wait_for("the drop is counted", || {
        server.metrics.queue_dropped(policy).get() == 1
    })
    .await;
    b.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn shared_subscription_is_not_merged_with_ordinary_ones() {
    let server = TestServer::local().await;
    let mut a = worker(&server, "a", 9).await;
    a.subscribe("work/#", QoS::AtMostOnce).await;
    a.subscribe("work/+", QoS::AtMostOnce).await;
    let mut producer = server.client("boss").await;
    producer.publish_acked("work/x", b"").await;
    let mut received = [a.next_message().await.qos, a.next_message().await.qos];
    received.sort_unstable();
    assert_eq!(received, [QoS::AtMostOnce, QoS::AtLeastOnce]);
    a.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn shared_subscription_gets_no_retained_replay() {
    let server = TestServer::local().await;
    let mut producer = server.client("boss").await;
    let retained = |payload| Publish {
        retain: true,
        ..message("work/x", payload, QoS::AtMostOnce)
    };
    producer.publish_with(retained(b"old")).await;
    producer.ping().await;
    let mut a = worker(&server, "a", 9).await;
    a.assert_silent_for(QUIET_PERIOD).await;
    producer.publish_with(retained(b"new")).await;
    let received = a.next_message().await;
    assert_eq!(
        (&received.payload[..], received.retain),
        (&b"new"[..], false)
    );
}

#[tokio::test]
async fn a_request_goes_to_one_of_shared_responders() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("ask", 16);
    let mut config = config();
    config.egress = vec![egress("ask", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let mut a = worker(&server, "a", 9).await;
    let mut b = worker(&server, "b", 9).await;
    let deadline = tokio::time::Instant::now() + Duration::from_secs(5);
    for round in 0..2 {
        let request = envelope("work.x", b"?");
        let outcome = probe.request(request, deadline);
        let (responder, other) = match round {
            0 => (&mut a, &mut b),
            _ => (&mut b, &mut a),
        };
        let request = responder.next_message().await;
        responder.acknowledge(&request).await;
        let address = request.properties.message.response_topic.clone().unwrap();
        let mut reply = message(address.as_str(), b"!", QoS::AtMostOnce);
        reply.properties.message.correlation_data =
            request.properties.message.correlation_data.clone();
        responder.publish_with(reply).await;
        let Outcome::Reply(reply) = outcome.await else {
            panic!("expected a reply");
        };
        assert_eq!(&reply.payload[..], b"!");
        other.assert_silent_for(QUIET_PERIOD).await;
    }
}

#[tokio::test]
async fn unacknowledged_message_stays_with_an_offline_member() {
    let mut config = config();
    let listener = &mut config.listeners[0];
    listener.options.anonymous_sessions = Some(true);
    listener.options.session_expiry_max = Some(SessionExpiry::Never);
    let server = TestServer::with_config(config).await;
    let persistent = || ConnectOptions::v5("a").not_clean().expiry(60);
    let mut a = Client::connect(server.addr, persistent()).await;
    a.subscribe(SHARED_FILTER, QoS::AtLeastOnce).await;
    let mut producer = server.client("boss").await;
    producer.publish_acked("work/x", b"1").await;
    a.next_message().await;
    let mut b = worker(&server, "b", 9).await;
    drop(a);
    server.wait_offline(1).await;
    let mut a = Client::connect(server.addr, persistent()).await;
    let received = a.next_message().await;
    assert_eq!((&received.payload[..], received.dup), (&b"1"[..], true));
    a.acknowledge(&received).await;
    a.assert_silent_for(QUIET_PERIOD).await;
    b.assert_silent_for(QUIET_PERIOD).await;
}
