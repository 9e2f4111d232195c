//! Request and reply in both directions. [mqtt 11.4]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_bridge::{AckOn, DropCause, MemoryFabric, Outcome, Refusal, Reply};
use weida_mqtt::codec::{Publish, QoS, ReasonCode, TopicName};
use weida_mqtt::config::SessionExpiry;

use crate::common::client::{message, user_properties};
use crate::common::{
    Client, Options, World, allow, config, egress, envelope, eventually, requests,
};

fn request(topic: &str, back: &str) -> Publish {
    let mut publish = message(topic, b"question", QoS::AtLeastOnce);
    publish.properties.message.response_topic = Some(TopicName::parse(back).unwrap());
    publish.properties.message.correlation_data = Some(Bytes::from_static(b"c-1"));
    publish
}

/// The answer of weida comes to the Response Topic with the same Correlation Data.
#[tokio::test]
async fn an_mqtt_requester_gets_the_weida_answer() {
    let fabric = MemoryFabric::new();
    let answer = Reply {
        payload: Bytes::from_static(b"42"),
        ..Reply::default()
    };
    let probe = fabric.add_ingress("ask", Outcome::Reply(Box::new(answer)));
    let mut config = config();
    config.ingress = vec![requests("ask", "ask/#", AckOn::Reply)];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    client.subscribe("back/c", QoS::AtLeastOnce).await;
    client.publish_with(request("ask/life", "back/c")).await;
    let (mut acked, mut got) = (None, None);
    for _ in 0..2 {
        match client.next().await.unwrap() {
            weida_mqtt::codec::Packet::PubAck(ack) => acked = Some(ack.reason),
            weida_mqtt::codec::Packet::Publish(publish) => got = Some(publish),
            other => panic!("unexpected {other:?}"),
        }
    }
    let got = got.unwrap();
    assert_eq!(acked, Some(ReasonCode::Success));
    assert_eq!(
        (got.topic.as_str(), &got.payload[..]),
        ("back/c", &b"42"[..])
    );
    assert_eq!(
        got.properties.message.correlation_data.as_deref(),
        Some(&b"c-1"[..])
    );
    assert_eq!(probe.next().await.topic.as_str(), "ask/life");
}

/// A request that names no place for its answer is told what it lacks, not only that a name is wrong. [mqtt 11.4]
#[tokio::test]
async fn mqtt_11_4_a_request_without_a_response_topic_says_so() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("ask", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![requests("ask", "ask/#", AckOn::Reply)];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    client
        .publish("ask/life", b"question", QoS::AtLeastOnce)
        .await;
    let Some(weida_mqtt::codec::Packet::PubAck(ack)) = client.next().await else {
        panic!("expected PUBACK")
    };
    assert_eq!(ack.reason, ReasonCode::TopicNameInvalid);
    let said = ack.properties.reason_string.unwrap();
    assert_eq!(
        said.as_str(),
        "this topic is a request route: publish with MQTT 5 and a Response Topic, and subscribe to that topic for the reply"
    );
}

/// Every failure is an empty answer with the word, never a hang. [reconciled R6]
#[tokio::test]
async fn a_failed_request_is_answered_with_its_word() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    let mut config = config();
    config.ingress = vec![requests("ask", "ask/#", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    let mut watch = world.client("watch").await;
    watch.subscribe("back/#", QoS::AtMostOnce).await;
    let rows = [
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
    for (outcome, word) in rows {
        probe.answer(outcome);
        client.publish_with(request("ask/x", "back/c")).await;
        assert_eq!(
            client.puback().await.1,
            ReasonCode::Success,
            "with ack_on = sent, PUBACK does not wait for the reply"
        );
        let got = watch.message().await;
        assert!(got.payload.is_empty());
        let pairs: Vec<_> = got.properties.message.user_properties.iter().collect();
        assert_eq!(pairs, [("weida-error", word)]);
    }
}

/// No Response Topic, or one the client may not publish to: refused.
#[tokio::test]
async fn a_request_must_be_answerable_by_its_sender() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    let mut config = config();
    config.grants = vec![allow("anonymous", &["ask/#", "back/#"], &["#"])];
    config.ingress = vec![requests("ask", "ask/#", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    probe.hold();
    client.publish_with(request("ask/x", "back/c")).await;
    assert_eq!(client.puback().await.1, ReasonCode::Success);
    assert_eq!(
        client.publish_acked("ask/x", b"").await,
        ReasonCode::TopicNameInvalid
    );
    client.publish_with(request("ask/x", "secret/door")).await;
    assert_eq!(client.puback().await.1, ReasonCode::NotAuthorized);
    probe.release_all();
    eventually("only one request is forwarded", || probe.seen() == 1).await;
}

/// A weida requester gets the first right answer of an MQTT responder.
#[tokio::test]
async fn a_weida_requester_gets_the_mqtt_answer() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("rpc", 4);
    let mut config = config();
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let world = World::start(config, fabric).await;
    let mut responder = world.client("device").await;
    let mut stranger = world.client("stranger").await;
    responder.subscribe("rpc/#", QoS::AtLeastOnce).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let settled = probe.request(envelope("rpc.7", b"state?"), deadline);
    let asked = responder.message().await;
    responder.acknowledge(&asked).await;
    let back = asked.properties.message.response_topic.clone().unwrap();
    assert!(back.as_str().starts_with("$reply/abababababababab/"));
    assert!(asked.properties.message.message_expiry_secs.is_some());
    let mut answer = message("x", b"open", QoS::AtLeastOnce);
    answer.topic = back;
    answer.properties.message.user_properties = user_properties(&[("site", "7")]);
    // Without the correlation, and from a session that was not asked: refused.
    responder.publish_with(answer.clone()).await;
    assert_eq!(responder.puback().await.1, ReasonCode::NotAuthorized);
    answer.properties.message.correlation_data = asked.properties.message.correlation_data.clone();
    stranger.publish_with(answer.clone()).await;
    assert_eq!(stranger.puback().await.1, ReasonCode::NotAuthorized);
    responder.publish_with(answer.clone()).await;
    assert_eq!(responder.puback().await.1, ReasonCode::Success);
    let Outcome::Reply(reply) = settled.await else {
        panic!("no reply")
    };
    assert_eq!(&reply.payload[..], b"open");
    assert_eq!(reply.meta.get("site"), Some("7"));
    responder.publish_with(answer).await;
    assert_eq!(
        responder.puback().await.1,
        ReasonCode::NoMatchingSubscribers,
        "only the first reply is accepted"
    );
    assert_eq!(world.metrics.late_reply.get(), 1);
}

/// Nobody subscribed: the requester hears at once. Nobody answers: it hears at the deadline.
#[tokio::test]
async fn a_weida_requester_never_hangs() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("rpc", 4);
    let mut config = config();
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let world = World::start(config, fabric).await;
    let started = Instant::now();
    let deadline = started + Duration::from_secs(5);
    let settled = probe.request(envelope("rpc.7", b""), deadline);
    assert_eq!(settled.await, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(started.elapsed() < Duration::from_secs(1));
    let mut mute = world.client("mute").await;
    mute.subscribe("rpc/#", QoS::AtLeastOnce).await;
    let deadline = Instant::now() + Duration::from_millis(200);
    let settled = probe.request(envelope("rpc.7", b""), deadline);
    assert_eq!(settled.await, Outcome::Indeterminate);
}

/// A responder that is away and is kept nothing was not asked: the requester hears that at once. [mqtt 11.4]
#[tokio::test]
async fn mqtt_11_4_who_gets_no_copy_is_not_waited_for() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("rpc", 4);
    let mut config = config();
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let listener = &mut config.listeners[0];
    listener.options.session_expiry_max = Some(SessionExpiry::After(Duration::from_secs(3600)));
    listener.options.anonymous_sessions = true;
    let world = World::start(config, fabric).await;
    let mut device = Client::connect(world.addr, Options::v5("device").expiry(3600)).await;
    device.subscribe("rpc/#", QoS::AtMostOnce).await;
    drop(device);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    let deadline = Instant::now() + Duration::from_secs(3600);
    let settled = probe.request(envelope("rpc.7", b""), deadline);
    let heard = timeout(Duration::from_secs(10), settled).await;
    assert_eq!(heard, Ok(Outcome::Dropped(DropCause::NoSubscriber)));
}

/// Named loss N9: 3.1.1 has no properties, so its clients neither ask nor answer.
#[tokio::test]
async fn mqtt_n9_v4_has_no_request_and_no_reply() {
    let fabric = MemoryFabric::new();
    let ask = fabric.add_ingress("ask", Outcome::Reply(Box::default()));
    let rpc = fabric.add_egress("rpc", 4);
    let mut config = config();
    config.ingress = vec![requests("ask", "ask/#", AckOn::Reply)];
    config.egress = vec![egress("rpc", AckOn::Reply)];
    let world = World::start(config, fabric).await;
    let mut old = world.client_v4("old").await;
    old.subscribe("rpc/#", QoS::AtMostOnce).await;
    let deadline = Instant::now() + Duration::from_millis(200);
    let asked = rpc.request(envelope("rpc.7", b"?"), deadline);
    let question = old.message().await;
    assert_eq!(question.properties.message.response_topic, None);
    assert_eq!(asked.await, Outcome::Indeterminate);
    old.publish("ask/x", b"?", QoS::AtLeastOnce).await;
    assert_eq!(old.closed().await, None);
    assert_eq!(ask.seen(), 0);
}

/// A client that asks is told where others can answer it. Only it may listen there, only who has a grant may write there, and
/// the place is the same after a reconnect. [mqtt 3.3]
#[tokio::test]
async fn mqtt_3_3_response_information_is_a_place_of_ones_own() {
    let mut config = config();
    config.listeners[0].options.mqtt.response_information = true;
    config.grants = vec![allow("anonymous", &["#", "$reply/#"], &["#"])];
    let world = World::start(config, MemoryFabric::new()).await;
    let mut options = Options::v5("asking");
    assert_eq!(information(&world, options.clone()).await.1, None);
    options.connect.properties.request_response_information = Some(true);
    let (client, first) = information(&world, options.clone()).await;
    drop(client);
    let (mut asking, again) = information(&world, options).await;
    assert_eq!(first, again);
    let place = again.unwrap();
    let filter = format!("{place}#");
    let mut other = world.client("other").await;
    let denied = other.subscribe(&filter, QoS::AtMostOnce).await;
    assert_eq!(denied, ReasonCode::NotAuthorized);
    let granted = asking.subscribe(&filter, QoS::AtMostOnce).await;
    assert_eq!(granted, ReasonCode::Success);
    other.subscribe("ask", QoS::AtMostOnce).await;
    asking
        .publish_with(request("ask", &format!("{place}1")))
        .await;
    asking.puback().await;
    let back = other
        .message()
        .await
        .properties
        .message
        .response_topic
        .clone();
    let code = other.publish_acked(back.unwrap().as_str(), b"yes").await;
    assert_eq!(code, ReasonCode::Success);
    assert_eq!(&asking.message().await.payload[..], b"yes");
    let code = other.publish_acked("$reply/elsewhere/1", b"").await;
    assert_eq!(code, ReasonCode::NotAuthorized);
}

async fn information(world: &World, options: Options) -> (Client, Option<String>) {
    let client = Client::connect(world.addr, options).await;
    let properties = &client.connack.as_ref().unwrap().properties;
    let text = properties.response_information.as_ref();
    let text = text.map(|text| text.as_str().to_owned());
    (client, text)
}
