//! Arbitrary MQTT messages look the same to a subscriber of the broker and to one behind two
//! gateways.

use std::cell::RefCell;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use weida_mqtt::codec::{MessageProperties, Publish, QoS, TopicName, UserProperties, Utf8Bytes};
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, is_long};

use crate::common::mqtt_mirrors::{LISTENER, PULL, WEIDA, route};
use crate::common::mqtt5_client::{Client, message};

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// The default of `mqtt.max_topic_bytes`.
const MAX_TOPIC_BYTES: usize = 1024;

/// Text without the control characters that a receiver may reject. [MQTT5 1.5.4]
fn text() -> impl Strategy<Value = String> {
    prop_oneof![8 => "[ -~ä💡]{0,12}", 1 => "[a-z]{250,400}"]
}

fn topic() -> impl Strategy<Value = TopicName> {
    let level = prop_oneof![8 => "[a-c.*>%2E $ä💡]{0,4}", 1 => "[a-z]{250,300}"];
    let name = vec(level, 1..6).prop_map(|levels| levels.join("/"));
    name.prop_filter_map("it is too long, or `#` does not match it", |name| {
        let is_valid = (1..=MAX_TOPIC_BYTES).contains(&name.len()) && !name.starts_with('$');
        if is_valid {
            TopicName::parse(&name).ok()
        } else {
            None
        }
    })
}

fn user_properties() -> impl Strategy<Value = UserProperties> {
    let name = select(vec![
        "",
        "k",
        "K",
        "content-type",
        "traceparent",
        "tracestate",
    ]);
    let property = prop_oneof![
        3 => (name.prop_map(str::to_owned), "[a-z]{0,3}"),
        3 => (text(), text()),
        1 => Just(("traceparent".to_owned(), TRACEPARENT.to_owned())),
        1 => Just(("tracestate".to_owned(), "vendor=1".to_owned())),
    ];
    let count = prop_oneof![4 => Just(0..6), 1 => Just(30..40)];
    let pairs = count.prop_flat_map(move |count| vec(property.clone(), count));
    pairs.prop_map(|pairs| {
        let mut properties = UserProperties::default();
        for (name, value) in pairs {
            properties.push(
                &Utf8Bytes::parse(&name).unwrap(),
                &Utf8Bytes::parse(&value).unwrap(),
            );
        }
        properties
    })
}

prop_compose! {
    fn publish()(
        topic in topic(),
        payload in prop_oneof![text().prop_map(String::into_bytes), vec(any::<u8>(), 0..3000)],
        qos in select(vec![QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce]),
        (retain, declares_text) in any::<(bool, bool)>(),
        message_expiry_secs in option::of(prop_oneof![600..7200_u32, Just(u32::MAX)]),
        content_type in option::of(text()),
        response_topic in option::of(topic()),
        correlation_data in option::of(vec(any::<u8>(), 0..300)),
        user_properties in user_properties(),
    ) -> Publish {
        let properties = MessageProperties {
            payload_is_utf8: (declares_text && str::from_utf8(&payload).is_ok()).then_some(true),
            message_expiry_secs,
            content_type: content_type.map(|text| Utf8Bytes::parse(&text).unwrap()),
            response_topic,
            correlation_data: correlation_data.map(Into::into),
            user_properties,
        };
        let payload = payload.into();
        let mut publish = Publish { qos, retain, topic, payload, ..Publish::default() };
        publish.properties.message = properties.into();
        publish
    }
}

/// Removes what belongs to one hop: the QoS, which the route sets, the packet identifier, the
/// gateways' own properties, and the time in transit.
fn content(mut publish: Publish, sent: &Publish) -> Publish {
    let mut message = MessageProperties::clone(&publish.properties.message);
    let mut properties = UserProperties::default();
    for (name, value) in message.user_properties.iter() {
        if !matches!(name, "weida-via" | "weida-peer") {
            properties.push(
                &Utf8Bytes::parse(name).unwrap(),
                &Utf8Bytes::parse(value).unwrap(),
            );
        }
    }
    message.user_properties = properties;
    let original = sent.properties.message.message_expiry_secs;
    if let (Some(left), Some(original)) = (&mut message.message_expiry_secs, original)
        && (original - 60..=original).contains(left)
    {
        *left = original;
    }
    publish.properties.message = message.into();
    publish.qos = QoS::AtMostOnce;
    publish.packet_id = None;
    publish
}

/// The first gateway reads the broker over WebSocket.
#[test]
fn arbitrary_messages_cross_two_gateways_unchanged() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (gateways, clients) = runtime.block_on(async {
        let web_port = weida_testkit::free_port();
        let websocket = format!(
            "[[listener]]\nname = 'web'\nprotocol = 'mqtt'\nbind = '127.0.0.1:{web_port}'
            auth = ['anonymous']\nmqtt = {{ websocket = {{}} }}"
        );
        let text = base_config(&websocket).replace("listener = \"mqtt\"\n", "");
        let broker = Gateway::run(&text).await;
        let hub = Gateway::run(&base_config(
            &[WEIDA, &route("in", PULL, LISTENER)].concat(),
        ))
        .await;
        let push = format!("weida = '{}/in'", hub.weida);
        let tables = format!("[[broker]]\nname = 'b'\nurl = 'ws://127.0.0.1:{web_port}/mqtt'\n")
            + &route("out", "broker = 'b', topic = '#'", &push);
        let site = Gateway::run(&base_config(&tables)).await;
        let mut publisher = Client::connect(broker.mqtt_port).await;
        let mut direct = Client::subscribe(broker.mqtt_port, "#").await;
        let mut routed = Client::subscribe(hub.mqtt_port, "#").await;
        // Being retained, this arrives even if the site has not subscribed yet.
        publisher.publish(message("ready", "1", true)).await;
        routed.next().await;
        // A retained message may be sent again while the gateways connect.
        publisher.publish(message("start", "2", false)).await;
        for client in [&mut direct, &mut routed] {
            while client.next().await.payload != "2" {}
        }
        (
            [broker, hub, site],
            RefCell::new([publisher, direct, routed]),
        )
    });
    let mut runner = TestRunner::new(Config {
        cases: if is_long() { 5000 } else { 200 },
        max_shrink_time: 20_000,
        failure_persistence: None,
        ..Config::default()
    });
    let result = runner.run(&publish(), |sent| {
        let [publisher, direct, routed] = &mut *clients.borrow_mut();
        let (direct, routed) = runtime.block_on(async {
            publisher.publish(sent.clone()).await;
            (direct.next().await, routed.next().await)
        });
        prop_assert_eq!(content(routed, &sent), content(direct, &sent));
        Ok(())
    });
    runtime.block_on(async { drop(gateways) });
    result.unwrap();
}
