//! Retained messages between clients, and across routes. [mqtt 6]

use std::time::Duration;

use bytes::Bytes;
use weida_bridge::config::Count;
use weida_bridge::{AckOn, MemoryFabric, Outcome, RetainPolicy};
use weida_mqtt::codec::{
    Publish, QoS, ReasonCode, RetainHandling, SubscribeOptions, SubscribeProperties, SubscriptionId,
};

use crate::common::client::message;
use crate::common::{
    Client, Options, World, allow, config, egress, envelope, eventually, filters, push,
};

const QUIET: Duration = Duration::from_millis(100);

fn retained(topic: &str, payload: &[u8], qos: QoS) -> Publish {
    Publish {
        retain: true,
        ..message(topic, payload, qos)
    }
}

async fn retain(client: &mut Client, topic: &str, payload: &[u8]) -> ReasonCode {
    client
        .publish_with(retained(topic, payload, QoS::AtLeastOnce))
        .await;
    client.puback().await.1
}

fn seen(publish: &Publish) -> (&str, &[u8], QoS, bool) {
    let Publish {
        topic,
        payload,
        qos,
        retain,
        ..
    } = publish;
    (topic.as_str(), payload, *qos, *retain)
}

/// Live copies carry RETAIN 0 unless asked; later subscribers get the last value with RETAIN 1, the smaller QoS and
/// their identifier.
#[tokio::test]
async fn mqtt_6_the_last_value_waits_for_subscribers() {
    let world = World::local().await;
    let (mut sensor, mut live) = (world.client("sensor").await, world.client("live").await);
    let as_published = SubscribeOptions {
        retain_as_published: true,
        ..SubscribeOptions::new(QoS::AtMostOnce)
    };
    live.subscribe("a/b", QoS::AtMostOnce).await;
    live.subscribe_with("a/c", as_published, SubscribeProperties::default())
        .await;
    for (topic, payload) in [("a/b", b"old"), ("a/b", b"new"), ("a/c", b"yes")] {
        assert_eq!(
            retain(&mut sensor, topic, payload).await,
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
        assert_eq!(seen(&live.message().await), expected);
    }
    let mut late = world.client("late").await;
    let properties = SubscribeProperties {
        subscription_id: SubscriptionId::new(7),
        ..SubscribeProperties::default()
    };
    late.subscribe_with("a/#", SubscribeOptions::new(QoS::AtLeastOnce), properties)
        .await;
    for (topic, payload) in [("a/b", b"new"), ("a/c", b"yes")] {
        let got = late.message().await;
        assert_eq!(seen(&got), (topic, &payload[..], QoS::AtLeastOnce, true));
        let ids = got.properties.subscription_ids;
        assert_eq!(ids.as_slice(), [SubscriptionId::new(7).unwrap()]);
    }
    let mut old = world.client_v4("v4").await;
    old.subscribe("a/b", QoS::AtMostOnce).await;
    let expected = ("a/b", &b"new"[..], QoS::AtMostOnce, true);
    assert_eq!(seen(&old.message().await), expected);
}

/// RETAIN with nothing in it is delivered like any message and takes the value away. [MQTT-3.3.1-6]
#[tokio::test]
async fn mqtt_6_an_empty_payload_clears_the_topic() {
    let world = World::local().await;
    let (mut sensor, mut live) = (world.client("sensor").await, world.client("live").await);
    retain(&mut sensor, "x", b"1").await;
    live.subscribe("x", QoS::AtMostOnce).await;
    assert!(live.message().await.retain);
    retain(&mut sensor, "x", b"").await;
    assert_eq!(
        seen(&live.message().await),
        ("x", &b""[..], QoS::AtMostOnce, false)
    );
    let mut late = world.client("late").await;
    late.subscribe("#", QoS::AtMostOnce).await;
    late.silent_for(QUIET).await;
    assert_eq!(world.metrics.retained_messages.get(), 0);
}

/// Retain Handling 0: at every subscribe; 1: when it is new; 2: never. [mqtt 5.3]
#[tokio::test]
async fn mqtt_5_3_retain_handling() {
    let world = World::local().await;
    let mut client = world.client("c").await;
    retain(&mut client, "x", b"1").await;
    let rows = [
        (RetainHandling::DoNotSend, false),
        (RetainHandling::SendIfNew, false),
        (RetainHandling::Send, true),
        (RetainHandling::Send, true),
    ];
    for (retain_handling, sent) in rows {
        let options = SubscribeOptions {
            retain_handling,
            ..SubscribeOptions::new(QoS::AtMostOnce)
        };
        client
            .subscribe_with("x", options, SubscribeProperties::default())
            .await;
        if sent {
            assert!(client.message().await.retain, "{retain_handling:?}");
        } else {
            client.silent_for(QUIET).await;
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
    assert!(client.message().await.retain);
}

/// A subscription to everything is sent everything, in order, through the client's window and beside other traffic.
/// [mqtt 18 #12]
#[tokio::test]
async fn mqtt_18_12_retained_messages_are_sent_for_everything() {
    let mut config = config();
    // Far less room than there are messages: nothing may be dropped for that.
    config.listeners[0].options.mqtt.queue_messages = Count::new(20);
    let world = World::start(config, MemoryFabric::new()).await;
    let mut sensor = world.client("sensor").await;
    for at in 0..500 {
        let topic = format!("t/{at:03}");
        sensor
            .publish_with(retained(&topic, b"1", QoS::AtLeastOnce))
            .await;
        sensor.puback().await;
    }
    let mut all = Client::connect(world.addr, Options::v5("all").receive_maximum(5)).await;
    all.subscribe("#", QoS::AtLeastOnce).await;
    let mut window = Vec::new();
    for at in 0..500 {
        window.push(all.message().await);
        assert_eq!(window[at % 5].topic.as_str(), format!("t/{at:03}"));
        if window.len() == 5 {
            if at == 4 {
                // The window is full, and only publishes wait for it.
                all.ping().await;
            }
            for publish in window.drain(..) {
                all.acknowledge(&publish).await;
            }
        }
    }
    eventually("the queue is empty", || {
        world.metrics.queue_messages.get() == 0
    })
    .await;
}

/// The expiry counts down while a message is retained; 5 s of it are left when 5 s are left.
#[tokio::test]
async fn mqtt_6_the_remaining_expiry_is_told() {
    let world = World::local().await;
    let mut client = world.client("c").await;
    let mut publish = retained("x", b"1", QoS::AtMostOnce);
    publish.properties.message.message_expiry_secs = Some(100);
    client.publish_with(publish.clone()).await;
    publish.topic = weida_mqtt::codec::TopicName::parse("y").unwrap();
    publish.properties.message.message_expiry_secs = Some(1);
    client.publish_with(publish).await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    client.subscribe("#", QoS::AtMostOnce).await;
    let got = client.message().await;
    assert_eq!(got.topic.as_str(), "x");
    assert!(matches!(
        got.properties.message.message_expiry_secs,
        Some(90..=99)
    ));
    client.silent_for(QUIET).await;
}

/// Without the grant, and without a place, nobody gets the message either.
#[tokio::test]
async fn mqtt_6_what_may_not_be_retained_is_not_delivered() {
    let mut config = config();
    config.limits.max_retained = Count::new(1);
    config.grants = vec![allow("anonymous", &["#"], &["#"])];
    config.grants[0].retain = Some(filters(&["state/#"]));
    let world = World::start(config, MemoryFabric::new()).await;
    let (mut sensor, mut live) = (world.client("sensor").await, world.client("live").await);
    live.subscribe("#", QoS::AtMostOnce).await;
    let rows = [
        ("other", ReasonCode::NotAuthorized),
        ("state/1", ReasonCode::Success),
        ("state/2", ReasonCode::QuotaExceeded),
        ("state/1", ReasonCode::Success),
    ];
    for (topic, code) in rows {
        assert_eq!(retain(&mut sensor, topic, b"1").await, code, "{topic}");
    }
    for _ in 0..2 {
        assert_eq!(live.message().await.topic.as_str(), "state/1");
    }
    live.silent_for(QUIET).await;
    let mut options = Options::v5("dying").will("other", "gone", None);
    options.connect.will.as_mut().unwrap().retain = true;
    let refused = Client::try_connect(world.addr, options).await;
    assert_eq!(refused.refusal(), Some(ReasonCode::NotAuthorized));
}

/// A will is retained when it says so. [mqtt 7]
#[tokio::test]
async fn mqtt_7_a_will_is_retained() {
    let world = World::local().await;
    let mut options = Options::v5("dying").will("will/x", "gone", None);
    options.connect.will.as_mut().unwrap().retain = true;
    drop(Client::connect(world.addr, options).await);
    eventually("the will is retained", || {
        world.metrics.retained_messages.get() == 1
    })
    .await;
    let mut late = world.client("late").await;
    late.subscribe("will/#", QoS::AtMostOnce).await;
    let expected = ("will/x", &b"gone"[..], QoS::AtMostOnce, true);
    assert_eq!(seen(&late.message().await), expected);
}

/// Toward weida the flag is a mark, no mark, or no message. [mqtt 11.3]
#[tokio::test]
async fn mqtt_11_3_the_retain_flag_crosses_as_the_route_says() {
    let fabric = MemoryFabric::new();
    let policies = [
        ("marked", RetainPolicy::AsPublished),
        ("stripped", RetainPolicy::Strip),
        ("left-out", RetainPolicy::NeverForward),
    ];
    let probes = policies.map(|(id, _)| fabric.add_ingress(id, Outcome::Receipt));
    let mut config = config();
    for (id, policy) in policies {
        let mut route = push(id, "#");
        route.route.retain = policy;
        config.ingress.push(route);
    }
    let world = World::start(config, fabric.clone()).await;
    let mut sensor = world.client("sensor").await;
    assert_eq!(retain(&mut sensor, "x", b"1").await, ReasonCode::Success);
    sensor.publish_acked("x", b"2").await;
    let [marked, stripped, left_out] = probes;
    assert_eq!(marked.next().await.meta.get("mqtt.retain"), Some("1"));
    assert_eq!(marked.next().await.meta.get("mqtt.retain"), None);
    assert_eq!(stripped.next().await.meta.get("mqtt.retain"), None);
    assert_eq!(left_out.next().await.payload, Bytes::from_static(b"2"));
    assert_eq!(fabric.counters("left-out").filtered, 1);
}

/// From weida a message is retained when it says so, or when the route does; the marks of one are never properties.
#[tokio::test]
async fn mqtt_6_weida_input_is_retained_when_marked() {
    let fabric = MemoryFabric::new();
    let routes = [
        ("marked", RetainPolicy::AsPublished, false),
        ("stripped", RetainPolicy::Strip, false),
        ("left-out", RetainPolicy::NeverForward, false),
        ("all", RetainPolicy::NeverForward, true),
    ];
    let mut config = config();
    let mut probes = Vec::new();
    for (id, policy, all) in routes {
        probes.push((id, fabric.add_egress(id, 16)));
        let mut route = egress(id, AckOn::Receipt);
        route.route.retain = policy;
        route.to.retain = all;
        config.egress.push(route);
    }
    let world = World::start(config, fabric).await;
    for (id, probe) in &probes {
        let mut outcomes = Vec::new();
        for mark in [true, false] {
            let topic = format!("{id}.{mark}");
            let mut envelope = envelope(&topic, b"1");
            if mark {
                envelope.meta.push("mqtt.retain", "1").unwrap();
            }
            outcomes.push(probe.push(envelope).await);
        }
        let nobody = Outcome::Dropped(weida_bridge::DropCause::NoSubscriber);
        let expected = match *id {
            "marked" => [Outcome::Accepted, nobody],
            "stripped" => [nobody.clone(), nobody],
            "left-out" => [Outcome::Filtered, nobody],
            _ => [Outcome::Accepted, Outcome::Accepted],
        };
        assert_eq!(outcomes, expected, "{id}");
    }
    let mut late = world.client("late").await;
    late.subscribe("#", QoS::AtLeastOnce).await;
    for topic in ["all/false", "all/true", "marked/true"] {
        let got = late.message().await;
        assert_eq!(seen(&got), (topic, &b"1"[..], QoS::AtLeastOnce, true));
        assert!(got.properties.message.user_properties.is_empty());
    }
    late.silent_for(QUIET).await;
}
