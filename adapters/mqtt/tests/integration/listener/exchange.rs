//! Tests of message exchange between the clients of one listener.

use std::time::Duration;

use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, config, persistent_config, persistent_options,
};
use bytes::Bytes;
use weida_engine::config::Count;
use weida_mqtt::codec::{
    Packet, PublishProperties, QoS, ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties,
    TopicFilter, Utf8Bytes,
};
use weida_mqtt::metrics::{CloseCause, PublishResult};
use weida_mqtt::testing::{message, user_properties};
use weida_testkit::wait_for;

#[tokio::test]
async fn both_versions_exchange_messages_on_one_port() {
    let server = TestServer::local().await;
    let mut v5 = server.client("five").await;
    let mut v4 = server.client_v4("four").await;
    assert_eq!(
        v5.subscribe("a/+", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    assert_eq!(
        v4.subscribe("a/#", QoS::AtMostOnce).await,
        ReasonCode::Success
    );
    v4.publish("a/b", b"zero", QoS::AtMostOnce).await;
    for client in [&mut v5, &mut v4] {
        let received = client.next_message().await;
        assert_eq!(
            (received.topic.as_str(), &received.payload[..], received.qos),
            ("a/b", &b"zero"[..], QoS::AtMostOnce)
        );
    }
    let id = v5.publish("a/b", b"one", QoS::AtLeastOnce).await.unwrap();
    let mut acked = false;
    let mut received = None;
    for _ in 0..2 {
        match v5.next().await.unwrap() {
            Packet::PubAck(ack) => acked = ack.packet_id == id && ack.reason == ReasonCode::Success,
            Packet::Publish(publish) => received = Some(publish),
            other => panic!("unexpected {other:?}"),
        }
    }
    let received = received.unwrap();
    assert!(acked);
    assert_eq!(
        (received.qos, received.dup, received.retain),
        (QoS::AtLeastOnce, false, false)
    );
    assert_eq!(
        v4.next_message().await.qos,
        QoS::AtMostOnce,
        "the lower QoS applies"
    );
}

#[tokio::test]
async fn persistent_session_is_downgraded_when_expiry_is_disabled() {
    let server = TestServer::local().await;
    let options = ConnectOptions::v5("dev").not_clean().expiry(3600);
    let mut first = Client::connect(server.addr, options.clone()).await;
    let connack = first.connack.clone().unwrap();
    assert!(!connack.session_present);
    assert_eq!(connack.properties.session_expiry_secs, Some(0));
    assert_eq!(connack.properties.maximum_qos, None);
    assert_eq!(connack.properties.retain_available, None);
    assert_eq!(connack.properties.shared_subscription_available, None);
    assert_eq!(
        connack.properties.receive_maximum.map(|m| m.get()),
        Some(64)
    );
    assert_eq!(
        connack.properties.maximum_packet_bytes.map(|m| m.get()),
        Some((16 << 20) + (64 << 10))
    );
    first.subscribe("kept/#", QoS::AtLeastOnce).await;
    first.disconnect(ReasonCode::Success).await;
    wait_for("the session ends", || server.metrics.sessions.get() == 0).await;
    let mut second = Client::connect(server.addr, options).await;
    assert!(!second.session_present());
    assert_eq!(
        second.publish_acked("kept/x", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
}

#[tokio::test]
async fn v311_clean_session_0_is_downgraded_when_expiry_is_disabled() {
    let server = TestServer::local().await;
    let mut first = Client::connect(server.addr, ConnectOptions::v4("dev").not_clean()).await;
    first.subscribe("kept/#", QoS::AtLeastOnce).await;
    first.disconnect(ReasonCode::Success).await;
    wait_for("the session ends", || server.metrics.sessions.get() == 0).await;
    let second = Client::connect(server.addr, ConnectOptions::v4("dev").not_clean()).await;
    assert!(!second.session_present());
    let mut other = server.client("other").await;
    assert_eq!(
        other.publish_acked("kept/x", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
}

#[tokio::test]
async fn no_local_excludes_own_messages() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    let mut b = server.client("b").await;
    let options = SubscribeOptions {
        no_local: true,
        ..SubscribeOptions::new(QoS::AtMostOnce)
    };
    a.subscribe_with("x", options, SubscribeProperties::default())
        .await;
    a.publish("x", b"own", QoS::AtMostOnce).await;
    b.publish("x", b"other", QoS::AtMostOnce).await;
    assert_eq!(&a.next_message().await.payload[..], b"other");
}

#[tokio::test]
async fn delivered_message_does_not_identify_its_publisher() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    let mut b = server.client("publisher-7").await;
    a.subscribe("x", QoS::AtMostOnce).await;
    b.publish("x", b"1", QoS::AtMostOnce).await;
    assert_eq!(a.next_message().await, message("x", b"1", QoS::AtMostOnce));
}

#[tokio::test]
async fn each_subscription_with_an_identifier_gets_its_own_copy() {
    let disk = Disk::new();
    let mut server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut writer = server.client("writer").await;
    writer.retain("x/y", b"retained").await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    for (id, filter) in [(7, "x/#"), (9, "x/y")] {
        reader.subscribe_with_id(filter, id).await;
        assert_eq!(reader.copies(1, b"retained").await, [[id]]);
    }
    writer.publish_acked("x/y", b"live").await;
    assert_eq!(reader.copies(2, b"live").await, [[7], [9]]);
    for restarts in [false, true] {
        reader.ping().await;
        drop(reader);
        server.wait_offline(1).await;
        writer.publish_acked("x/y", b"queued").await;
        if restarts {
            server.kill().await;
            server = TestServer::with_disk(persistent_config(), &disk).await;
        }
        reader = Client::connect(server.addr, persistent_options("r")).await;
        assert_eq!(reader.copies(2, b"queued").await, [[7], [9]]);
    }
    server.client("new").await.publish_acked("x/y", b"").await;
    assert_eq!(reader.copies(2, b"").await, [[7], [9]]);
    reader.ping().await;
}

#[tokio::test]
async fn properties_are_forwarded_and_the_expiry_counts_down() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    let mut b = server.client("b").await;
    let mut v4 = server.client_v4("v4").await;
    a.subscribe("x", QoS::AtLeastOnce).await;
    v4.subscribe("x", QoS::AtLeastOnce).await;
    let pairs = [("k", "1"), ("j", "2"), ("k", "3")];
    let mut publish = message("x", b"p", QoS::AtLeastOnce);
    let properties = &mut publish.properties.message;
    properties.user_properties = user_properties(&pairs);
    properties.content_type = Some(Utf8Bytes::parse("text/plain").unwrap());
    properties.payload_is_utf8 = Some(true);
    properties.message_expiry_secs = Some(100);
    properties.correlation_data = Some(Bytes::from_static(b"\x01\x02"));
    b.publish_with(publish.clone()).await;
    let received = a.next_message().await;
    let message = &received.properties.message;
    assert_eq!(message.user_properties.iter().collect::<Vec<_>>(), pairs);
    assert_eq!(
        message.content_type,
        publish.properties.message.content_type
    );
    assert_eq!(
        message.correlation_data,
        publish.properties.message.correlation_data
    );
    assert_eq!(message.payload_is_utf8, Some(true));
    assert!(matches!(message.message_expiry_secs, Some(99 | 100)));
    let plain = v4.next_message().await;
    assert_eq!(plain.properties, PublishProperties::default());
    assert_eq!(plain.payload, received.payload);
}

#[tokio::test]
async fn expired_message_is_never_sent() {
    let server = TestServer::local().await;
    let mut slow =
        Client::connect(server.addr, ConnectOptions::v5("slow").receive_maximum(1)).await;
    slow.subscribe("x", QoS::AtLeastOnce).await;
    let mut b = server.client("b").await;
    b.publish_acked("x", b"first").await;
    for expiry in [0, 1] {
        let mut short = message("x", b"short", QoS::AtLeastOnce);
        short.properties.message.message_expiry_secs = Some(expiry);
        b.publish_with(short).await;
    }
    b.publish("x", b"last", QoS::AtLeastOnce).await;
    let first = slow.next_message().await;
    slow.assert_silent_for(Duration::from_millis(1200)).await;
    slow.acknowledge(&first).await;
    let last = slow.next_message().await;
    assert_eq!(&last.payload[..], b"last");
    assert_eq!(server.metrics.expired.get(), 2);
}

#[tokio::test]
async fn expiry_of_0_is_delivered_to_ready_subscribers() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    let mut b = server.client("b").await;
    a.subscribe("x", QoS::AtLeastOnce).await;
    let mut publish = message("x", b"now", QoS::AtLeastOnce);
    publish.properties.message.message_expiry_secs = Some(0);
    b.publish_with(publish).await;
    let received = a.next_message().await;
    assert_eq!(&received.payload[..], b"now");
    assert_eq!(received.properties.message.message_expiry_secs, Some(1));
}

#[tokio::test]
async fn the_clients_receive_maximum_is_obeyed() {
    let server = TestServer::local().await;
    let mut slow =
        Client::connect(server.addr, ConnectOptions::v5("slow").receive_maximum(3)).await;
    slow.subscribe("x", QoS::AtLeastOnce).await;
    let mut b = server.client("b").await;
    for index in 0..10u8 {
        assert_eq!(b.publish_acked("x", &[index]).await, ReasonCode::Success);
    }
    let mut window = Vec::new();
    for _ in 0..3 {
        window.push(slow.next_message().await);
    }
    slow.assert_silent_for(Duration::from_millis(100)).await;
    let mut seen: Vec<u8> = window.iter().map(|p| p.payload[0]).collect();
    for publish in window {
        slow.acknowledge(&publish).await;
    }
    for _ in 0..7 {
        let publish = slow.next_message().await;
        seen.push(publish.payload[0]);
        slow.acknowledge(&publish).await;
    }
    assert_eq!(seen, (0..10).collect::<Vec<u8>>(), "order is kept");
    wait_for("the queue is empty", || {
        server.metrics.queue_messages.get() == 0
    })
    .await;
}

/// [MQTT-3.1.2-24]
#[tokio::test]
async fn message_too_large_for_the_client_is_skipped() {
    let server = TestServer::local().await;
    let mut small = Client::connect(server.addr, ConnectOptions::v5("small").max_packet(100)).await;
    small.subscribe("x", QoS::AtLeastOnce).await;
    let mut b = server.client("b").await;
    b.publish_acked("x", &[7; 200]).await;
    b.publish_acked("x", b"fits").await;
    assert_eq!(&small.next_message().await.payload[..], b"fits");
    assert_eq!(server.metrics.too_large_for_peer.get(), 1);
    assert_eq!(
        server.metrics.queue_messages.get(),
        1,
        "only the message in flight remains"
    );
}

#[tokio::test]
async fn topic_aliases_work_both_ways() {
    let server = TestServer::local().await;
    let mut a = Client::connect(server.addr, ConnectOptions::v5("a").aliases(5)).await;
    assert_eq!(
        a.connack.as_ref().unwrap().properties.topic_alias_maximum,
        Some(16)
    );
    a.subscribe("long/topic/name", QoS::AtMostOnce).await;
    let mut b = server.client("b").await;
    let alias = std::num::NonZeroU16::new(3);
    let mut first = message("long/topic/name", b"1", QoS::AtMostOnce);
    first.properties.topic_alias = alias;
    let mut second = first.clone();
    second.topic = weida_mqtt::codec::TopicName::default();
    second.payload = Bytes::from_static(b"2");
    b.publish_with(first).await;
    b.publish_with(second).await;
    let with_topic = a.next_message().await;
    let alias_only = a.next_message().await;
    assert_eq!(with_topic.topic.as_str(), "long/topic/name");
    assert!(with_topic.properties.topic_alias.is_some());
    assert!(alias_only.topic.is_empty());
    assert_eq!(
        alias_only.properties.topic_alias,
        with_topic.properties.topic_alias
    );
    assert_eq!(&alias_only.payload[..], b"2");
}

#[tokio::test]
async fn unsuback_has_one_reason_code_per_filter() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    a.subscribe("x", QoS::AtMostOnce).await;
    a.subscribe("y", QoS::AtMostOnce).await;
    let unsuback = a.unsubscribe(&["x", "never"]).await;
    assert_eq!(
        unsuback.codes,
        [ReasonCode::Success, ReasonCode::NoSubscriptionExisted]
    );
    let mut b = server.client("b").await;
    b.publish("x", b"gone", QoS::AtMostOnce).await;
    b.publish("y", b"here", QoS::AtMostOnce).await;
    assert_eq!(&a.next_message().await.payload[..], b"here");
}

#[tokio::test]
async fn dollar_topics_are_hidden_and_reject_publishes() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    a.subscribe("+/x", QoS::AtMostOnce).await;
    let mut b = server.client("b").await;
    assert_eq!(b.publish_acked("ok/x", b"").await, ReasonCode::Success);
    assert_eq!(
        b.publish_acked("$SYS/x", b"").await,
        ReasonCode::NotAuthorized
    );
    assert_eq!(a.next_message().await.topic.as_str(), "ok/x");
    a.assert_silent_for(Duration::from_millis(50)).await;
}

#[tokio::test]
async fn sys_topics_are_retained_and_need_an_explicit_filter() {
    let mut config = config();
    config.listeners[0].options.mqtt.sys_topics = true;
    config.acl = vec![crate::listener::common::allow(
        "anonymous",
        &["#"],
        &["#", "$SYS/#"],
    )];
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    a.assert_silent_for(Duration::from_millis(50)).await;
    a.subscribe("$SYS/gateway/+", QoS::AtMostOnce).await;
    let mut names = Vec::new();
    for _ in 0..3 {
        let statistic = a.next_message().await;
        assert!(statistic.retain && !statistic.payload.is_empty());
        names.push(
            statistic
                .topic
                .as_str()
                .rsplit('/')
                .next()
                .unwrap()
                .to_owned(),
        );
    }
    assert_eq!(names, ["subscriptions", "uptime", "version"]);
}

#[tokio::test]
async fn invalid_filter_affects_only_its_own_suback_code() {
    let mut config = config();
    config.acl = vec![crate::listener::common::allow(
        "anonymous",
        &["#"],
        &["ok/#"],
    )];
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    // Filters: valid at QoS 1, malformed, unauthorized, shared, valid at QoS 2.
    let mut bytes = vec![0x82, 0, 0, 1, 0];
    let filters: [(&str, u8); 5] = [
        ("ok/1", 1),
        ("a#", 0),
        ("secret", 0),
        ("$share/g/ok/1", 0),
        ("ok/2", 2),
    ];
    for (filter, options) in filters {
        bytes.extend((filter.len() as u16).to_be_bytes());
        bytes.extend(filter.as_bytes());
        bytes.push(options);
    }
    bytes[1] = u8::try_from(bytes.len() - 2).unwrap();
    a.send_raw(&bytes).await;
    let codes: Vec<u8> = a
        .suback()
        .await
        .codes
        .iter()
        .map(|code| code.code())
        .collect();
    assert_eq!(codes, [0x01, 0x8F, 0x87, 0x00, 0x02]);
    a.ping().await;
    let mut v4 = server.client_v4("v4").await;
    bytes.remove(4);
    bytes[1] -= 1;
    v4.send_raw(&bytes).await;
    let codes: Vec<u8> = v4
        .suback()
        .await
        .codes
        .iter()
        .map(|code| code.code())
        .collect();
    assert_eq!(codes, [0x01, 0x80, 0x80, 0x00, 0x02]);
    v4.ping().await;
}

#[tokio::test]
async fn unusual_topics_are_forwarded_unchanged() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    let mut b = server.client("b").await;
    for topic in [
        "spBv1.0/G/NDATA/n 1",
        "a b/c (d)",
        "énergie/1",
        "/",
        "//",
        "a//b/",
    ] {
        b.publish(topic, b"", QoS::AtMostOnce).await;
        assert_eq!(a.next_message().await.topic.as_str(), topic);
    }
}

#[tokio::test]
async fn clean_session_after_a_non_clean_one_receives_messages() {
    let server = TestServer::local().await;
    let mut first = Client::connect(server.addr, ConnectOptions::v4("same").not_clean()).await;
    first.disconnect(ReasonCode::Success).await;
    let mut second = Client::connect(server.addr, ConnectOptions::v4("same")).await;
    second.subscribe("x", QoS::AtMostOnce).await;
    let mut b = server.client("b").await;
    b.publish("x", b"here", QoS::AtMostOnce).await;
    assert_eq!(&second.next_message().await.payload[..], b"here");
}

#[tokio::test]
async fn order_is_kept_per_client_topic_and_qos() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    a.subscribe("x", QoS::AtLeastOnce).await;
    let mut b = server.client("b").await;
    for index in 0..500u16 {
        b.publish("x", &index.to_be_bytes(), QoS::AtMostOnce).await;
    }
    for index in 0..500u16 {
        assert_eq!(&a.next_message().await.payload[..], &index.to_be_bytes());
    }
    for chunk in 0..10u16 {
        for index in 0..50u16 {
            b.publish("x", &(chunk * 50 + index).to_be_bytes(), QoS::AtLeastOnce)
                .await;
        }
        for index in 0..50u16 {
            let received = a.next_message().await;
            assert_eq!(&received.payload[..], &(chunk * 50 + index).to_be_bytes());
            a.acknowledge(&received).await;
        }
        for _ in 0..50 {
            assert_eq!(b.puback().await.1, ReasonCode::Success);
        }
    }
    assert_eq!(
        server
            .metrics
            .published_in(QoS::AtLeastOnce, PublishResult::Ok)
            .get(),
        500
    );
}

#[tokio::test]
async fn filters_above_the_session_limit_are_rejected_individually() {
    let mut config = config();
    config.limits.max_filters_per_session = Count::new(3);
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    let packet_id = a.next_packet_id();
    let filter = |index: usize| TopicFilter::parse(&format!("f/{index}")).unwrap();
    let filters = (0..5)
        .map(|index| (filter(index), SubscribeOptions::new(QoS::AtMostOnce)))
        .collect();
    let properties = SubscribeProperties::default();
    a.send(&Packet::Subscribe(Subscribe {
        packet_id,
        properties,
        filters,
    }))
    .await;
    let codes: Vec<u8> = a
        .suback()
        .await
        .codes
        .iter()
        .map(|code| code.code())
        .collect();
    assert_eq!(codes, [0, 0, 0, 0x97, 0x97]);
    assert_eq!(
        a.subscribe("f/0", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1,
        "replacing"
    );
}

#[tokio::test]
async fn shutdown_disconnects_clients_gracefully() {
    let server = TestServer::local().await;
    let mut a = server.client("a").await;
    let mut v4 = server.client_v4("b").await;
    a.ping().await;
    let metrics = std::sync::Arc::clone(&server.metrics);
    let (report, reason, v4_reason) =
        tokio::join!(server.stop(), a.wait_closed(), v4.wait_closed());
    assert_eq!(reason, Some(ReasonCode::ServerShuttingDown));
    assert_eq!(v4_reason, None);
    assert_eq!(report.aborted_connections, 0);
    assert_eq!(metrics.closed(CloseCause::Shutdown).get(), 2);
}
