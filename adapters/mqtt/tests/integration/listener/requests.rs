//! Tests of request-reply between MQTT clients and routes, in both directions.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_engine::{AckOn, DropCause, MemoryRouteTable, Outcome, Refusal, Reply};
use weida_mqtt::codec::{Publish, QoS, ReasonCode, TopicName};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, TestServer, allow, config, egress, envelope, persistent_config,
    request_route,
};
use weida_mqtt::testing::{message, user_properties};

fn request(topic: &str, response_topic: &str) -> Publish {
    let mut publish = message(topic, b"question", QoS::AtLeastOnce);
    publish.properties.message.response_topic = Some(TopicName::parse(response_topic).unwrap());
    publish.properties.message.correlation_data = Some(Bytes::from_static(b"c-1"));
    publish
}

/// The reply is published to the Response Topic with the same Correlation Data.
#[tokio::test]
async fn mqtt_requester_gets_the_reply_of_the_route() {
    let route_table = MemoryRouteTable::new();
    let response = Reply {
        payload: Bytes::from_static(b"42"),
        ..Reply::default()
    };
    let probe = route_table.add_ingress("ask", Outcome::Reply(Box::new(response)));
    let mut config = config();
    config.ingress = vec![request_route("ask", "ask/#", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    client.subscribe("back/c", QoS::AtLeastOnce).await;
    client.publish_with(request("ask/life", "back/c")).await;
    let mut acked = None;
    let mut received = None;
    for _ in 0..2 {
        match client.next().await.unwrap() {
            weida_mqtt::codec::Packet::PubAck(ack) => acked = Some(ack.reason),
            weida_mqtt::codec::Packet::Publish(publish) => received = Some(publish),
            other => panic!("unexpected {other:?}"),
        }
    }
    let received = received.unwrap();
    assert_eq!(acked, Some(ReasonCode::Success));
    assert_eq!(
        (received.topic.as_str(), &received.payload[..]),
        ("back/c", &b"42"[..])
    );
    assert_eq!(
        received.properties.message.correlation_data.as_deref(),
        Some(&b"c-1"[..])
    );
    assert_eq!(probe.next().await.topic.as_str(), "ask/life");
}

#[tokio::test]
async fn message_without_a_response_topic_passes_one_way() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Receipt);
    let out = route_table.add_egress("rpc", 4);
    let mut config = config();
    config.ingress = vec![request_route("ask", "ask/#", AckOn::Reply)];
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    client.subscribe("rpc/#", QoS::AtMostOnce).await;
    client.publish("ask/a", b"event", QoS::AtMostOnce).await;
    client.publish("ask/b", b"event", QoS::AtLeastOnce).await;
    assert_eq!(client.puback().await.1, ReasonCode::Success);
    for _ in 0..2 {
        assert!(probe.next().await.is_one_way);
    }

    let mut event = envelope("rpc.7", b"event");
    event.is_one_way = true;
    let outcome = out.request(event, Instant::now() + Duration::from_secs(3600));
    let received = client.next_message().await;
    assert_eq!(received.properties.message.response_topic, None);
    assert!(matches!(outcome.await, Outcome::Reply(_)));
}

#[tokio::test]
async fn failed_request_gets_an_empty_reply_with_an_error_property() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Indeterminate);
    let mut config = config();
    config.ingress = vec![request_route("ask", "ask/#", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    let mut observer = server.client("watch").await;
    observer.subscribe("back/#", QoS::AtMostOnce).await;
    let cases = [
        (
            Outcome::Refused(Refusal::UnknownEndpoint),
            "unknown-endpoint",
        ),
        (
            Outcome::Dropped(DropCause::NoSubscriber),
            "unknown-endpoint",
        ),
        (Outcome::Refused(Refusal::Rejected), "rejected"),
        (Outcome::Refused(Refusal::TooLarge), "too-large"),
        (Outcome::Expired, "no-reply"),
        (Outcome::Indeterminate, "indeterminate"),
    ];
    for (outcome, error) in cases {
        probe.set_outcome(outcome);
        client.publish_with(request("ask/x", "back/c")).await;
        assert_eq!(
            client.puback().await.1,
            ReasonCode::Success,
            "with ack_on = sent, PUBACK does not wait for the reply"
        );
        let received = observer.next_message().await;
        assert!(received.payload.is_empty());
        let pairs: Vec<_> = received.properties.message.user_properties.iter().collect();
        assert_eq!(pairs, [("weida-error", error)]);
    }
}

#[tokio::test]
async fn request_needs_an_authorized_response_topic() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Indeterminate);
    let mut config = config();
    config.acl = vec![allow("anonymous", &["ask/#", "back/#"], &["#"])];
    config.ingress = vec![request_route("ask", "ask/#", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    probe.hold();
    client.publish_with(request("ask/x", "back/c")).await;
    assert_eq!(client.puback().await.1, ReasonCode::Success);
    client.publish_with(request("ask/x", "secret/door")).await;
    assert_eq!(client.puback().await.1, ReasonCode::NotAuthorized);
    probe.release_all();
    wait_for("only one request is forwarded", || probe.seen() == 1).await;
}

#[tokio::test]
async fn response_topic_must_have_the_reply_prefix_of_its_route() {
    let route_table = MemoryRouteTable::new();
    route_table
        .add_ingress("ask", Outcome::Indeterminate)
        .hold();
    let mut config = config();
    config.ingress = vec![request_route("ask", "ask/#", AckOn::Sent)];
    config.ingress[0].route.replies.prefixes = vec!["back/".into()];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    for (topic, code) in [
        ("cmd/7", ReasonCode::NotAuthorized),
        ("back/c", ReasonCode::Success),
    ] {
        client.publish_with(request("ask/x", topic)).await;
        assert_eq!(client.puback().await.1, code);
    }
}

#[tokio::test]
async fn route_gets_the_first_valid_reply_of_an_mqtt_responder() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("rpc", 4);
    let mut config = config();
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let mut responder = server.client("device").await;
    let mut other = server.client("outsider").await;
    responder.subscribe("rpc/#", QoS::AtLeastOnce).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let pending_outcome = probe.request(envelope("rpc.7", b"state?"), deadline);
    let delivered = responder.next_message().await;
    responder.acknowledge(&delivered).await;
    let response_topic = delivered.properties.message.response_topic.clone().unwrap();
    assert!(
        response_topic
            .as_str()
            .starts_with("$reply/abababababababab/")
    );
    assert!(delivered.properties.message.message_expiry_secs.is_some());
    let mut response = message("x", b"open", QoS::AtLeastOnce);
    response.topic = response_topic;
    response.properties.message.user_properties = user_properties(&[("site", "7")]);
    // Replies without the Correlation Data, or from a session that did not get the request, are
    // rejected.
    responder.publish_with(response.clone()).await;
    assert_eq!(responder.puback().await.1, ReasonCode::NotAuthorized);
    response.properties.message.correlation_data =
        delivered.properties.message.correlation_data.clone();
    other.publish_with(response.clone()).await;
    assert_eq!(other.puback().await.1, ReasonCode::NotAuthorized);
    responder.publish_with(response.clone()).await;
    assert_eq!(responder.puback().await.1, ReasonCode::Success);
    let Outcome::Reply(reply) = pending_outcome.await else {
        panic!("no reply")
    };
    assert_eq!(&reply.payload[..], b"open");
    assert_eq!(reply.headers.get("site"), Some("7"));
    responder.publish_with(response).await;
    assert_eq!(
        responder.puback().await.1,
        ReasonCode::NoMatchingSubscribers,
        "only the first reply is accepted"
    );
    assert_eq!(server.metrics.late_reply.get(), 1);
}

/// The request fails immediately if there is no subscriber, and at its deadline if there is no
/// reply.
#[tokio::test]
async fn route_request_without_a_reply_never_hangs() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("rpc", 4);
    let mut config = config();
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let started = Instant::now();
    let deadline = started + Duration::from_secs(5);
    let pending_outcome = probe.request(envelope("rpc.7", b""), deadline);
    assert_eq!(
        pending_outcome.await,
        Outcome::Dropped(DropCause::NoSubscriber)
    );
    assert!(started.elapsed() < Duration::from_secs(1));
    let mut silent = server.client("mute").await;
    silent.subscribe("rpc/#", QoS::AtLeastOnce).await;
    let deadline = Instant::now() + Duration::from_millis(200);
    let pending_outcome = probe.request(envelope("rpc.7", b""), deadline);
    assert_eq!(pending_outcome.await, Outcome::Indeterminate);
}

#[tokio::test]
async fn request_to_an_offline_qos0_responder_fails_immediately() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("rpc", 4);
    let mut config = persistent_config();
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let mut device = Client::connect(server.addr, ConnectOptions::v5("device").expiry(3600)).await;
    device.subscribe("rpc/#", QoS::AtMostOnce).await;
    drop(device);
    server.wait_offline(1).await;
    let deadline = Instant::now() + Duration::from_secs(3600);
    let pending_outcome = probe.request(envelope("rpc.7", b""), deadline);
    let outcome = timeout(Duration::from_secs(10), pending_outcome).await;
    assert_eq!(outcome, Ok(Outcome::Dropped(DropCause::NoSubscriber)));
}

/// 3.1.1 has no Response Topic property.
#[tokio::test]
async fn v311_clients_cannot_request_or_reply() {
    let route_table = MemoryRouteTable::new();
    let ingress_probe = route_table.add_ingress("ask", Outcome::Reply(Box::default()));
    let egress_probe = route_table.add_egress("rpc", 4);
    let mut config = config();
    config.ingress = vec![request_route("ask", "ask/#", AckOn::Reply)];
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let server = TestServer::start(config, route_table).await;
    let mut v4 = server.client_v4("old").await;
    v4.subscribe("rpc/#", QoS::AtMostOnce).await;
    let deadline = Instant::now() + Duration::from_millis(200);
    let delivered = egress_probe.request(envelope("rpc.7", b"?"), deadline);
    let received = v4.next_message().await;
    assert_eq!(received.properties.message.response_topic, None);
    assert_eq!(delivered.await, Outcome::Indeterminate);
    v4.publish("ask/x", b"?", QoS::AtLeastOnce).await;
    assert!(ingress_probe.next().await.is_one_way);
}

/// Only the owner may subscribe to the prefix, and publishing there needs an ACL rule.
#[tokio::test]
async fn response_information_is_private_and_stable() {
    let mut config = config();
    config.listeners[0].options.mqtt.response_information = true;
    config.acl = vec![allow("anonymous", &["#", "$reply/#"], &["#"])];
    let server = TestServer::with_config(config).await;
    let mut options = ConnectOptions::v5("asking");
    assert_eq!(response_information(&server, options.clone()).await.1, None);
    options.connect.properties.request_response_information = Some(true);
    let (client, first) = response_information(&server, options.clone()).await;
    drop(client);
    let (mut requester, second) = response_information(&server, options).await;
    assert_eq!(first, second);
    let prefix = second.unwrap();
    let filter = format!("{prefix}#");
    let mut other = server.client("other").await;
    let denied = other.subscribe(&filter, QoS::AtMostOnce).await;
    assert_eq!(denied, ReasonCode::NotAuthorized);
    let granted = requester.subscribe(&filter, QoS::AtMostOnce).await;
    assert_eq!(granted, ReasonCode::Success);
    other.subscribe("ask", QoS::AtMostOnce).await;
    requester
        .publish_with(request("ask", &format!("{prefix}1")))
        .await;
    requester.puback().await;
    let response_topic = other
        .next_message()
        .await
        .properties
        .message
        .response_topic
        .clone();
    let code = other
        .publish_acked(response_topic.unwrap().as_str(), b"yes")
        .await;
    assert_eq!(code, ReasonCode::Success);
    assert_eq!(&requester.next_message().await.payload[..], b"yes");
    let code = other.publish_acked("$reply/elsewhere/1", b"").await;
    assert_eq!(code, ReasonCode::NotAuthorized);
}

async fn response_information(
    server: &TestServer,
    options: ConnectOptions,
) -> (Client, Option<String>) {
    let client = Client::connect(server.addr, options).await;
    let properties = &client.connack.as_ref().unwrap().properties;
    let text = properties.response_information.as_ref();
    let text = text.map(|text| text.as_str().to_owned());
    (client, text)
}

#[tokio::test]
async fn filtered_request_fails_only_if_no_route_takes_it() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("a", Outcome::Filtered);
    let probe = route_table.add_ingress("b", Outcome::Filtered);
    probe.then(Outcome::Reply(Box::new(Reply {
        payload: Bytes::from_static(b"42"),
        ..Reply::default()
    })));
    let mut config = config();
    config.ingress = vec![
        request_route("a", "ask/#", AckOn::Reply),
        request_route("b", "ask/#", AckOn::Reply),
    ];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    let mut observer = server.client("watch").await;
    observer.subscribe("back/#", QoS::AtMostOnce).await;
    for (response_topic, payload) in [("back/1", "42"), ("back/2", "")] {
        client.publish_with(request("ask/x", response_topic)).await;
        client.puback().await;
        let Some(weida_mqtt::codec::Packet::Publish(reply)) = observer.next().await else {
            panic!("expected a reply")
        };
        assert_eq!(reply.topic.as_str(), response_topic);
        assert_eq!(reply.payload, payload);
    }
}
