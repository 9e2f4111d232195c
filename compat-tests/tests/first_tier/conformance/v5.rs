//! Conformance cases for MQTT 5.0 message properties and subscription options.

use bytes::Bytes;
use weida_mqtt::codec::{
    Publish, QoS, ReasonCode, RetainHandling, SubscribeOptions, SubscribeProperties, TopicName,
    Utf8Bytes,
};
use weida_mqtt::testing::{message, user_properties};

use crate::common::conformance::{
    TestCase, publish, publish_with, receive, receive_until_end, retained,
};

/// The will is published after a lost connection, but not after DISCONNECT.
pub(crate) async fn will_message(case: &TestCase<'_>) {
    let topic = case.topic("will");
    let mut watcher = case.client("watcher").await;
    watcher.subscribe(&topic, QoS::ExactlyOnce).await;
    let graceful = case.options("polite").will(&topic, "never", None);
    let mut graceful = case.client_with(graceful).await;
    graceful.disconnect(ReasonCode::Success).await;
    graceful.wait_closed().await;
    let cut = case.options("cut").will(&topic, "cut", None);
    drop(case.client_with(cut).await);
    assert_eq!(&receive(&mut watcher).await.payload[..], b"cut");
}

/// User properties keep their order and their duplicates.
pub(crate) async fn user_properties_in_order(case: &TestCase<'_>) {
    let pairs = [("a", "2"), ("c", "3"), ("a", "1")];
    let mut publish = message(&case.topic("a"), b"", QoS::AtLeastOnce);
    publish.properties.message.user_properties = user_properties(&pairs);
    let received = round_trip(case, publish).await;
    let seen: Vec<_> = received.properties.message.user_properties.iter().collect();
    assert_eq!(seen, pairs);
}

pub(crate) async fn payload_format_and_content_type(case: &TestCase<'_>) {
    let mut publish = message(&case.topic("a"), b"{}", QoS::ExactlyOnce);
    publish.properties.message.payload_is_utf8 = Some(true);
    publish.properties.message.content_type = Some(Utf8Bytes::parse("application/json").unwrap());
    let sent = publish.properties.clone();
    assert_eq!(round_trip(case, publish).await.properties, sent);
}

async fn round_trip(case: &TestCase<'_>, publish: Publish) -> Publish {
    let mut reader = case.client("reader").await;
    reader
        .subscribe(publish.topic.as_str(), QoS::ExactlyOnce)
        .await;
    let mut writer = case.client("writer").await;
    publish_with(&mut writer, publish).await;
    receive(&mut reader).await
}

pub(crate) async fn no_local(case: &TestCase<'_>) {
    let options = SubscribeOptions {
        no_local: true,
        ..SubscribeOptions::new(QoS::AtLeastOnce)
    };
    let mut one = case.client("one").await;
    let topic = case.topic("a");
    one.subscribe_with(&topic, options, SubscribeProperties::default())
        .await;
    publish(&mut one, &topic, "own", QoS::AtLeastOnce).await;
    let mut other = case.client("other").await;
    publish(&mut other, &topic, "other", QoS::AtLeastOnce).await;
    publish(&mut other, &topic, "end", QoS::AtLeastOnce).await;
    assert_eq!(receive_until_end(&mut one).await, ["other"]);
}

/// A live message keeps its RETAIN flag only with Retain As Published. A stored one always has it.
pub(crate) async fn retain_as_published(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut writer = case.client("writer").await;
    for as_published in [true, false] {
        let mut reader = case.client(&format!("reader-{as_published}")).await;
        let options = SubscribeOptions {
            retain_as_published: as_published,
            ..SubscribeOptions::new(QoS::AtLeastOnce)
        };
        reader
            .subscribe_with(&topic, options, SubscribeProperties::default())
            .await;
        if !as_published {
            assert!(receive(&mut reader).await.retain, "the stored one");
        }
        publish_with(&mut writer, retained(&topic, "kept")).await;
        assert_eq!(receive(&mut reader).await.retain, as_published);
        publish(&mut writer, &topic, "not kept", QoS::AtLeastOnce).await;
        assert!(!receive(&mut reader).await.retain);
    }
}

/// Retain Handling 0 sends retained messages on every SUBSCRIBE, 1 only for a new subscription, and
/// 2 never.
pub(crate) async fn retain_handling(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut writer = case.client("writer").await;
    publish_with(&mut writer, retained(&topic, "kept")).await;
    let rows = [
        (RetainHandling::Send, &["kept", "kept"][..]),
        (RetainHandling::SendIfNew, &["kept"]),
        (RetainHandling::DoNotSend, &[]),
    ];
    for (handling, expected) in rows {
        let mut reader = case.client(&format!("{handling:?}")).await;
        let options = SubscribeOptions {
            retain_handling: handling,
            ..SubscribeOptions::new(QoS::AtLeastOnce)
        };
        let mut seen = Vec::new();
        for _ in 0..2 {
            let properties = SubscribeProperties::default();
            reader.subscribe_with(&topic, options, properties).await;
            publish(&mut writer, &topic, "end", QoS::AtLeastOnce).await;
            seen.extend(receive_until_end(&mut reader).await);
        }
        assert_eq!(seen, expected, "{handling:?}");
    }
}

/// Overlapping filters yield one copy for each identifier. A single match yields only its own.
pub(crate) async fn subscription_identifiers(case: &TestCase<'_>) {
    let mut reader = case.client("reader").await;
    for (id, filter) in [(456_789, "a"), (2, "#")] {
        reader.subscribe_with_id(&case.topic(filter), id).await;
    }
    let mut writer = case.client("writer").await;
    for (topic, expected) in [("a", &[[2], [456_789]][..]), ("b", &[[2]])] {
        publish(&mut writer, &case.topic(topic), topic, QoS::AtLeastOnce).await;
        let copies = reader.copies(expected.len(), topic.as_bytes()).await;
        assert_eq!(copies, expected);
    }
}

pub(crate) async fn request_and_response(case: &TestCase<'_>) {
    let mut requester = case.client("asks").await;
    let mut responder = case.client("answers").await;
    requester
        .subscribe(&case.topic("answers"), QoS::ExactlyOnce)
        .await;
    responder
        .subscribe(&case.topic("questions"), QoS::ExactlyOnce)
        .await;
    let mut request = message(&case.topic("questions"), b"?", QoS::AtLeastOnce);
    let properties = &mut request.properties.message;
    properties.response_topic = Some(TopicName::parse(&case.topic("answers")).unwrap());
    properties.correlation_data = Some(Bytes::from_static(b"\0\x01 334"));
    publish_with(&mut requester, request).await;
    let request_properties = receive(&mut responder).await.properties.message;
    let mut response = message(
        request_properties.response_topic.as_ref().unwrap().as_str(),
        b"!",
        QoS::AtLeastOnce,
    );
    response.properties.message.correlation_data = request_properties.correlation_data.clone();
    publish_with(&mut responder, response).await;
    let received = receive(&mut requester).await;
    assert_eq!(&received.payload[..], b"!");
    let correlation = received.properties.message.correlation_data.clone();
    assert_eq!(correlation.as_deref(), Some(&b"\0\x01 334"[..]));
}

/// Each message reaches one member of the group, and every non-shared subscription.
pub(crate) async fn shared_subscriptions(case: &TestCase<'_>) {
    let shared = format!("$share/group/{}", case.topic("a"));
    let mut members = [case.client("one").await, case.client("two").await];
    for member in &mut members {
        member.subscribe(&shared, QoS::ExactlyOnce).await;
        // The end marker has its own topic, so that every member receives it.
        member.subscribe(&case.topic("end"), QoS::ExactlyOnce).await;
    }
    members[0]
        .subscribe(&case.topic("a"), QoS::ExactlyOnce)
        .await;
    let mut writer = case.client("writer").await;
    let numbers: Vec<String> = (0..10).map(|number| number.to_string()).collect();
    for number in &numbers {
        publish(&mut writer, &case.topic("a"), number, QoS::AtLeastOnce).await;
    }
    publish(&mut writer, &case.topic("end"), "end", QoS::AtLeastOnce).await;
    let [one, two] = &mut members;
    let mut seen = receive_until_end(one).await;
    seen.extend(receive_until_end(two).await);
    seen.sort_unstable();
    let mut expected = [&numbers[..], &numbers[..]].concat();
    expected.sort_unstable();
    assert_eq!(seen, expected);
}
