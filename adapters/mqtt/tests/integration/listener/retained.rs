//! Tests of retained messages, between clients and across routes.

use std::time::Duration;

use bytes::Bytes;
use weida_engine::config::Count;
use weida_engine::{AckOn, MemoryRouteTable, Outcome, RetainPolicy};
use weida_mqtt::codec::{
    Publish, QoS, ReasonCode, RetainHandling, SubscribeOptions, SubscribeProperties, SubscriptionId,
};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, TestServer, advance_clock, allow, config, egress, envelope, filters,
    push_route,
};
use weida_mqtt::testing::message;

const QUIET_PERIOD: Duration = Duration::from_millis(100);

fn retained(topic: &str, payload: &[u8], qos: QoS) -> Publish {
    Publish {
        retain: true,
        ..message(topic, payload, qos)
    }
}

async fn publish_retained(client: &mut Client, topic: &str, payload: &[u8]) -> ReasonCode {
    client
        .publish_with(retained(topic, payload, QoS::AtLeastOnce))
        .await;
    client.puback().await.1
}

fn summary(publish: &Publish) -> (&str, &[u8], QoS, bool) {
    let Publish {
        topic,
        payload,
        qos,
        retain,
        ..
    } = publish;
    (topic.as_str(), payload, *qos, *retain)
}

/// Live messages have RETAIN cleared unless Retain As Published is set. Later subscribers get the
/// last value with RETAIN set.
#[tokio::test]
async fn new_subscribers_get_the_last_retained_message() {
    let server = TestServer::local().await;
    let mut sensor = server.client("sensor").await;
    let mut live = server.client("live").await;
    let as_published = SubscribeOptions {
        retain_as_published: true,
        ..SubscribeOptions::new(QoS::AtMostOnce)
    };
    live.subscribe("a/b", QoS::AtMostOnce).await;
    live.subscribe_with("a/c", as_published, SubscribeProperties::default())
        .await;
    for (topic, payload) in [("a/b", b"old"), ("a/b", b"new"), ("a/c", b"yes")] {
        assert_eq!(
            publish_retained(&mut sensor, topic, payload).await,
            ReasonCode::Success
        );
    }
    assert_eq!(
        sensor.publish_acked("a/b", b"passing").await,
        ReasonCode::Success
    );
    for (topic, payload, flag) in [
        ("a/b", &b"old"[..], false),
        ("a/b", b"new", false),
        ("a/c", b"yes", true),
        ("a/b", b"passing", false),
    ] {
        let expected = (topic, payload, QoS::AtMostOnce, flag);
        assert_eq!(summary(&live.next_message().await), expected);
    }
    let mut late = server.client("late").await;
    let properties = SubscribeProperties {
        subscription_id: SubscriptionId::new(7),
        ..SubscribeProperties::default()
    };
    late.subscribe_with("a/#", SubscribeOptions::new(QoS::AtLeastOnce), properties)
        .await;
    for (topic, payload) in [("a/b", b"new"), ("a/c", b"yes")] {
        let received = late.next_message().await;
        assert_eq!(
            summary(&received),
            (topic, &payload[..], QoS::AtLeastOnce, true)
        );
        let ids = received.properties.subscription_ids;
        assert_eq!(ids.as_slice(), [SubscriptionId::new(7).unwrap()]);
    }
    let mut v4 = server.client_v4("v4").await;
    v4.subscribe("a/b", QoS::AtMostOnce).await;
    let expected = ("a/b", &b"new"[..], QoS::AtMostOnce, true);
    assert_eq!(summary(&v4.next_message().await), expected);
}

/// [MQTT-3.3.1-6]
#[tokio::test]
async fn an_empty_payload_clears_the_topic() {
    let server = TestServer::local().await;
    let mut sensor = server.client("sensor").await;
    let mut live = server.client("live").await;
    publish_retained(&mut sensor, "x", b"1").await;
    live.subscribe("x", QoS::AtMostOnce).await;
    assert!(live.next_message().await.retain);
    publish_retained(&mut sensor, "x", b"").await;
    assert_eq!(
        summary(&live.next_message().await),
        ("x", &b""[..], QoS::AtMostOnce, false)
    );
    let mut late = server.client("late").await;
    late.subscribe("#", QoS::AtMostOnce).await;
    late.assert_silent_for(QUIET_PERIOD).await;
    assert_eq!(server.metrics.retained_messages.get(), 0);
}

#[tokio::test]
async fn retain_handling_controls_the_replay() {
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    publish_retained(&mut client, "x", b"1").await;
    let cases = [
        (RetainHandling::DoNotSend, false),
        (RetainHandling::SendIfNew, false),
        (RetainHandling::Send, true),
        (RetainHandling::Send, true),
    ];
    for (retain_handling, sent) in cases {
        let options = SubscribeOptions {
            retain_handling,
            ..SubscribeOptions::new(QoS::AtMostOnce)
        };
        client
            .subscribe_with("x", options, SubscribeProperties::default())
            .await;
        if sent {
            assert!(client.next_message().await.retain, "{retain_handling:?}");
        } else {
            client.assert_silent_for(QUIET_PERIOD).await;
        }
    }
    client.unsubscribe(&["x"]).await;
    let options = SubscribeOptions {
        retain_handling: RetainHandling::SendIfNew,
        ..SubscribeOptions::new(QoS::AtMostOnce)
    };
    client
        .subscribe_with("x", options, SubscribeProperties::default())
        .await;
    assert!(client.next_message().await.retain);
}

#[tokio::test]
async fn large_retained_replay_respects_the_window_and_loses_nothing() {
    let mut config = config();
    // The queue is much smaller than the number of retained messages.
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(20));
    let server = TestServer::with_config(config).await;
    let mut sensor = server.client("sensor").await;
    for index in 0..500 {
        let topic = format!("t/{index:03}");
        sensor
            .publish_with(retained(&topic, b"1", QoS::AtLeastOnce))
            .await;
        sensor.puback().await;
    }
    let mut all = Client::connect(server.addr, ConnectOptions::v5("all").receive_maximum(5)).await;
    all.subscribe("#", QoS::AtLeastOnce).await;
    let mut window = Vec::new();
    for index in 0..500 {
        window.push(all.next_message().await);
        assert_eq!(window[index % 5].topic.as_str(), format!("t/{index:03}"));
        if window.len() == 5 {
            if index == 4 {
                // A full window does not delay control packets.
                all.ping().await;
            }
            for publish in window.drain(..) {
                all.acknowledge(&publish).await;
            }
        }
    }
    wait_for("the queue is empty", || {
        server.metrics.queue_messages.get() == 0
    })
    .await;
}

#[tokio::test]
async fn retained_message_expiry_counts_down() {
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    let mut publish = retained("x", b"1", QoS::AtMostOnce);
    publish.properties.message.message_expiry_secs = Some(100);
    client.publish_with(publish.clone()).await;
    publish.topic = weida_mqtt::codec::TopicName::parse("y").unwrap();
    publish.properties.message.message_expiry_secs = Some(1);
    client.publish_with(publish).await;
    client.ping().await;
    advance_clock(Duration::from_millis(1100)).await;
    client.subscribe("#", QoS::AtMostOnce).await;
    let received = client.next_message().await;
    assert_eq!(received.topic.as_str(), "x");
    assert!(matches!(
        received.properties.message.message_expiry_secs,
        Some(90..=99)
    ));
    client.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn message_that_cannot_be_retained_is_not_delivered() {
    let mut config = config();
    config.limits.max_retained = Count::new(1);
    config.acl = vec![allow("anonymous", &["#"], &["#"])];
    config.acl[0].retain = Some(filters(&["state/#"]));
    let server = TestServer::with_config(config).await;
    let mut sensor = server.client("sensor").await;
    let mut live = server.client("live").await;
    live.subscribe("#", QoS::AtMostOnce).await;
    let cases = [
        ("other", ReasonCode::NotAuthorized),
        ("state/1", ReasonCode::Success),
        ("state/2", ReasonCode::QuotaExceeded),
        ("state/1", ReasonCode::Success),
    ];
    for (topic, code) in cases {
        assert_eq!(
            publish_retained(&mut sensor, topic, b"1").await,
            code,
            "{topic}"
        );
    }
    for _ in 0..2 {
        assert_eq!(live.next_message().await.topic.as_str(), "state/1");
    }
    live.assert_silent_for(QUIET_PERIOD).await;
    let mut options = ConnectOptions::v5("dying").will("other", "gone", None);
    options.connect.will.as_mut().unwrap().retain = true;
    let refused = Client::try_connect(server.addr, options).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::NotAuthorized));
}

#[tokio::test]
async fn a_will_is_retained() {
    let server = TestServer::local().await;
    let mut options = ConnectOptions::v5("dying").will("will/x", "gone", None);
    options.connect.will.as_mut().unwrap().retain = true;
    drop(Client::connect(server.addr, options).await);
    wait_for("the will is retained", || {
        server.metrics.retained_messages.get() == 1
    })
    .await;
    let mut late = server.client("late").await;
    late.subscribe("will/#", QoS::AtMostOnce).await;
    let expected = ("will/x", &b"gone"[..], QoS::AtMostOnce, true);
    assert_eq!(summary(&late.next_message().await), expected);
}

#[tokio::test]
async fn retain_policy_applies_to_messages_from_clients() {
    let route_table = MemoryRouteTable::new();
    let policies = [
        ("as-published", RetainPolicy::AsPublished),
        ("stripped", RetainPolicy::Strip),
        ("never-forward", RetainPolicy::NeverForward),
    ];
    let probes = policies.map(|(id, _)| route_table.add_ingress(id, Outcome::Receipt));
    let mut config = config();
    for (id, policy) in policies {
        let mut route = push_route(id, "#");
        route.route.retain = policy;
        config.ingress.push(route);
    }
    let server = TestServer::start(config, route_table.clone()).await;
    let mut sensor = server.client("sensor").await;
    assert_eq!(
        publish_retained(&mut sensor, "x", b"1").await,
        ReasonCode::Success
    );
    sensor.publish_acked("x", b"2").await;
    let [as_published, stripped, never_forward] = probes;
    assert_eq!(
        as_published.next().await.headers.get("mqtt.retain"),
        Some("1")
    );
    assert_eq!(as_published.next().await.headers.get("mqtt.retain"), None);
    assert_eq!(stripped.next().await.headers.get("mqtt.retain"), None);
    assert_eq!(never_forward.next().await.payload, Bytes::from_static(b"2"));
    assert_eq!(route_table.counters("never-forward").filtered, 1);
}

/// A message is retained if the route sets `retain`, or its policy honours the `mqtt.retain` header.
/// The header is not forwarded as a property.
#[tokio::test]
async fn retain_policy_applies_to_messages_from_routes() {
    let route_table = MemoryRouteTable::new();
    let routes = [
        ("as-published", RetainPolicy::AsPublished, false),
        ("stripped", RetainPolicy::Strip, false),
        ("never-forward", RetainPolicy::NeverForward, false),
        ("all", RetainPolicy::NeverForward, true),
    ];
    let mut config = config();
    let mut probes = Vec::new();
    for (id, policy, all) in routes {
        probes.push((id, route_table.add_egress(id, 16)));
        let mut route = egress(id, AckOn::Receipt);
        route.route.retain = policy;
        route.to.retain = all;
        config.egress.push(route);
    }
    let server = TestServer::start(config, route_table).await;
    for (id, probe) in &probes {
        let mut outcomes = Vec::new();
        for has_header in [true, false] {
            let topic = format!("{id}.{has_header}");
            let mut envelope = envelope(&topic, b"1");
            if has_header {
                envelope.headers.push("mqtt.retain", "1").unwrap();
            }
            outcomes.push(probe.push(envelope).await);
        }
        let no_subscriber = Outcome::Dropped(weida_engine::DropCause::NoSubscriber);
        let expected = match *id {
            "as-published" => [Outcome::Accepted, no_subscriber],
            "stripped" => [no_subscriber.clone(), no_subscriber],
            "never-forward" => [Outcome::Filtered, no_subscriber],
            _ => [Outcome::Accepted, Outcome::Accepted],
        };
        assert_eq!(outcomes, expected, "{id}");
    }
    let mut late = server.client("late").await;
    late.subscribe("#", QoS::AtLeastOnce).await;
    for topic in ["all/false", "all/true", "as-published/true"] {
        let received = late.next_message().await;
        assert_eq!(
            summary(&received),
            (topic, &b"1"[..], QoS::AtLeastOnce, true)
        );
        assert!(received.properties.message.user_properties.is_empty());
    }
    late.assert_silent_for(QUIET_PERIOD).await;
}
