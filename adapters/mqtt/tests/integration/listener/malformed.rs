//! Malformed and illegal packets over a socket: the server sends the reason code and closes the
//! connection.

use weida_engine::config::Size;
use weida_mqtt::codec::{ReasonCode, Version};

use crate::listener::common::{Client, TestServer};

const MALFORMED: Option<ReasonCode> = Some(ReasonCode::MalformedPacket);
const PROTOCOL_ERROR: Option<ReasonCode> = Some(ReasonCode::ProtocolError);

/// Sends each packet on a new 5.0 connection and checks the DISCONNECT code.
async fn assert_closes(cases: &[(&str, &str, Option<ReasonCode>)]) {
    let server = TestServer::local().await;
    for (name, hex, code) in cases {
        let mut v5 = server.client("v5").await;
        v5.ping().await;
        v5.send_hex(hex).await;
        assert_eq!(v5.wait_closed().await, *code, "{name} in 5.0");
    }
    weida_testkit::wait_for("every session ended", || server.metrics.sessions.get() == 0).await;
}

/// Sends each packet on a new 3.1.1 connection, which must close without a DISCONNECT.
async fn assert_closes_v4(cases: &[(&str, &str)]) {
    let server = TestServer::local().await;
    for (name, hex) in cases {
        let mut v4 = server.client_v4("v4").await;
        v4.ping().await;
        v4.send_hex(hex).await;
        assert_eq!(v4.wait_closed().await, None, "{name} in 3.1.1");
    }
    weida_testkit::wait_for("every session ended", || server.metrics.sessions.get() == 0).await;
}

#[tokio::test]
async fn invalid_lengths_close_the_connection() {
    assert_closes(&[
        ("five length bytes", "30 ff ff ff ff 01", MALFORMED),
        ("non-minimal length", "c0 80 00", MALFORMED),
        (
            "non-minimal property length",
            "30 06 0001 78 80 00 21",
            MALFORMED,
        ),
    ])
    .await;
    assert_closes_v4(&[("non-minimal length", "c0 80 00")]).await;
}

#[tokio::test]
async fn oversized_packet_closes_the_connection() {
    assert_closes(&[
        (
            "PUBLISH of 32 MiB",
            "30 80 80 80 10",
            Some(ReasonCode::PacketTooLarge),
        ),
        (
            "SUBSCRIBE of 2 MiB",
            "82 80 80 80 01",
            Some(ReasonCode::PacketTooLarge),
        ),
    ])
    .await;
}

#[tokio::test]
async fn reserved_flags_close_the_connection() {
    assert_closes(&[
        ("PINGREQ", "c1 00", MALFORMED),
        ("SUBSCRIBE", "80 07 0001 00 0001 78 00", MALFORMED),
        ("UNSUBSCRIBE", "a0 06 0001 00 0001 78", MALFORMED),
        ("PUBACK", "41 02 0001", MALFORMED),
        ("PUBREL", "60 02 0001", MALFORMED),
        ("DISCONNECT", "e1 00", MALFORMED),
    ])
    .await;
}

#[tokio::test]
async fn reserved_packet_types_close_the_connection() {
    assert_closes(&[("type 0", "00 00", MALFORMED)]).await;
    assert_closes_v4(&[("type 0", "00 00"), ("AUTH", "f0 00")]).await;
}

#[tokio::test]
async fn truncated_or_padded_packets_close_the_connection() {
    assert_closes(&[
        ("PINGREQ with a body", "c0 01 00", MALFORMED),
        ("topic longer than the packet", "30 03 0005 78", MALFORMED),
        ("PUBACK of one byte", "40 01 00", MALFORMED),
    ])
    .await;
}

#[tokio::test]
async fn missing_or_repeated_connect_closes_the_connection() {
    let connect = "10 0e 0004 4d515454 05 02 003c 00 0001 61";
    assert_closes(&[("second CONNECT", connect, PROTOCOL_ERROR)]).await;
    let server = TestServer::local().await;
    let mut early = Client::open(server.addr, Version::V5).await;
    early.send_hex("c0 00").await;
    assert_eq!(early.wait_closed().await, None, "a packet before CONNECT");
}

#[tokio::test]
async fn invalid_strings_close_the_connection() {
    assert_closes(&[
        ("not UTF-8", "30 05 0002 c328 00", MALFORMED),
        ("surrogate", "30 06 0003 eda080 00", MALFORMED),
        ("NUL", "30 04 0001 00 00", MALFORMED),
        ("control character", "30 04 0001 01 00", MALFORMED),
    ])
    .await;
}

#[tokio::test]
async fn invalid_properties_close_the_connection() {
    assert_closes(&[
        ("unknown", "30 06 0001 78 02 7f 00", MALFORMED),
        ("misplaced", "30 09 0001 78 05 11 00000001", MALFORMED),
        ("past the packet", "30 05 0001 78 7f 01", MALFORMED),
        ("repeated", "30 08 0001 78 04 0100 0100", PROTOCOL_ERROR),
        ("not a boolean", "30 06 0001 78 02 0102", PROTOCOL_ERROR),
    ])
    .await;
}

#[tokio::test]
async fn invalid_publish_flags_or_id_close_the_connection() {
    assert_closes(&[
        ("QoS 3", "36 06 0001 78 0001 00", MALFORMED),
        ("DUP with QoS 0", "38 04 0001 78 00", MALFORMED),
        ("identifier 0", "32 06 0001 78 0000 00", MALFORMED),
    ])
    .await;
    assert_closes_v4(&[
        ("QoS 3", "36 05 0001 78 0001"),
        ("identifier 0", "32 05 0001 78 0000"),
    ])
    .await;
}

#[tokio::test]
async fn invalid_topics_close_the_connection() {
    let invalid = Some(ReasonCode::TopicNameInvalid);
    assert_closes(&[
        ("wildcard topic", "30 04 0001 2b 00", invalid),
        ("empty topic", "30 03 0000 00", PROTOCOL_ERROR),
        (
            "wildcard response topic",
            "30 08 0001 78 04 08 0001 23",
            PROTOCOL_ERROR,
        ),
    ])
    .await;
    assert_closes_v4(&[("wildcard topic", "30 03 0001 2b")]).await;
}

#[tokio::test]
async fn invalid_alias_or_subscription_id_closes_the_connection() {
    let invalid = Some(ReasonCode::TopicAliasInvalid);
    assert_closes(&[
        ("alias 0", "30 07 0001 78 03 23 0000", invalid),
        (
            "alias above the maximum",
            "30 07 0001 78 03 23 0011",
            invalid,
        ),
        ("alias never set", "30 06 0000 03 23 0001", PROTOCOL_ERROR),
        (
            "subscription identifier",
            "30 06 0001 78 02 0b01",
            PROTOCOL_ERROR,
        ),
    ])
    .await;
}

#[tokio::test]
async fn invalid_subscribe_closes_the_connection() {
    assert_closes(&[
        ("no filter", "82 03 0001 00", PROTOCOL_ERROR),
        ("option bits", "82 07 0001 00 0001 78 c0", MALFORMED),
        ("QoS 3", "82 07 0001 00 0001 78 03", MALFORMED),
        (
            "Retain Handling 3",
            "82 07 0001 00 0001 78 30",
            PROTOCOL_ERROR,
        ),
        (
            "shared with No Local",
            "82 10 0001 00 000a 2473686172652f672f78 04",
            PROTOCOL_ERROR,
        ),
    ])
    .await;
}

#[tokio::test]
async fn invalid_acks_and_server_packets_close_the_connection() {
    assert_closes(&[
        ("PUBACK identifier 0", "40 02 0000", MALFORMED),
        (
            "PUBACK with a DISCONNECT code",
            "40 03 0001 8e",
            PROTOCOL_ERROR,
        ),
        ("CONNACK", "20 03 00 00 00", PROTOCOL_ERROR),
        ("SUBACK", "90 04 0001 00 00", PROTOCOL_ERROR),
        ("UNSUBACK", "b0 04 0001 00 00", PROTOCOL_ERROR),
        ("PINGRESP", "d0 00", PROTOCOL_ERROR),
    ])
    .await;
}

#[tokio::test]
async fn disconnect_is_validated_and_trailing_bytes_are_ignored() {
    assert_closes(&[(
        "raises the expiry from 0",
        "e0 07 00 05 11 00000001",
        PROTOCOL_ERROR,
    )])
    .await;
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    client.send_hex("e0 00 ff ff ff ff").await;
    assert_eq!(
        client.wait_closed().await,
        None,
        "bytes after DISCONNECT are ignored"
    );
    weida_testkit::wait_for("it counts as a client disconnect", || {
        server
            .metrics
            .closed(weida_mqtt::metrics::CloseCause::Client)
            .get()
            == 1
    })
    .await;
}

/// Guards against bugs like CVE-2019-11779.
#[tokio::test]
async fn excessively_deep_topics_and_filters_are_rejected() {
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    assert_eq!(
        client.publish_acked(&"a/".repeat(15), b"").await,
        ReasonCode::NoMatchingSubscribers
    );
    for slashes in [40, 2000, 65_000] {
        let code = client.publish_acked(&"/".repeat(slashes), b"").await;
        assert_eq!(code, ReasonCode::TopicNameInvalid);
    }
    let mut subscribe = vec![0x82, 0, 0, 0, 0, 1, 0];
    let filter = "/".repeat(2000);
    subscribe.extend((filter.len() as u16).to_be_bytes());
    subscribe.extend(filter.as_bytes());
    subscribe.push(0);
    let length = subscribe.len() - 4;
    subscribe[1] = (length & 0x7f) as u8 | 0x80;
    subscribe[2] = (length >> 7) as u8;
    subscribe.remove(3);
    client.send_raw(&subscribe).await;
    assert_eq!(
        client.suback().await.codes,
        [ReasonCode::TopicFilterInvalid]
    );
    client.ping().await;
}

/// User properties are limited by `max_meta_bytes`, not by their number.
#[tokio::test]
async fn oversized_user_properties_reject_the_message() {
    use weida_mqtt::codec::QoS;
    let mut config = crate::listener::common::config();
    config.limits.max_meta_bytes = Size::new(700);
    let server = TestServer::with_config(config).await;
    let mut client = server.client("c").await;
    for (count, code) in [
        (100, ReasonCode::NoMatchingSubscribers),
        (101, ReasonCode::QuotaExceeded),
    ] {
        let mut publish = weida_mqtt::testing::message("x", b"", QoS::AtLeastOnce);
        let pairs = vec![("k", "v"); count];
        publish.properties.message.user_properties = weida_mqtt::testing::user_properties(&pairs);
        client.publish_with(publish).await;
        assert_eq!(client.puback().await.1, code);
    }
}

#[tokio::test]
async fn qos_1_beyond_the_receive_maximum_is_tolerated() {
    use weida_engine::{MemoryRouteTable, Outcome};
    use weida_mqtt::codec::QoS;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = crate::listener::common::config();
    config.ingress = vec![crate::listener::common::push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    probe.hold();
    for _ in 0..200 {
        client.publish("x", b"", QoS::AtLeastOnce).await;
    }
    client.ping().await;
    weida_testkit::wait_for("the route has all messages", || probe.seen() == 200).await;
    probe.release_all();
    for _ in 0..200 {
        assert_eq!(client.puback().await.1, ReasonCode::Success);
    }
}

#[tokio::test]
async fn unknown_acknowledgements_keep_the_connection_open() {
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    client.send_hex("40 02 0009  70 02 0009").await;
    client.ping().await;
    client.send_hex("50 02 0009").await;
    match client.next().await {
        Some(weida_mqtt::codec::Packet::PubRel(rel)) => {
            assert_eq!(rel.reason, ReasonCode::PacketIdentifierNotFound);
        }
        other => panic!("expected PUBREL, got {other:?}"),
    }
    client.ping().await;
}
