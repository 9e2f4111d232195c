use std::time::Duration;

use weida_engine::message::envelope::DeadLetterInfo;

use super::body::ENCODED_CONTENT_TYPE;
use super::*;
use crate::amqp10::codec::{MessageHeader, Section};
use crate::metrics::DroppedHeaders;

fn text(text: &str) -> Value {
    Value::String(text.into())
}

fn annotations(name: &str, value: Value) -> Value {
    Value::Map(vec![(Value::Symbol(name.into()), value)])
}

fn envelope(headers: &[(&str, &str)]) -> Envelope {
    let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
    for (name, value) in headers {
        envelope.headers.push(name, value).unwrap();
    }
    envelope
}

fn convert(message: &Message, text_body: bool) -> (Envelope, DroppedHeaders) {
    let mut envelope = envelope(&[]);
    let mapper = PropertyMapper {
        text_body,
        client_headers: &[],
        removed_headers: &HeaderNames::default(),
        is_from_broker: true,
        is_request: false,
    };
    let dropped = mapper.fill(message, &mut envelope).unwrap();
    (envelope, dropped)
}

fn build(envelope: &Envelope) -> Message {
    from_envelope(
        envelope,
        "eu.new",
        0,
        envelope.received_at + Duration::from_millis(5),
    )
}

fn all_sections() -> Message {
    let death = annotations("queue", text("work"));
    Message {
        header: MessageHeader {
            durable: true,
            priority: Some(7),
            ttl_millis: Some(60_000),
            ..MessageHeader::default()
        },
        delivery_annotations: Value::Null,
        message_annotations: annotations("x-opt-deaths", Value::Array(vec![death])),
        properties: MessageProperties {
            message_id: Value::Ulong(42),
            user_id: None,
            to: Some("orders".into()),
            subject: Some("eu.new".into()),
            reply_to: Some("answers".into()),
            correlation_id: Value::Uuid([0xa7; 16]),
            content_type: Some("text/plain".into()),
            content_encoding: Some("gzip".into()),
            absolute_expiry_time: None,
            creation_time: Some(1_700_000_000_123),
            group_id: Some("g".into()),
            group_sequence: Some(3),
            reply_to_group_id: Some("r".into()),
        },
        application_properties: Value::Map(vec![
            (text("message-id"), text("7")),
            (text("count"), Value::Int(-5)),
            (
                text("price"),
                Value::Decimal(Bytes::from_static(&[1, 2, 3, 4])),
            ),
            (
                text("list"),
                Value::Array(vec![Value::Uint(0), Value::Uint(300)]),
            ),
        ]),
        body: vec![Section::Data(Bytes::from_static(b"payload"))],
        footer: annotations("x-opt-hash", Value::Binary(Bytes::from_static(b"\xff"))),
    }
}

#[test]
fn every_section_round_trips() {
    let mut sent = all_sections();
    let (envelope, dropped) = convert(&sent, true);
    assert_eq!(dropped, DroppedHeaders::default());
    let uuid = "a7a7a7a7-a7a7-a7a7-a7a7-a7a7a7a7a7a7";
    assert_eq!(envelope.headers.get("correlation-id"), Some(uuid));
    assert_eq!(build(&envelope), sent);

    let later = envelope.received_at + Duration::from_millis(2500);
    assert_eq!(
        from_envelope(&envelope, "", 0, later).header.ttl_millis,
        Some(58_000)
    );

    sent.header.ttl_millis = None;
    sent.properties.absolute_expiry_time = Some(1 << 42);
    assert_eq!(build(&convert(&sent, true).0), sent);
}

#[test]
fn expiry_of_a_dead_letter_is_lifted() {
    const UNTIL: i64 = 1_700_000_000_000;
    let died = || annotations("x-opt-deaths", Value::Array(Vec::new()));
    let expired_at = |millis| annotations("x-opt-ACTUAL-EXPIRY", Value::Long(millis));
    for (address, message_annotations, ttl_millis, expires) in [
        ("orders", Value::Null, None, true),
        ("orders", died(), None, false),
        ("orders", died(), Some(1000), true),
        ("orders", expired_at(UNTIL + 5), Some(1000), false),
        ("orders", expired_at(UNTIL - 5), Some(1000), true),
        ("orders/$deadletterqueue", Value::Null, Some(1000), false),
    ] {
        let mut message = all_sections();
        message.message_annotations = message_annotations;
        message.header.ttl_millis = ttl_millis;
        message.properties.absolute_expiry_time = Some(UNTIL);
        let (mut envelope, _) = convert(&message, true);
        remove_lifted_expiry(&message, address, &mut envelope);
        assert_eq!(envelope.expires_at.is_some(), expires, "{message:?}");
        let sent = build(&envelope);
        assert_eq!(sent.properties.absolute_expiry_time.is_some(), expires);
        assert!(expires || sent.header.ttl_millis.is_none());
    }
}

#[test]
fn every_body_kind_round_trips() {
    let value = |value: Value| Section::Value(value.clone(), value.to_bytes().into());
    let sequence = |item| Section::Sequence(Value::List(vec![item]).to_bytes().into());
    let data = |bytes| Section::Data(Bytes::from_static(bytes));
    for body in [
        vec![],
        vec![data(b"")],
        vec![data(b"ab"), data(b""), data(b"c")],
        vec![value(text("hi"))],
        vec![value(Value::Binary(Bytes::from_static(b"\xff")))],
        vec![value(Value::Null)],
        vec![value(Value::Map(vec![(text("a"), Value::Long(1))]))],
        vec![sequence(Value::Int(1)), sequence(text("b"))],
    ] {
        for (text_body, content_type) in [(true, None), (false, Some("a/b".into()))] {
            let mut sent = all_sections();
            sent.body = body.clone();
            sent.properties.content_type = content_type;
            let restored = build(&convert(&sent, text_body).0);
            assert_eq!(encode_message(&restored), encode_message(&sent), "{body:?}");
        }
    }
}

/// Qpid Proton and RabbitMQ send text as an `amqp-value`.
#[test]
fn string_body_is_plain_text_unless_it_is_kept_encoded() {
    let encoded = Bytes::from(text("hi").to_bytes());
    let message = Message {
        body: vec![Section::Value(text("hi"), encoded.clone())],
        ..Message::default()
    };
    let (plain, _) = convert(&message, true);
    assert_eq!((&*plain.payload, plain.content_type), (&b"hi"[..], None));
    let (raw, _) = convert(&message, false);
    assert_eq!(raw.payload, encoded);
    assert_eq!(raw.content_type.as_deref(), Some(ENCODED_CONTENT_TYPE));
}

#[test]
fn payload_cannot_add_sections() {
    for kind in ["value", "sequence", "none", "data:1,99", "string"] {
        let mut forged = envelope(&[("amqp.body", kind)]);
        forged.payload = Bytes::from_static(b"\x45\x00\x53\x74\xc1\x01");
        assert_eq!(
            build(&forged).body,
            [Section::Data(forged.payload)],
            "{kind}"
        );
    }
}

#[test]
fn properties_of_other_protocols_are_mapped() {
    let mut envelope = envelope(&[
        ("amqp.persistent", "1"),
        ("amqp.timestamp", "1700000000"),
        ("amqp.type", "order"),
        ("mqtt.correlation", "YWJj"),
        ("mqtt.response-topic", "answers/7"),
        ("amqp.annotation.x-cc", "elsewhere"),
    ]);
    let integer = weida_engine::HeaderType::from_code(b'I');
    envelope.headers.push_typed("count", "-5", integer).unwrap();
    envelope.headers.push("tag", "a").unwrap();
    envelope.headers.push("tag", "b").unwrap();
    let message = build(&envelope);
    let properties = &message.properties;
    assert!(message.header.durable);
    assert_eq!(properties.creation_time, Some(1_700_000_000_000));
    assert_eq!(properties.correlation_id, Value::Binary("abc".into()));
    assert_eq!(properties.reply_to.as_deref(), Some("answers/7"));
    assert_eq!(
        message.message_annotations,
        annotations("x-basic-type", text("order"))
    );
    let expected = vec![(text("count"), Value::Int(-5)), (text("tag"), text("a, b"))];
    assert_eq!(message.application_properties, Value::Map(expected));
}

#[test]
fn dead_letter_has_its_reason_and_does_not_expire() {
    let (mut letter, _) = convert(&all_sections(), true);
    letter.topic = Topic::new(&crate::AMQP, "us.new");
    letter.dead_letter = Some(Box::new(DeadLetterInfo {
        reason: DropCause::Unroutable,
        attempts: 2,
        route: "move".into(),
    }));
    let message = build(&letter);
    let property = |name| {
        message
            .application_properties
            .get(&format!("x_weida_{name}"))
            .cloned()
    };
    assert_eq!(
        ["reason", "attempts", "route", "topic"].map(property),
        ["unroutable", "2", "move", "us.new"].map(|value| Some(text(value)))
    );
    assert_eq!(message.header.ttl_millis, None);
}

#[test]
fn reserved_names_are_removed_and_counted() {
    let pair = |name: &str| (text(name), text("x"));
    let message = Message {
        application_properties: Value::Map(vec![pair("x-weida-peer"), pair("ok")]),
        message_annotations: annotations("x-weida-peer", text("x")),
        delivery_annotations: Value::Map(Vec::new()),
        body: vec![Section::Data(Bytes::new())],
        ..Message::default()
    };
    let (envelope, dropped) = convert(&message, true);
    assert_eq!((dropped.reserved, dropped.others), (2, 1));
    assert!(
        envelope
            .headers
            .iter()
            .eq([("ok", "x"), ("amqp.durable", "0")])
    );
}

#[test]
fn reply_keeps_its_sections() {
    let mut expected = all_sections();
    let reply_to = ReplyTo::from_request(&expected.properties).unwrap();
    let encoded = reply_to.encode(&to_outcome(expected.clone(), 10));
    expected.properties.to = None;
    assert_eq!(Message::decode(&encoded).unwrap(), expected);
}

#[test]
fn error_property_is_not_a_reply() {
    let outcome_for = |error: &str| {
        let mut message = Message::default();
        set_text(&mut message, ERROR, error);
        to_outcome(message, 10)
    };
    let absent = Outcome::Dropped(DropCause::NoSubscriber);
    assert_eq!(outcome_for("unknown-endpoint"), absent);
    assert_eq!(outcome_for("no-reply"), Outcome::Indeterminate);
    assert_eq!(
        to_outcome(all_sections(), 6),
        Outcome::Refused(Refusal::TooLarge)
    );
}

#[test]
fn value_that_is_too_long_for_a_0_9_1_consumer_stays_a_header() {
    for name in ["content-encoding", "amqp-type", "amqp-app-id"] {
        for (size, is_header) in [(255, false), (256, true)] {
            let mut headers = Headers::new();
            headers.push(name, "x".repeat(size)).unwrap();
            let message = from_headers(&headers, &"".into(), None);
            let header = message.application_properties.get(name);
            assert_eq!(header.is_some(), is_header, "{name}");
        }
    }
}

#[test]
fn json_without_a_content_type_is_labelled_unless_it_came_from_amqp() {
    for (headers, payload, expected) in [
        (&[][..], "[1]", Some("application/json")),
        (&[], "OPEN", None),
        (&[("amqp.durable", "1")], "[1]", None),
    ] {
        let message = from_headers(&envelope(headers).headers, &payload.into(), None);
        assert_eq!(message.properties.content_type.as_deref(), expected);
    }
}
