//! Tests of the header conversion.

use bytes::Bytes;
use weida_engine::{MessageId, Topic};

use super::*;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn envelope() -> Envelope {
    Envelope::new(Topic::default(), Bytes::new(), Instant::now())
}

fn map_delivery(
    pairs: &[(&str, &str)],
    delivered: Option<&AckSubject>,
) -> Result<(Envelope, u64), HeadersError> {
    let mut headers = HeaderList::new();
    for (name, value) in pairs {
        headers.push(name, value).unwrap();
    }
    let mapping = MappedProperties {
        subject: "a.b",
        reply: None,
        is_request: false,
        headers: &headers,
        ack_subject: delivered,
        queue: None,
    };
    let mut mapped = envelope();
    let removed = mapping.fill(&mut mapped)?;
    Ok((mapped, removed))
}

fn map(pairs: &[(&str, &str)]) -> Result<(Envelope, u64), HeadersError> {
    map_delivery(pairs, None)
}

fn encoder(destination: Destination, allowed: &[&str]) -> HeaderEncoder {
    HeaderEncoder::new(destination, allowed.iter().copied().collect())
}

fn encode_with(
    encoder: &mut HeaderEncoder,
    envelope: &Envelope,
) -> Result<Vec<String>, EncodeHeaderError> {
    encoder.encode(envelope)?;
    let headers = encoder.headers.iter();
    Ok(headers
        .map(|(name, value)| format!("{name}: {value}"))
        .collect())
}

fn encode_lines(envelope: &Envelope) -> Result<Vec<String>, EncodeHeaderError> {
    encode_with(&mut encoder(Destination::Subject, &[]), envelope)
}

#[test]
fn sender_id_becomes_nats_msg_id_only_if_allowed() {
    let (from_nats, _) = map(&[("Nats-Msg-Id", "7")]).unwrap();
    let mut from_mqtt = envelope();
    from_mqtt.headers.push("message-id", "7").unwrap();
    let plain = ["message-id: 7"];
    let as_command = ["Nats-Msg-Id: 7"];
    assert_eq!(encode_lines(&from_nats).unwrap(), as_command);
    assert_eq!(
        encode_lines(&from_mqtt).unwrap(),
        plain,
        "a stream may capture the subject"
    );
    for mut message in [from_nats, from_mqtt] {
        let mut permissive_encoder = encoder(Destination::Stream, &["Nats-Msg-Id"]);
        assert_eq!(
            encode_with(&mut encoder(Destination::Stream, &[]), &message).unwrap(),
            plain
        );
        assert_eq!(
            encode_with(&mut permissive_encoder, &message).unwrap(),
            as_command
        );
        message.id = MessageId::next_replay();
        assert_eq!(
            encode_with(&mut permissive_encoder, &message).unwrap(),
            plain,
            "a replayed message must not be deduplicated"
        );
    }
    let (both, _) = map(&[("Nats-Msg-Id", "7"), ("message-id", "8")]).unwrap();
    assert_eq!(
        encode_lines(&both).unwrap(),
        ["Nats-Msg-Id: 7", "message-id: 8"]
    );
}

#[test]
fn reused_encoder_keeps_nothing_of_the_previous_message() {
    let mut encoder = encoder(Destination::Subject, &[]);
    let (mut first, _) = map(&[("a", "1"), ("Content-Type", "text/plain")]).unwrap();
    let mut rejected = envelope();
    rejected.headers.push("b", "2").unwrap();
    rejected.headers.push("Nats-Rollup", "all").unwrap();
    assert_eq!(
        encode_with(&mut encoder, &first).unwrap(),
        ["a: 1", "Content-Type: text/plain"]
    );
    first.content_type = None;
    assert_eq!(encode_with(&mut encoder, &first).unwrap(), ["a: 1"]);
    assert!(encode_with(&mut encoder, &rejected).is_err());
    assert_eq!(encode_with(&mut encoder, &first).unwrap(), ["a: 1"]);
    assert_eq!(encode_with(&mut encoder, &envelope()), Ok(Vec::new()));
}

#[test]
fn headers_round_trip() {
    let sent = [
        ("site", "1"),
        ("site", "2"),
        ("Nats-Msg-Id", "m1"),
        ("Content-Type", "text/plain"),
        ("traceparent", PARENT),
        ("tracestate", "vendor=1"),
    ];
    let (mut mapped, removed) = map(&sent).unwrap();
    assert_eq!(removed, 0);
    assert_eq!(mapped.headers.get("message-id"), Some("m1"));
    assert_eq!(mapped.trace.as_ref().unwrap().parent, PARENT);
    mapped.via.push([7; 8]).unwrap();
    let mut expected: Vec<_> = sent.map(|(a, b)| format!("{a}: {b}")).into();
    expected.push("Weida-Via: 0707070707070707".to_owned());
    assert_eq!(encode_lines(&mapped).unwrap(), expected);
}

#[test]
fn trace_context_is_read_in_any_case_and_keeps_its_spelling() {
    let (mapped, _) = map(&[("Traceparent", PARENT), ("Tracestate", "a=1")]).unwrap();
    assert_eq!(mapped.trace.as_ref().unwrap().state.as_deref(), Some("a=1"));
    let expected = [&*format!("Traceparent: {PARENT}"), "Tracestate: a=1"];
    assert_eq!(encode_lines(&mapped).unwrap(), expected);
}

#[test]
fn server_commands_and_reserved_headers_are_removed() {
    let (mapped, removed) = map(&[
        ("Nats-Expected-Stream", "A"),
        ("Weida-Peer", "sha256:00"),
        ("mqtt.retain", "1"),
        ("x", "y"),
    ])
    .unwrap();
    assert_eq!(removed, 2);
    assert_eq!(encode_lines(&mapped).unwrap(), ["x: y"]);
    let mut permissive_encoder = encoder(Destination::Stream, &["Nats-Expected-Stream"]);
    assert_eq!(
        encode_with(&mut permissive_encoder, &mapped).unwrap(),
        ["Nats-Expected-Stream: A", "x: y"]
    );
}

#[test]
fn client_is_named_whatever_its_id_contains() {
    let mut message = envelope();
    let headers = &mut message.headers;
    headers.push("gateway.principal", "user:ann").unwrap();
    headers.push("mqtt.client-id", "a\r\n").unwrap();
    let expected = [
        "Weida-Principal: user:ann",
        "Weida-Client-Id: base64url:YQ0K",
    ];
    assert_eq!(encode_lines(&message).unwrap(), expected);
}

#[test]
fn deletes_are_written_as_the_markers_of_a_bucket() {
    let delete = ["KV-Operation: DEL"];
    let purge = ["KV-Operation: PURGE", "Nats-Rollup: sub"];
    for (name, value, payload, expected) in [
        ("nats.kv-op", "PUT", "", &[][..]),
        ("nats.kv-op", "DEL", "", &delete),
        ("nats.kv-op", "PURGE", "", &purge),
        ("mqtt.retain", "1", "", &delete),
        ("mqtt.retain", "1", "on", &[]),
    ] {
        let mut message = envelope();
        message.headers.push(name, value).unwrap();
        message.payload = payload.into();
        let lines = encode_with(&mut encoder(Destination::Bucket, &[]), &message);
        assert_eq!(lines.unwrap(), expected, "{name} {value} {payload:?}");
    }
}

#[test]
fn names_and_values_that_nats_cannot_carry_are_encoded() {
    for (name, value, expected) in [
        ("a:b c", "v", "a%3Ab%20c: v"),
        ("a", "v\r\nb: c", "a: base64url:dg0KYjogYw"),
        ("a", "\0\0\0\x01", "a: base64url:AAAAAQ"),
    ] {
        let mut envelope = envelope();
        envelope.headers.push(name, value).unwrap();
        assert_eq!(encode_lines(&envelope).unwrap(), [expected]);
    }
    let (from_nats, _) = map(&[("a", "\x01"), ("b", "base64url:AQ")]).unwrap();
    let unchanged = ["a: \x01", "b: base64url:AQ"];
    assert_eq!(encode_lines(&from_nats).unwrap(), unchanged);
}

#[test]
fn reply_subject_is_the_reply_address_of_a_one_way_message() {
    for (reply, is_request, expected) in [
        ("_INBOX.7", false, &["reply-to: _INBOX.7"][..]),
        ("_INBOX.7", true, &[]),
        ("$JS.ACK.S.C.1.1.1.1700000000000000000.0", false, &[]),
    ] {
        let mapping = MappedProperties {
            subject: "a.b",
            reply: Some(reply.as_bytes()),
            is_request,
            headers: &HeaderList::new(),
            ack_subject: None,
            queue: None,
        };
        let mut mapped = envelope();
        mapping.fill(&mut mapped).unwrap();
        assert_eq!(encode_lines(&mapped).unwrap(), expected, "{reply}");
    }
}

#[test]
fn reply_subject_of_a_gateway_is_no_reply_address() {
    let mut headers = HeaderList::new();
    headers.push(VIA, "0707070707070707").unwrap();
    let mapping = MappedProperties {
        subject: "a.b",
        reply: Some(b"_INBOX.7"),
        is_request: false,
        headers: &headers,
        ack_subject: None,
        queue: None,
    };
    let mut mapped = envelope();
    mapping.fill(&mut mapped).unwrap();
    assert_eq!(mapped.headers.get(REPLY_TO), None);
}

#[test]
fn time_of_a_stream_message_adds_no_header_to_its_copy() {
    let address = AckSubject::parse("$JS.ACK.S.C.1.1.1.1700000000123456789.0").unwrap();
    let (mapped, _) = map_delivery(&[], Some(&address)).unwrap();
    assert_eq!(mapped.time(), Some(1_700_000_000_123));
    assert_eq!(encode_lines(&mapped), Ok(Vec::new()));
    let (mapped, _) = map_delivery(&[(TIME, "7")], Some(&address)).unwrap();
    assert_eq!(mapped.time(), Some(7));
    assert_eq!(encode_lines(&mapped).unwrap(), ["message-time: 7"]);
}

#[test]
fn disallowed_header_rejects_the_message() {
    for (name, value) in [("Nats-Rollup", "all"), ("nats-ttl", "1")] {
        let mut envelope = envelope();
        envelope.headers.push(name, value).unwrap();
        assert!(
            encode_lines(&envelope)
                .unwrap_err()
                .to_string()
                .contains(name),
            "{name:?}"
        );
    }
    let mut allowed = envelope();
    allowed.headers.push("Nats-Rollup", "sub").unwrap();
    let headers = encode_with(
        &mut encoder(Destination::Stream, &["Nats-Rollup"]),
        &allowed,
    );
    assert_eq!(headers.unwrap(), ["Nats-Rollup: sub"]);
}

#[test]
fn headers_are_limited_by_bytes_only() {
    let (mapped, _) = map(&[("k", "v"); 1000]).unwrap();
    assert_eq!(encode_lines(&mapped).unwrap().len(), 1000);
}

#[test]
fn delivery_gets_origin_headers() {
    let address = AckSubject::parse("$JS.ACK.ORDERS.weida.3.17.21.1700000000000000000.4").unwrap();
    let (mapped, _) = map_delivery(&[], Some(&address)).unwrap();
    for (name, value) in [
        ("nats.stream", "ORDERS"),
        ("nats.stream-seq", "17"),
        ("nats.delivered", "3"),
    ] {
        assert_eq!(mapped.headers.get(name), Some(value));
    }
}

#[test]
fn ttl_sets_the_expiry() {
    for (text, expected) in [
        ("60", Some(60)),
        ("1h30m", Some(5400)),
        ("5s", Some(5)),
        ("never", None),
        ("s", None),
        ("5", Some(5)),
    ] {
        assert_eq!(parse_ttl(text), expected.map(Duration::from_secs), "{text}");
    }
    let (mapped, _) = map(&[("Nats-TTL", "60")]).unwrap();
    let remaining = mapped.expires_at.unwrap() - mapped.received_at;
    assert_eq!(remaining, Duration::from_secs(60));
    // Stored long ago, so it has expired.
    let old = AckSubject::parse("$JS.ACK.S.C.1.1.1.1700000000000000000.0").unwrap();
    let (mapped, _) = map_delivery(&[("Nats-TTL", "60")], Some(&old)).unwrap();
    assert!(mapped.is_expired(mapped.received_at));
}

#[test]
fn header_of_a_publisher_does_not_delete_a_key() {
    for (destination, is_from_nats, expected) in [
        (Destination::Bucket, false, None),
        (Destination::Bucket, true, None),
        (Destination::Stream, false, None),
        (Destination::Stream, true, Some("PURGE")),
    ] {
        let mut message = envelope();
        message.payload = "value".into();
        let headers = &mut message.headers;
        headers.push(kv::OPERATION, "PURGE").unwrap();
        // `DEL` as an AMQP byte array.
        let pushed = headers.push_typed(kv::OPERATION, "REVM", HeaderType::BINARY);
        pushed.unwrap();
        if is_from_nats {
            message.headers.push(SOURCE_SUBJECT, "a").unwrap();
        }
        let mut encoder = encoder(destination, &[]);
        encoder.encode(&message).unwrap();
        assert_eq!(
            encoder.headers.get(kv::OPERATION),
            expected,
            "{destination:?}"
        );
    }
}
