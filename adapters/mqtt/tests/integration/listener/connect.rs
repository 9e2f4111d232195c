//! Tests of CONNECT handling and CONNACK reason codes.

use std::time::Duration;

use weida_engine::config::{Count, Time};
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_mqtt::codec::{ReasonCode, Utf8Bytes, Version};
use weida_testkit::wait_for;

use crate::listener::common::log::LogCapture;
use crate::listener::common::{Client, ConnectOptions, TestServer, advance_clock, config};
use weida_mqtt::testing::user_properties;

/// When the handshake limit is reached, the oldest pending connection is closed.
#[tokio::test]
async fn idle_handshakes_do_not_block_new_clients() {
    let mut config = config();
    config.limits.max_handshakes = Count::new(4);
    config.listeners[0].common.handshake_timeout = Some(Time::new(60_000));
    let server = TestServer::with_config(config).await;
    let mut silent = Vec::new();
    for _ in 0..5 {
        silent.push(Client::open(server.addr, Version::V5).await);
    }
    let mut client = server.client("c").await;
    client.ping().await;
    let displaced = || {
        server
            .metrics
            .refused(RefusedOp::Connect, RefusedCause::Limit)
            .get()
    };
    wait_for("the displaced connections are counted", || displaced() >= 2).await;
    assert_eq!(silent[0].next().await, None, "closed");
}

/// Covers protocol levels 2 and 6 and an unknown protocol name.
#[tokio::test]
async fn unsupported_versions_get_a_compatible_connack() {
    let server = TestServer::local().await;
    let _valid = server.client("ok").await;
    let mut v3 = Client::open(server.addr, Version::V311).await;
    v3.send_hex("10 0d 0004 4d515454 02 02 003c 0001 61").await;
    assert_eq!(
        v3.wait_closed().await,
        Some(ReasonCode::UnsupportedProtocolVersion)
    );
    let mut v6 = Client::open(server.addr, Version::V5).await;
    v6.send_hex("10 0e 0004 4d515454 06 02 003c 00 0001 61")
        .await;
    assert_eq!(
        v6.wait_closed().await,
        Some(ReasonCode::UnsupportedProtocolVersion)
    );
    let mut other = Client::open(server.addr, Version::V5).await;
    other
        .send_hex("10 0d 0004 48545450 05 02 003c 00 0000")
        .await;
    assert_eq!(
        other.wait_closed().await,
        None,
        "an unknown protocol gets no CONNACK"
    );
}

#[tokio::test]
async fn an_empty_client_id_is_assigned_or_refused() {
    let server = TestServer::local().await;
    let one = server.client("").await;
    let two = Client::connect(server.addr, ConnectOptions::v5("").not_clean()).await;
    let id = |client: &Client| {
        let properties = &client.connack.as_ref().unwrap().properties;
        properties
            .assigned_client_id
            .as_ref()
            .unwrap()
            .as_str()
            .to_owned()
    };
    let one = id(&one);
    let two = id(&two);
    assert!(one.starts_with("auto-") && one.len() == 27, "{one}");
    assert_ne!(one, two);
    let _clean = Client::connect(server.addr, ConnectOptions::v4("")).await;
    let refused = Client::try_connect(server.addr, ConnectOptions::v4("").not_clean()).await;
    assert_eq!(
        refused.connack_reason(),
        Some(ReasonCode::ClientIdentifierNotValid)
    );
}

#[tokio::test]
async fn overlong_client_id_is_refused() {
    let server = TestServer::local().await;
    let _longest = server.client(&"c".repeat(128)).await;
    for options in [
        ConnectOptions::v5(&"c".repeat(129)),
        ConnectOptions::v4(&"c".repeat(129)),
    ] {
        let refused = Client::try_connect(server.addr, options).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::ClientIdentifierNotValid)
        );
    }
}

#[tokio::test]
async fn zero_or_excessive_keep_alive_is_overridden() {
    let server = TestServer::local().await;
    for (requested, expected) in [(0, Some(1200)), (2000, Some(1200)), (60, None)] {
        let client =
            Client::connect(server.addr, ConnectOptions::v5("c").keep_alive(requested)).await;
        let properties = client.connack.unwrap().properties;
        assert_eq!(
            properties.server_keep_alive_secs, expected,
            "requested {requested}"
        );
    }
}

/// 5.0 gets 0x9A or 0x9B, and 3.1.1 gets return code 5.
#[tokio::test]
async fn will_with_unsupported_qos_or_retain_is_refused() {
    let mut config = config();
    config.listeners[0].options.mqtt.max_qos = Count::new(1);
    config.listeners[0].options.mqtt.retain = false;
    let server = TestServer::with_config(config).await;
    let _valid = Client::connect(server.addr, ConnectOptions::v5("a").will("w", "", None)).await;
    let retained = |mut options: ConnectOptions| {
        options.connect.will.as_mut().unwrap().retain = true;
        options
    };
    let qos2 = |mut options: ConnectOptions| {
        options.connect.will.as_mut().unwrap().qos = weida_mqtt::codec::QoS::ExactlyOnce;
        options
    };
    let v5 = || ConnectOptions::v5("b").will("w", "", None);
    let v4 = || ConnectOptions::v4("b").will("w", "", None);
    let cases = [
        (retained(v5()), ReasonCode::RetainNotSupported),
        (qos2(v5()), ReasonCode::QosNotSupported),
        (retained(v4()), ReasonCode::NotAuthorized),
        (qos2(v4()), ReasonCode::NotAuthorized),
    ];
    for (options, code) in cases {
        assert_eq!(
            Client::try_connect(server.addr, options)
                .await
                .connack_reason(),
            Some(code)
        );
    }
}

/// An unsupported method gets 0x8C, and an unexpected AUTH 0x82.
#[tokio::test]
async fn enhanced_authentication_is_refused() {
    let server = TestServer::local().await;
    let mut options = ConnectOptions::v5("a");
    options.connect.properties.authentication_method = Utf8Bytes::parse("SCRAM-SHA-256").ok();
    let refused = Client::try_connect(server.addr, options).await;
    assert_eq!(
        refused.connack_reason(),
        Some(ReasonCode::BadAuthenticationMethod)
    );
    let mut client = server.client("b").await;
    client.ping().await;
    client.send_hex("f0 00").await;
    assert_eq!(client.wait_closed().await, Some(ReasonCode::ProtocolError));
}

#[tokio::test]
async fn sessions_are_bounded() {
    let mut config = config();
    config.listeners[0].common.max_sessions = Some(Count::new(2));
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    let _b = server.client("b").await;
    let refused = Client::try_connect(server.addr, ConnectOptions::v5("c")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
    let refused = Client::try_connect(server.addr, ConnectOptions::v4("c")).await;
    assert_eq!(
        refused.connack_reason(),
        Some(ReasonCode::ServerUnavailable),
        "return code 3"
    );
    a.disconnect(ReasonCode::Success).await;
    wait_for("a session has ended", || server.metrics.sessions.get() == 1).await;
    let _c = server.client("c").await;
}

#[tokio::test]
async fn connection_count_and_rate_are_limited_per_address() {
    let mut config = config();
    config.listeners[0].options.proxy_protocol.0 = vec!["127.0.0.1/32".parse().unwrap()];
    config.limits.max_connections_per_ip = Some(Count::new(2));
    config.limits.new_connections_per_second_per_ip = Some(Count::new(1000));
    let server = TestServer::with_config(config).await;
    let connect = |id| Client::via_proxy(server.addr, ConnectOptions::v5(id));
    let _admitted = (connect("a").await, connect("b").await);
    let refused = Client::via_proxy(server.addr, ConnectOptions::v5("c")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
    let mut config = crate::listener::common::config();
    config.listeners[0].options.proxy_protocol.0 = vec!["127.0.0.1/32".parse().unwrap()];
    config.limits.new_connections_per_second_per_ip = Some(Count::new(1));
    let server = TestServer::with_config(config).await;
    let connect = |id| Client::via_proxy(server.addr, ConnectOptions::v5(id));
    let _admitted = (connect("a").await, connect("b").await);
    // The third connection fits into the burst as soon as any time has passed.
    advance_clock(Duration::from_millis(1)).await;
    let third = connect("d").await;
    assert_eq!(third.connack_reason(), Some(ReasonCode::Success));
    let refused = Client::via_proxy(server.addr, ConnectOptions::v5("c")).await;
    assert_eq!(
        refused.connack_reason(),
        Some(ReasonCode::ConnectionRateExceeded)
    );
    let refused = Client::via_proxy(server.addr, ConnectOptions::v4("c")).await;
    assert_eq!(
        refused.connack_reason(),
        Some(ReasonCode::ServerUnavailable)
    );
    assert_eq!(
        server
            .metrics
            .refused(RefusedOp::Connect, RefusedCause::Limit)
            .get(),
        2
    );
}

/// [MQTT5 3.1.4]
#[tokio::test]
async fn packets_pipelined_after_connect_are_processed() {
    let server = TestServer::local().await;
    let mut client = Client::open(server.addr, Version::V5).await;
    // CONNECT, SUBSCRIBE x, PUBLISH x, PINGREQ in one segment.
    client
        .send_hex(
            "10 0e 0004 4d515454 05 02 003c 00 0001 70 \
             82 07 0001 00 0001 78 00  30 05 0001 78 00 21  c000",
        )
        .await;
    let names: Vec<String> = vec![
        format!("{:?}", client.next().await.unwrap().packet_type()),
        format!("{:?}", client.next().await.unwrap().packet_type()),
        format!("{:?}", client.next().await.unwrap().packet_type()),
        format!("{:?}", client.next().await.unwrap().packet_type()),
    ];
    assert_eq!(names[0], "Connack");
    for expected in ["Suback", "Publish", "Pingresp"] {
        assert!(names.iter().any(|name| name == expected), "{names:?}");
    }
}

#[tokio::test]
async fn proxy_header_sets_the_client_address() {
    let mut config = config();
    config.listeners[0].options.proxy_protocol.0 = vec!["127.0.0.1/32".parse().unwrap()];
    config.limits.max_connections_per_ip = Some(Count::new(1));
    let server = TestServer::with_config(config).await;
    let header = |last: u8| {
        format!("0d0a0d0a000d0a515549540a 21 11 000c c00002{last:02x} 7f000001 c350 075b")
    };
    let connect = |id: u8| format!("10 0d 0004 4d515454 04 02 003c 0001 {id:02x}");
    let mut clients = Vec::new();
    for (last, id, code) in [
        (7, b'a', ReasonCode::Success),
        (7, b'b', ReasonCode::ServerUnavailable),
        (8, b'c', ReasonCode::Success),
    ] {
        let mut client = Client::open(server.addr, Version::V311).await;
        client.send_hex(&header(last)).await;
        client.send_hex(&connect(id)).await;
        match client.next().await {
            Some(weida_mqtt::codec::Packet::Connack(connack)) => assert_eq!(connack.reason, code),
            other => panic!("expected CONNACK, got {other:?}"),
        }
        clients.push(client);
    }
    let mut bare = Client::open(server.addr, Version::V311).await;
    bare.send_hex(&connect(b'd')).await;
    assert_eq!(
        bare.wait_closed().await,
        None,
        "a trusted proxy must send the header"
    );
}

#[test]
fn connect_user_properties_are_logged() {
    LogCapture::run(tracing::Level::DEBUG, async |log| {
        let server = TestServer::local().await;
        let pairs: Vec<(String, String)> = (0..20)
            .map(|number| (format!("label-{number}"), "x\"y".to_owned()))
            .collect();
        let pairs: Vec<(&str, &str)> = pairs.iter().map(|(a, b)| (&**a, &**b)).collect();
        let mut options = ConnectOptions::v5("labelled");
        options.connect.properties.user_properties = user_properties(&pairs);
        let _client = Client::connect(server.addr, options).await;
        let line = log.find("client connected").unwrap();
        assert!(line.contains(r#""label-0": "x\"y""#), "{line}");
        assert!(
            line.contains("label-7") && !line.contains("label-8"),
            "{line}"
        );
    });
}
