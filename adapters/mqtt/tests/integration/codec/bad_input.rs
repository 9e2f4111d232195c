//! Malformed input. Each invalid packet is paired with a similar valid one.
//!
//! Violations that depend on connection state are tested in `tests/integration/state/`.

use bytes::BytesMut;
use weida_mqtt::codec::{
    Decoded, Decoder, FilterError, Limits, Packet, PacketType, ReasonCode, Role, SubscribeFilters,
    TopicFilter, Version, Version::V5, Version::V311, Violation, ViolationScope,
};

use crate::codec::helpers::{decode, decode_first, decode_with, hex, open_decoder, packet};

const MALFORMED: ReasonCode = ReasonCode::MalformedPacket;
const PROTOCOL_ERROR: ReasonCode = ReasonCode::ProtocolError;

/// Asserts that `good` decodes and that `bad` is a connection-level violation of `rule` with
/// `code`.
#[track_caller]
fn assert_violation(
    result: [Result<Packet, Violation>; 2],
    rule: &str,
    code: ReasonCode,
) -> Violation {
    let [good, bad] = result;
    assert!(good.is_ok(), "the valid packet was rejected: {good:?}");
    let violation = bad.expect_err("the invalid packet was accepted");
    assert_eq!(violation.rule(), rule, "{violation:?}");
    assert_eq!(violation.reason_code(), code, "{violation:?}");
    assert_eq!(
        violation.scope(),
        ViolationScope::Connection,
        "{violation:?}"
    );
    violation
}

#[track_caller]
fn assert_rejected(
    version: Version,
    good: (u8, &str),
    bad: (u8, &str),
    rule: &str,
    code: ReasonCode,
) -> Violation {
    let decode_one = |(first, body)| decode(Role::Server, version, &packet(first, body));
    assert_violation([decode_one(good), decode_one(bad)], rule, code)
}

/// Checks a pair of packets in the client role.
#[track_caller]
fn assert_client_rejects(
    version: Version,
    good: (u8, &str),
    bad: (u8, &str),
    rule: &str,
    code: ReasonCode,
) {
    let decode_one = |(first, body)| decode(Role::Client, version, &packet(first, body));
    assert_violation([decode_one(good), decode_one(bad)], rule, code);
}

/// Checks a pair of packets as the first packet of a connection.
#[track_caller]
fn assert_connect_rejected(
    good: (u8, &str),
    bad: (u8, &str),
    rule: &str,
    code: ReasonCode,
) -> Violation {
    let decode_one = |(first, body)| decode_first(&packet(first, body));
    assert_violation([decode_one(good), decode_one(bad)], rule, code)
}

const CONNECT5: (u8, &str) = (0x10, "0004'MQTT' 05 02 003c 00 0001'a'");
const CONNECT4: (u8, &str) = (0x10, "0004'MQTT' 04 02 003c 0001'a'");
const SUBSCRIBE5: (u8, &str) = (0x82, "0001 00 0001'a' 01");
const PUBLISH0: (u8, &str) = (0x30, "0001'a' 00 'x'");
const PUBLISH1: (u8, &str) = (0x32, "0001'a' 0001 00 'x'");

#[test]
fn lengths_are_minimal_and_at_most_four_bytes() {
    let good = hex("c0 00");
    for bad in ["c0 80 00", "c0 80 80 80 80 01", "c0 ff ff ff ff"] {
        let decode_one = |bytes: &[u8]| decode(Role::Server, V5, bytes);
        assert_violation(
            [decode_one(&good), decode_one(&hex(bad))],
            "varint",
            MALFORMED,
        );
    }
    // Property Length, property identifiers and Subscription Identifiers are Variable Byte Integers
    // too.
    assert_rejected(
        V5,
        PUBLISH0,
        (0x30, "0001'a' 80 00 'x'"),
        "varint",
        MALFORMED,
    );
    assert_rejected(
        V5,
        (0x30, "0001'a' 02 01 00"),
        (0x30, "0001'a' 03 81 00 00"),
        "varint",
        MALFORMED,
    );
    assert_rejected(
        V5,
        (0x82, "0001 02 0b 01 0001'a' 01"),
        (0x82, "0001 03 0b 81 00 0001'a' 01"),
        "varint",
        MALFORMED,
    );
    assert_rejected(
        V5,
        (0x82, "0001 05 0b ff ff ff 7f 0001'a' 01"),
        (0x82, "0001 06 0b ff ff ff ff 01 0001'a' 01"),
        "varint",
        MALFORMED,
    );
}

#[test]
fn oversized_length_is_rejected_before_the_body() {
    let limits = Limits {
        max_packet_bytes: 64,
        ..Limits::default()
    };
    for version in [V311, V5] {
        let mut fits = BytesMut::from(&hex("30 3e")[..]);
        let mut decoder = open_decoder(Role::Server, version, limits);
        assert_eq!(decoder.decode(&mut fits), Ok(Decoded::NeedMore(62)));
        let mut huge = BytesMut::from(&hex("30 3f")[..]);
        let violation = open_decoder(Role::Server, version, limits)
            .decode(&mut huge)
            .unwrap_err();
        assert_eq!(
            violation,
            Violation::PacketTooLarge {
                got_bytes: 65,
                max_bytes: 64
            }
        );
        assert_eq!(violation.reason_code(), ReasonCode::PacketTooLarge);
        assert_eq!(violation.rule(), "packet_too_large");
    }
}

#[test]
fn packets_before_connect_are_limited_to_64_kib() {
    let mut decoder = Decoder::server(Limits::default());
    // 65 532 + 4 = 65 536 bytes.
    let mut fits = BytesMut::from(&hex("10 fc ff 03")[..]);
    assert_eq!(decoder.decode(&mut fits), Ok(Decoded::NeedMore(65_532)));
    let mut huge = BytesMut::from(&hex("10 fd ff 03")[..]);
    let violation = Decoder::server(Limits::default())
        .decode(&mut huge)
        .unwrap_err();
    assert_eq!(
        violation,
        Violation::PacketTooLarge {
            got_bytes: 65_537,
            max_bytes: 65_536
        }
    );
}

#[test]
fn invalid_fixed_header_flags_are_malformed() {
    for bits in 1..16 {
        assert_connect_rejected(
            CONNECT5,
            (0x10 | bits, CONNECT5.1),
            "reserved_flags",
            MALFORMED,
        );
        assert_connect_rejected(
            CONNECT4,
            (0x10 | bits, CONNECT4.1),
            "reserved_flags",
            MALFORMED,
        );
        for version in [V311, V5] {
            for (first, body) in [
                (0x40, "0001"),
                (0x50, "0001"),
                (0x70, "0001"),
                (0xc0, ""),
                (0xe0, ""),
            ] {
                assert_rejected(
                    version,
                    (first, body),
                    (first | bits, body),
                    "reserved_flags",
                    MALFORMED,
                );
            }
        }
        assert_rejected(
            V5,
            (0xf0, "18 04 15 0001'm'"),
            (0xf0 | bits, "18 04 15 0001'm'"),
            "reserved_flags",
            MALFORMED,
        );
        if bits != 2 {
            for (first, body) in [
                (0x60, "0001"),
                (0x80, SUBSCRIBE5.1),
                (0xa0, "0001 00 0001'a'"),
            ] {
                assert_rejected(
                    V5,
                    (first | 2, body),
                    (first | bits, body),
                    "reserved_flags",
                    MALFORMED,
                );
            }
        }
    }
    assert_rejected(
        V5,
        (0x62, "0001"),
        (0x60, "0001"),
        "reserved_flags",
        MALFORMED,
    );
    assert_rejected(
        V5,
        SUBSCRIBE5,
        (0x80, SUBSCRIBE5.1),
        "reserved_flags",
        MALFORMED,
    );
    assert_rejected(
        V311,
        (0x82, "0001 0001'a' 01"),
        (0x80, "0001 0001'a' 01"),
        "reserved_flags",
        MALFORMED,
    );
    assert_client_rejects(
        V5,
        (0x20, "00 00 00"),
        (0x21, "00 00 00"),
        "reserved_flags",
        MALFORMED,
    );
}

#[test]
fn packet_type_0_and_auth_in_3_1_1_are_malformed() {
    assert_rejected(V5, (0xc0, ""), (0x00, ""), "packet_type", MALFORMED);
    assert_rejected(V311, (0xc0, ""), (0x00, ""), "packet_type", MALFORMED);
    let good = decode(Role::Server, V5, &packet(0xf0, "18 04 15 0001'm'"));
    let bad = decode(Role::Server, V311, &packet(0xf0, "18 04 15 0001'm'"));
    assert_violation([good, bad], "packet_type", MALFORMED);
}

#[test]
fn packet_length_must_match_its_fields() {
    // Longer.
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 02 003c 00 0001'a' 00"),
        "packet_length",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT4,
        (0x10, "0004'MQTT' 04 02 003c 0001'a' 00"),
        "packet_length",
        MALFORMED,
    );
    for version in [V311, V5] {
        assert_rejected(
            version,
            (0xc0, ""),
            (0xc0, "00"),
            "packet_length",
            MALFORMED,
        );
    }
    assert_rejected(V311, (0xe0, ""), (0xe0, "00"), "packet_length", MALFORMED);
    assert_rejected(
        V311,
        (0x40, "0001"),
        (0x40, "0001 00"),
        "packet_length",
        MALFORMED,
    );
    assert_rejected(
        V5,
        (0x40, "0001 00 00"),
        (0x40, "0001 00 00 00"),
        "packet_length",
        MALFORMED,
    );
    assert_rejected(
        V5,
        (0xe0, "00 00"),
        (0xe0, "00 00 00"),
        "packet_length",
        MALFORMED,
    );
    assert_client_rejects(
        V311,
        (0x20, "00 00"),
        (0x20, "00 00 00"),
        "packet_length",
        MALFORMED,
    );
    assert_client_rejects(
        V311,
        (0xb0, "0001"),
        (0xb0, "0001 00"),
        "packet_length",
        MALFORMED,
    );
    // Shorter.
    assert_rejected(V5, (0x40, "0001"), (0x40, "00"), "packet_length", MALFORMED);
    assert_rejected(
        V311,
        (0x30, "0001'a'"),
        (0x30, "0002'a'"),
        "packet_length",
        MALFORMED,
    );
    assert_rejected(
        V311,
        (0x30, "0001'a'"),
        (0x30, ""),
        "packet_length",
        MALFORMED,
    );
    assert_rejected(
        V311,
        (0x82, "0001 0001'a' 01"),
        (0x82, "0001 0001'a'"),
        "packet_length",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 02 003c 00 0002'a'"),
        "packet_length",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 82 003c 00 0001'a'"),
        "packet_length",
        MALFORMED,
    );
}

#[test]
fn connect_flags_are_consistent() {
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 03 003c 00 0001'a'"),
        "connect_flags",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT4,
        (0x10, "0004'MQTT' 04 03 003c 0001'a'"),
        "connect_flags",
        MALFORMED,
    );
    let will = (0x10, "0004'MQTT' 05 16 003c 00 0001'a' 00 0001't' 0001'm'");
    assert_connect_rejected(
        will,
        (0x10, "0004'MQTT' 05 1e 003c 00 0001'a' 00 0001't' 0001'm'"),
        "connect_flags",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 0a 003c 00 0001'a'"),
        "connect_flags",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 22 003c 00 0001'a'"),
        "connect_flags",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT4,
        (0x10, "0004'MQTT' 04 22 003c 0001'a'"),
        "connect_flags",
        MALFORMED,
    );
    assert_connect_rejected(
        (0x10, "0004'MQTT' 04 c2 003c 0001'a' 0001'u' 0001'p'"),
        (0x10, "0004'MQTT' 04 42 003c 0001'a' 0001'p'"),
        "connect_flags",
        MALFORMED,
    );
    // MQTT 5.0 allows a password without a user name. [MQTT5 3.1.2.9]
    assert!(decode_first(&packet(0x10, "0004'MQTT' 05 42 003c 00 0001'a' 0001'p'")).is_ok());
}

#[test]
fn connect_must_be_the_first_packet_and_sent_once() {
    for version in [V311, V5] {
        let connect = if version == V5 { CONNECT5 } else { CONNECT4 };
        assert_rejected(
            version,
            (0xc0, ""),
            connect,
            "connect_order",
            PROTOCOL_ERROR,
        );
    }
    // The first byte is enough to reject it.
    let mut decoder = Decoder::server(Limits::default());
    let violation = decoder
        .decode(&mut BytesMut::from(&[0x30][..]))
        .unwrap_err();
    assert_eq!(
        violation,
        Violation::BeforeConnect {
            packet: PacketType::Publish
        }
    );
    assert_eq!(violation.rule(), "connect_order");
    assert_eq!(decoder.reply_version(), None, "closed without a CONNACK");
    for first in [0x20, 0x40, 0x62, 0x82, 0xa2, 0xc0, 0xd0, 0xe0, 0xf0] {
        assert_connect_rejected(CONNECT5, (first, ""), "connect_order", PROTOCOL_ERROR);
    }
}

#[test]
fn text_is_utf8_without_surrogates_and_nul() {
    for bad in [
        "ff",
        "c3 28",
        "ed a0 80",
        "f8 88 80 80",
        "00",
        "c0 80",
        "e2 82",
    ] {
        let count = hex(bad).len();
        let body = format!("{count:04x} {bad}");
        assert_connect_rejected(
            CONNECT5,
            (0x10, &format!("0004'MQTT' 05 02 003c 00 {body}")),
            "string_encoding",
            MALFORMED,
        );
        assert_connect_rejected(
            CONNECT4,
            (0x10, &format!("0004'MQTT' 04 02 003c {body}")),
            "string_encoding",
            MALFORMED,
        );
        assert_rejected(
            V5,
            PUBLISH0,
            (0x30, &format!("{body} 00")),
            "string_encoding",
            MALFORMED,
        );
        assert_rejected(
            V311,
            (0x30, "0001'a'"),
            (0x30, &body),
            "string_encoding",
            MALFORMED,
        );
        assert_rejected(
            V5,
            SUBSCRIBE5,
            (0x82, &format!("0001 00 {body} 01")),
            "string_encoding",
            MALFORMED,
        );
        assert_rejected(
            V5,
            (0xa2, "0001 00 0001'a'"),
            (0xa2, &format!("0001 00 {body}")),
            "string_encoding",
            MALFORMED,
        );
        let block = format!("{:02x} 03 {body}", count + 3);
        assert_rejected(
            V5,
            PUBLISH0,
            (0x30, &format!("0001'a' {block}")),
            "string_encoding",
            MALFORMED,
        );
    }
    // A Byte Order Mark is a character like any other. [MQTT-1.5.4-3]
    assert!(decode(Role::Server, V5, &packet(0x30, "0004 efbbbf 'a' 00")).is_ok());
}

#[test]
fn strict_text_has_no_controls_and_no_noncharacters() {
    let lax = Limits {
        strict_utf8: false,
        ..Limits::default()
    };
    for discouraged in [
        "01",
        "1f",
        "7f",
        "c2 80",
        "c2 9f",
        "ef b7 90",
        "ef bf be",
        "f0 9f bf bf",
    ] {
        let body = format!("{:04x} {discouraged} 00", hex(discouraged).len());
        assert_rejected(
            V5,
            PUBLISH0,
            (0x30, &body),
            "disallowed_character",
            MALFORMED,
        );
        let decoder = open_decoder(Role::Server, V5, lax);
        assert!(
            decode_with(decoder, &packet(0x30, &body)).is_ok(),
            "{discouraged} passes when not strict"
        );
    }
    for allowed in ["c2 a0", "ef b7 8f", "ef bf bd", "f0 9f 98 80"] {
        let body = format!("{:04x} {allowed} 00", hex(allowed).len());
        assert!(
            decode(Role::Server, V5, &packet(0x30, &body)).is_ok(),
            "{allowed}"
        );
    }
}

#[test]
fn unknown_misplaced_or_truncated_properties_are_malformed() {
    // Unknown numbers.
    for id in ["00", "04", "0a", "1e", "2b", "7f"] {
        assert_rejected(
            V5,
            PUBLISH0,
            (0x30, &format!("0001'a' 02 {id} 00")),
            "unknown_property",
            MALFORMED,
        );
    }
    // Known properties in the wrong packet.
    assert_rejected(
        V5,
        PUBLISH0,
        (0x30, "0001'a' 05 11 00000001"),
        "unknown_property",
        MALFORMED,
    );
    assert_rejected(
        V5,
        (0x40, "0001 00 00"),
        (0x40, "0001 00 05 11 00000001"),
        "unknown_property",
        MALFORMED,
    );
    assert_rejected(
        V5,
        SUBSCRIBE5,
        (0x82, "0001 04 1f 0001'r' 0001'a' 01"),
        "unknown_property",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 02 003c 03 13 0001 0001'a'"),
        "unknown_property",
        MALFORMED,
    );
    assert_connect_rejected(
        (
            0x10,
            "0004'MQTT' 05 06 003c 00 0001'a' 05 18 00000001 0001't' 0001'm'",
        ),
        (
            0x10,
            "0004'MQTT' 05 06 003c 00 0001'a' 03 23 0001 0001't' 0001'm'",
        ),
        "unknown_property",
        MALFORMED,
    );
    assert_connect_rejected(
        CONNECT5,
        (0x10, "0004'MQTT' 05 02 003c 05 18 00000001 0001'a'"),
        "unknown_property",
        MALFORMED,
    );
    // A property that is truncated by the end of its block, and a block that is longer than the
    // packet.
    assert_rejected(
        V5,
        (0x30, "0001'a' 05 02 00000001"),
        (0x30, "0001'a' 03 02 0000 0001"),
        "unknown_property",
        MALFORMED,
    );
    assert_rejected(
        V5,
        PUBLISH0,
        (0x30, "0001'a' 7f 01 00"),
        "unknown_property",
        MALFORMED,
    );
    assert_rejected(
        V5,
        PUBLISH0,
        (0x30, "0001'a' 01 26"),
        "unknown_property",
        MALFORMED,
    );
}

#[test]
fn repeated_or_out_of_range_properties_are_protocol_errors() {
    // Repeated.
    assert_rejected(
        V5,
        (0x30, "0001'a' 02 01 00"),
        (0x30, "0001'a' 04 01 00 01 00"),
        "property_value",
        PROTOCOL_ERROR,
    );
    assert_rejected(
        V5,
        (0x82, "0001 02 0b 01 0001'a' 01"),
        (0x82, "0001 04 0b 01 0b 02 0001'a' 01"),
        "property_value",
        PROTOCOL_ERROR,
    );
    let connect = |properties: &str| {
        let length = hex(properties).len();
        packet(
            0x10,
            &format!("0004'MQTT' 05 02 003c {length:02x} {properties} 0001'a'"),
        )
    };
    for (good, bad) in [
        ("11 00000001", "11 00000001 11 00000001"),
        ("21 0001", "21 0000"),
        ("27 00000001", "27 00000000"),
        ("19 01", "19 02"),
        ("17 00", "17 ff"),
        ("15 0001'm' 16 0001'd'", "16 0001'd'"),
    ] {
        assert_violation(
            [decode_first(&connect(good)), decode_first(&connect(bad))],
            "property_value",
            PROTOCOL_ERROR,
        );
    }
    assert_rejected(
        V5,
        (0x30, "0001'a' 02 01 01"),
        (0x30, "0001'a' 02 01 02"),
        "property_value",
        PROTOCOL_ERROR,
    );
    assert_rejected(
        V5,
        (0x82, "0001 02 0b 01 0001'a' 01"),
        (0x82, "0001 02 0b 00 0001'a' 01"),
        "property_value",
        PROTOCOL_ERROR,
    );
    assert_rejected(
        V5,
        (0xf0, "18 04 15 0001'm'"),
        (0xf0, "18 00"),
        "property_value",
        PROTOCOL_ERROR,
    );
    assert_client_rejects(
        V5,
        (0x20, "00 00 02 24 01"),
        (0x20, "00 00 02 24 02"),
        "property_value",
        PROTOCOL_ERROR,
    );
    assert_client_rejects(
        V5,
        (0x30, "0001'a' 02 0b 01"),
        (0x30, "0001'a' 02 0b 00"),
        "property_value",
        PROTOCOL_ERROR,
    );
    // User Properties may repeat, and so may Subscription Identifiers toward a client.
    assert!(
        decode(
            Role::Server,
            V5,
            &packet(0x30, "0001'a' 0e 26 0001'k' 0001'v' 26 0001'k' 0001'v'")
        )
        .is_ok()
    );
    assert!(decode(Role::Client, V5, &packet(0x30, "0001'a' 04 0b 01 0b 02")).is_ok());
}

#[test]
fn publish_with_qos_3_is_malformed() {
    assert_rejected(
        V5,
        (0x34, "0001'a' 0001 00"),
        (0x36, "0001'a' 0001 00"),
        "qos_3",
        MALFORMED,
    );
    assert_rejected(
        V311,
        (0x34, "0001'a' 0001"),
        (0x36, "0001'a' 0001"),
        "qos_3",
        MALFORMED,
    );
}

#[test]
fn dup_at_qos_0_is_malformed() {
    assert_rejected(
        V5,
        (0x3a, PUBLISH1.1),
        (0x38, PUBLISH0.1),
        "dup_with_qos_0",
        MALFORMED,
    );
    assert_rejected(
        V311,
        (0x30, "0001'a'"),
        (0x38, "0001'a'"),
        "dup_with_qos_0",
        MALFORMED,
    );
}

#[test]
fn packet_identifier_0_is_malformed() {
    assert_rejected(
        V5,
        PUBLISH1,
        (0x32, "0001'a' 0000 00"),
        "packet_id_zero",
        MALFORMED,
    );
    assert_rejected(
        V311,
        (0x34, "0001'a' 0001"),
        (0x34, "0001'a' 0000"),
        "packet_id_zero",
        MALFORMED,
    );
}

#[test]
fn topics_have_no_wildcards() {
    let invalid = ReasonCode::TopicNameInvalid;
    for topic in ["+", "#", "a/+", "a/#", "a+b"] {
        let body = format!("{:04x}'{topic}' 00", topic.len());
        assert_rejected(V5, PUBLISH0, (0x30, &body), "topic_wildcard", invalid);
        let body = format!("{:04x}'{topic}'", topic.len());
        assert_rejected(
            V311,
            (0x30, "0001'a'"),
            (0x30, &body),
            "topic_wildcard",
            invalid,
        );
    }
    let good = "0001'a' 04 08 0001'r'";
    assert_rejected(
        V5,
        (0x30, good),
        (0x30, "0001'a' 04 08 0001'+'"),
        "topic_wildcard",
        PROTOCOL_ERROR,
    );
    assert_rejected(
        V5,
        (0x30, good),
        (0x30, "0001'a' 03 08 0000"),
        "topic_wildcard",
        PROTOCOL_ERROR,
    );
    assert_connect_rejected(
        (0x10, "0004'MQTT' 05 06 003c 00 0001'a' 00 0001't' 0001'm'"),
        (0x10, "0004'MQTT' 05 06 003c 00 0001'a' 00 0001'#' 0001'm'"),
        "topic_wildcard",
        invalid,
    );
}

#[test]
fn an_empty_topic_needs_an_alias() {
    assert_rejected(
        V5,
        (0x30, "0000 03 23 0001"),
        (0x30, "0000 00"),
        "empty_topic",
        PROTOCOL_ERROR,
    );
    assert_rejected(
        V311,
        (0x30, "0001'a'"),
        (0x30, "0000"),
        "empty_topic",
        PROTOCOL_ERROR,
    );
}

#[test]
fn topic_alias_0_is_invalid() {
    assert_rejected(
        V5,
        (0x30, "0001'a' 03 23 0001"),
        (0x30, "0001'a' 03 23 0000"),
        "topic_alias",
        ReasonCode::TopicAliasInvalid,
    );
}

#[test]
fn client_must_not_publish_a_subscription_identifier() {
    assert_rejected(
        V5,
        PUBLISH0,
        (0x30, "0001'a' 02 0b 01"),
        "subscription_id",
        PROTOCOL_ERROR,
    );
    assert!(decode(Role::Client, V5, &packet(0x30, "0001'a' 02 0b 01")).is_ok());
}

#[test]
fn invalid_subscribe_and_unsubscribe_are_rejected() {
    let v4 = (0x82, "0001 0001'a' 01");
    for version in [V311, V5] {
        let (sub, unsub, empty) = match version {
            V311 => (v4, (0xa2, "0001 0001'a'"), "0001"),
            V5 => (SUBSCRIBE5, (0xa2, "0001 00 0001'a'"), "0001 00"),
        };
        assert_rejected(version, sub, (0x82, empty), "subscribe", PROTOCOL_ERROR);
        assert_rejected(version, unsub, (0xa2, empty), "subscribe", PROTOCOL_ERROR);
        assert_rejected(
            version,
            sub,
            (0x82, &sub.1.replacen("0001", "0000", 1)),
            "subscribe",
            MALFORMED,
        );
        assert_rejected(
            version,
            unsub,
            (0xa2, &unsub.1.replacen("0001", "0000", 1)),
            "subscribe",
            MALFORMED,
        );
    }
    for options in ["03", "40", "80", "c1"] {
        assert_rejected(
            V5,
            SUBSCRIBE5,
            (0x82, &format!("0001 00 0001'a' {options}")),
            "subscribe",
            MALFORMED,
        );
    }
    for options in ["03", "04", "08", "10", "40", "80"] {
        assert_rejected(
            V311,
            v4,
            (0x82, &format!("0001 0001'a' {options}")),
            "subscribe",
            MALFORMED,
        );
    }
    assert_rejected(
        V5,
        (0x82, "0001 00 0001'a' 21"),
        (0x82, "0001 00 0001'a' 31"),
        "subscribe",
        PROTOCOL_ERROR,
    );
}

#[test]
fn invalid_filter_affects_only_its_own_subscription() {
    for bad in [
        "",
        "a#",
        "#/a",
        "a+/b",
        "$share//x",
        "$share/g",
        "$share/g+/x",
        "$share/g/",
        "a/#/b",
        "++",
    ] {
        let body = format!(
            "0001 00 0001'a' 01 {:04x}'{bad}' 01 0003'b/#' 02",
            bad.len()
        );
        let Ok(Packet::Subscribe(subscribe)) = decode(Role::Server, V5, &packet(0x82, &body))
        else {
            panic!("{bad:?} must not end the connection");
        };
        let validity: Vec<_> = subscribe.filters.iter().map(|s| s.filter.is_ok()).collect();
        assert_eq!(validity, [true, false, true], "{bad:?}");
        let invalid = subscribe.filters.iter().nth(1).unwrap().filter.unwrap_err();
        let violation = Violation::Filter(invalid.error);
        assert_eq!(invalid.text, bad);
        assert_eq!(violation.scope(), ViolationScope::Subscription);
        assert_eq!(violation.reason_code(), ReasonCode::TopicFilterInvalid);
        assert_eq!(violation.rule(), "topic_filter");

        let body = format!("0001 0001'a' {:04x}'{bad}'", bad.len());
        let Ok(Packet::Unsubscribe(unsubscribe)) = decode(Role::Server, V311, &packet(0xa2, &body))
        else {
            panic!("{bad:?} must not end the connection");
        };
        let validity: Vec<_> = unsubscribe.filters.iter().map(|f| f.is_ok()).collect();
        assert_eq!(validity, [true, false], "{bad:?}");
    }
}

#[test]
fn no_local_on_a_shared_subscription_is_a_protocol_error() {
    assert_rejected(
        V5,
        (0x82, "0001 00 000a'$share/g/a' 01"),
        (0x82, "0001 00 000a'$share/g/a' 05"),
        "shared_no_local",
        PROTOCOL_ERROR,
    );
    assert!(decode(Role::Server, V5, &packet(0x82, "0001 00 0001'a' 05")).is_ok());
}

#[test]
fn invalid_reason_codes_are_rejected() {
    for first in [0x40, 0x50] {
        for bad in ["01", "02", "11", "92", "81", "ff"] {
            assert_rejected(
                V5,
                (first, "0001 10"),
                (first, &format!("0001 {bad}")),
                "acknowledgement",
                PROTOCOL_ERROR,
            );
        }
    }
    for first in [0x62, 0x70] {
        for bad in ["10", "80", "91"] {
            assert_rejected(
                V5,
                (first, "0001 92"),
                (first, &format!("0001 {bad}")),
                "acknowledgement",
                PROTOCOL_ERROR,
            );
        }
    }
    for first in [0x40, 0x50, 0x62, 0x70] {
        assert_rejected(
            V5,
            (first, "0001"),
            (first, "0000"),
            "acknowledgement",
            MALFORMED,
        );
        assert_rejected(
            V311,
            (first, "0001"),
            (first, "0000"),
            "acknowledgement",
            MALFORMED,
        );
    }
    // Some DISCONNECT codes are valid in one direction only.
    for bad in ["87", "89", "8b", "8d", "8e", "9c", "a0", "01", "05"] {
        assert_rejected(
            V5,
            (0xe0, "04"),
            (0xe0, bad),
            "acknowledgement",
            PROTOCOL_ERROR,
        );
    }
    assert_client_rejects(
        V5,
        (0xe0, "8e"),
        (0xe0, "04"),
        "acknowledgement",
        PROTOCOL_ERROR,
    );
    assert_rejected(
        V5,
        (0xf0, "19 04 15 0001'm'"),
        (0xf0, "00 04 15 0001'm'"),
        "acknowledgement",
        PROTOCOL_ERROR,
    );
    assert_client_rejects(
        V311,
        (0x90, "0001 80"),
        (0x90, "0001 87"),
        "acknowledgement",
        PROTOCOL_ERROR,
    );
    assert_client_rejects(
        V5,
        (0x90, "0001 00 87"),
        (0x90, "0001 00 11"),
        "acknowledgement",
        PROTOCOL_ERROR,
    );
    assert_client_rejects(
        V5,
        (0xb0, "0001 00 11"),
        (0xb0, "0001 00 10"),
        "acknowledgement",
        PROTOCOL_ERROR,
    );
    assert_client_rejects(
        V5,
        (0x20, "01 00 00"),
        (0x20, "02 00 00"),
        "acknowledgement",
        MALFORMED,
    );
    assert_client_rejects(
        V5,
        (0x20, "00 87 00"),
        (0x20, "01 87 00"),
        "acknowledgement",
        MALFORMED,
    );
    assert_client_rejects(
        V311,
        (0x20, "00 05"),
        (0x20, "00 06"),
        "acknowledgement",
        PROTOCOL_ERROR,
    );
}

#[test]
fn every_code_below_0x80_is_a_success_for_the_broker_client() {
    let limits = Limits {
        strict_utf8: false,
        ..Limits::default()
    };
    let reason_of = |first, body: String| {
        let mut bytes = BytesMut::from(&packet(first, &body)[..]);
        let Ok(Decoded::Packet(packet)) = open_decoder(Role::Client, V5, limits).decode(&mut bytes)
        else {
            return None;
        };
        Some(match packet {
            Packet::PubAck(ack)
            | Packet::PubRec(ack)
            | Packet::PubRel(ack)
            | Packet::PubComp(ack) => ack.reason,
            Packet::Suback(suback) => suback.codes[0],
            Packet::Unsuback(unsuback) => unsuback.codes[0],
            Packet::Connack(connack) => connack.reason,
            other => panic!("{other:?}"),
        })
    };
    for code in 0..=u8::MAX {
        let acks = [0x40, 0x50, 0x62, 0x70].map(|first| (first, format!("0001 {code:02x}")));
        let lists = [0x90, 0xb0].map(|first| (first, format!("0001 00 {code:02x}")));
        for (first, body) in acks.into_iter().chain(lists) {
            let is_error = reason_of(first, body).map(ReasonCode::is_error);
            assert_eq!(is_error, Some(code >= 0x80), "{first:x} {code:x}");
        }
    }
    let granted = reason_of(0x90, "0001 00 10".into());
    assert_eq!(granted, Some(ReasonCode::GrantedQos2));
    assert_eq!(
        reason_of(0x20, "00 10 00".into()),
        Some(ReasonCode::Success)
    );
    assert_eq!(reason_of(0x20, "00 01 00".into()), None, "a 3.1.1 refusal");
}

#[test]
fn packets_in_the_wrong_direction_are_protocol_errors() {
    for version in [V311, V5] {
        for first in [0x20, 0x90, 0xb0, 0xd0] {
            assert_rejected(
                version,
                (0xc0, ""),
                (first, ""),
                "wrong_direction",
                PROTOCOL_ERROR,
            );
        }
        for first in [0x10, 0x82, 0xa2, 0xc0] {
            assert_client_rejects(
                version,
                (0xd0, ""),
                (first, ""),
                "wrong_direction",
                PROTOCOL_ERROR,
            );
        }
    }
    // A 3.1.1 server has no DISCONNECT.
    assert_client_rejects(
        V311,
        (0xd0, ""),
        (0xe0, ""),
        "wrong_direction",
        PROTOCOL_ERROR,
    );
    assert!(decode(Role::Client, V5, &packet(0xe0, "")).is_ok());
}

#[test]
fn bytes_after_disconnect_are_discarded() {
    let mut decoder = open_decoder(Role::Server, V5, Limits::default());
    let mut bytes = BytesMut::from(&hex("e0 00 00 ff ff ff ff ff")[..]);
    assert!(matches!(
        decoder.decode(&mut bytes),
        Ok(Decoded::Packet(Packet::Disconnect(_)))
    ));
    assert_eq!(decoder.decode(&mut bytes), Ok(Decoded::NeedMore(1)));
    assert!(bytes.is_empty());
    assert_eq!(decoder.version(), Some(V5));
}

#[test]
fn filter_depth_is_limited() {
    let deep = |levels: usize| "a/".repeat(levels - 1) + "a";
    assert!(TopicFilter::parse(&deep(128)).is_ok());
    let error = TopicFilter::parse(&deep(129)).unwrap_err();
    assert_eq!(
        error,
        FilterError::TooDeep {
            levels: 129,
            max_levels: 128
        }
    );
    assert_eq!(Violation::Filter(error).rule(), "topic_too_large");
    assert_eq!(
        Violation::Filter(error).scope(),
        ViolationScope::Subscription
    );
    // As many slashes as a string can hold.
    assert!(TopicFilter::parse(&"/".repeat(65_535)).is_err());
}

#[test]
fn unsupported_versions_get_a_compatible_connack() {
    let cases = [
        (
            "0004'MQTT' 06 02 003c 00 0001'a'",
            ReasonCode::UnsupportedProtocolVersion,
            Some(V5),
        ),
        (
            "0004'MQTT' 03 02 003c 0001'a'",
            ReasonCode::UnsupportedProtocolVersion,
            Some(V311),
        ),
        (
            "0004'MQTT' 83 02 003c 0001'a'",
            ReasonCode::UnsupportedProtocolVersion,
            Some(V311),
        ),
        ("0006'MQIsdp' 04 02 003c 0001'a'", PROTOCOL_ERROR, None),
        ("0004'HTTP' 04 02 003c 0001'a'", PROTOCOL_ERROR, None),
        ("0004'mqtt' 05 02 003c 00 0001'a'", PROTOCOL_ERROR, None),
    ];
    for (body, code, version) in cases {
        let mut decoder = Decoder::server(Limits::default());
        let violation = decoder
            .decode(&mut BytesMut::from(&packet(0x10, body)[..]))
            .unwrap_err();
        assert_eq!(violation.rule(), "protocol_version", "{body}");
        assert_eq!(violation.reason_code(), code, "{body}");
        assert_eq!(decoder.reply_version(), version, "{body}");
    }
}

#[test]
fn failed_decoder_repeats_its_error() {
    let mut decoder = open_decoder(Role::Server, V5, Limits::default());
    let mut bytes = BytesMut::from(&hex("00 00 c0 00")[..]);
    let first = decoder.decode(&mut bytes).unwrap_err();
    assert_eq!(decoder.decode(&mut bytes), Err(first));
    assert!(bytes.is_empty());
}

/// Many small fields in one packet cost no memory beyond the packet.
#[test]
fn thousands_of_filters_and_user_properties_are_not_unpacked() {
    let mut body = hex("0001 00");
    for _ in 0..100_000 {
        body.extend_from_slice(&hex("0000 00"));
    }
    let mut bytes = vec![0x82, 0xe3, 0xa7, 0x12];
    assert_eq!(body.len(), 0x63 + (0x27 << 7) + (0x12 << 14));
    bytes.extend_from_slice(&body);
    let Ok(Packet::Subscribe(subscribe)) = decode(Role::Server, V5, &bytes) else {
        panic!()
    };
    assert_eq!(subscribe.filters.count(), 100_000);
    assert!(size_of::<SubscribeFilters>() <= 48);
}
