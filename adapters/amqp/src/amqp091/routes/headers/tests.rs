use bytes::Bytes;
use weida_engine::message::envelope::DeadLetterInfo;
use weida_engine::{RequestFailure, Topic};

use super::*;
use crate::AMQP;

const BUILDER: PropertyBuilder = PropertyBuilder {
    persistent: true,
    allow_cc: false,
    allow_user_id: false,
};

fn envelope(headers: &[(&str, &str)]) -> Envelope {
    let mut envelope = Envelope::new(Topic::new(&AMQP, "eu.new"), Bytes::new(), Instant::now());
    for (name, value) in headers {
        envelope.headers.push(name, value).unwrap();
    }
    envelope
}

fn received(properties: Properties) -> ReceivedMessage {
    ReceivedMessage {
        exchange: "orders".into(),
        routing_key: "eu.new".into(),
        redelivered: false,
        properties,
        payload: Bytes::new(),
    }
}

fn mapper(message: &ReceivedMessage) -> PropertyMapper<'_> {
    PropertyMapper {
        message,
        rewrites_topic: false,
        add_client_headers: false,
        is_request: false,
    }
}

fn convert(properties: Properties) -> Result<(Envelope, DroppedHeaders), DropCause> {
    let mut envelope = envelope(&[]);
    let dropped = mapper(&received(properties)).fill(&mut envelope)?;
    Ok((envelope, dropped))
}

fn build(envelope: &Envelope) -> Properties {
    BUILDER.for_envelope(envelope, envelope.received_at).0
}

fn all_properties() -> Properties {
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let death = Value::Table(vec![("queue".into(), "work".into())]);
    Properties {
        content_type: Some("text/plain".into()),
        content_encoding: Some("gzip".into()),
        headers: vec![
            ("count".into(), Value::I32(5)),
            ("message-id".into(), Value::U8(1)),
            ("reply-to".into(), "not the property".into()),
            ("x-death".into(), Value::Array(vec![death])),
            ("tracestate".into(), Value::Text("a=1,".repeat(200).into())),
            ("traceparent".into(), trace.into()),
        ],
        delivery_mode: DeliveryMode::Persistent,
        priority: Some(4),
        correlation_id: Some("order-17".into()),
        reply_to: Some("answers".into()),
        expiration: Some("60000".into()),
        message_id: Some("id-1".into()),
        timestamp: Some(1_700_000_000),
        kind: Some("order".into()),
        user_id: None,
        app_id: Some("shop".into()),
    }
}

#[test]
fn every_property_round_trips() {
    let (converted, dropped) = convert(all_properties()).unwrap();
    assert_eq!(dropped, DroppedHeaders::default());
    assert_eq!(converted.headers.get("count"), Some("5"));
    assert_eq!(converted.headers.get("amqp.exchange"), Some("orders"));
    assert!(converted.trace.is_some());
    let later = converted.received_at + Duration::from_secs(3);
    assert_eq!(
        BUILDER.for_envelope(&converted, later),
        (all_properties(), 0)
    );
}

#[test]
fn trace_context_is_read_in_any_case_and_keeps_its_spelling() {
    let mut sent = all_properties();
    sent.headers.last_mut().unwrap().0 = "Traceparent".into();
    let (converted, _) = convert(sent.clone()).unwrap();
    assert!(converted.trace.is_some());
    assert_eq!(build(&converted), sent);
}

#[test]
fn message_that_the_broker_dead_lettered_loses_its_loop_marks() {
    let mut original = envelope(&[]);
    original.via = Via::from_received([weida_engine::GatewayId([1; 8])]);
    let death = || ("x-death".into(), Value::Array(Vec::new()));
    // The message arrives from exchange `orders` with the key `eu.new`.
    let marks = |properties| {
        let (converted, dropped) = convert(properties).unwrap();
        assert_eq!(dropped, DroppedHeaders::default());
        converted.via.len()
    };
    assert_eq!(marks(build(&original)), 1);

    let mut died = build(&original);
    died.headers.push(death());
    assert_eq!(marks(died.clone()), 0);
    for (exchange, key, expected) in [("orders", "eu.new", 1), ("", "work", 0)] {
        let mut forwarded = died.clone();
        record_destination(&mut forwarded, exchange, key);
        assert_eq!(marks(forwarded), expected, "{exchange}/{key}");
    }
}

#[test]
fn message_id_with_nul_becomes_a_header() {
    let properties = Properties {
        message_id: Some("\0\0\0\x05".into()),
        ..Properties::default()
    };
    let built = build(&convert(properties).unwrap().0);
    assert_eq!(built.unencodable_key(), None);
    assert_eq!(built.text_header("x-message-id"), Some("\0\0\0\x05"));
}

#[test]
fn absent_properties_stay_absent() {
    let (converted, _) = convert(Properties::default()).unwrap();
    let expected = Properties {
        headers: vec![(ID.into(), Value::Text(converted.id.to_string().into()))],
        ..Properties::default()
    };
    assert_eq!(build(&converted), expected);
    assert!(build(&envelope(&[])).message_id.is_some());
}

#[test]
fn reply_keeps_its_properties_and_reports_a_failure() {
    let mut reply = to_reply(received(all_properties())).unwrap();
    let expected = Properties {
        correlation_id: None,
        ..all_properties()
    };
    assert_eq!(BUILDER.for_reply(&reply), expected);
    let failure = RequestFailure::of(&weida_engine::Outcome::Indeterminate);
    reply.failure = Some(failure);
    let properties = BUILDER.for_reply(&reply);
    assert_eq!(properties.text_header(ERROR), Some(failure.as_str()));
}

#[test]
fn request_does_not_forward_its_reply_address() {
    let message = received(all_properties());
    let mut converted = envelope(&[]);
    let mapper = PropertyMapper {
        is_request: true,
        ..mapper(&message)
    };
    mapper.fill(&mut converted).unwrap();
    assert_eq!(build(&converted).reply_to, None);
}

#[test]
fn user_id_crosses_only_if_both_ends_allow_it() {
    let message = received(Properties {
        user_id: Some("root".into()),
        ..Properties::default()
    });
    for (add_client_headers, allow_user_id) in [(false, true), (true, false), (true, true)] {
        let mut converted = envelope(&[]);
        let mapper = PropertyMapper {
            add_client_headers,
            ..mapper(&message)
        };
        mapper.fill(&mut converted).unwrap();
        let builder = PropertyBuilder {
            allow_user_id,
            ..BUILDER
        };
        let (restored, _) = builder.for_envelope(&converted, converted.received_at);
        assert_eq!(
            restored.user_id.is_some(),
            add_client_headers && allow_user_id
        );
    }
}

#[test]
fn dead_letter_has_its_reason_and_origin_and_does_not_expire() {
    let (mut letter, _) = convert(all_properties()).unwrap();
    letter.dead_letter = Some(Box::new(DeadLetterInfo {
        reason: DropCause::Unroutable,
        attempts: 2,
        route: "move".into(),
    }));
    let properties = build(&letter);
    let header = |name| properties.text_header(&format!("x-weida-{name}")).unwrap();
    assert_eq!(
        ["reason", "attempts", "route", "topic", "exchange"].map(header),
        ["unroutable", "2", "move", "eu.new", "orders"]
    );
    assert_eq!(properties.expiration, None);
}

#[test]
fn properties_of_other_protocols_are_mapped() {
    let properties = build(&envelope(&[
        ("mqtt.correlation", "YWJj"),
        ("mqtt.response-topic", "answers/7"),
        ("amqp.creation-time", "1700000000999"),
        ("amqp.annotation.x-basic-type", "order"),
        ("amqp.annotation.x-weida-peer", "forged"),
        ("tag", "a"),
        ("tag", "b"),
    ]));
    assert_eq!(properties.correlation_id.as_deref(), Some("abc"));
    assert_eq!(properties.reply_to.as_deref(), Some("answers/7"));
    assert_eq!(properties.timestamp, Some(1_700_000_000));
    assert_eq!(properties.kind.as_deref(), Some("order"));
    let tags = Value::Array(vec!["a".into(), "b".into()]);
    assert_eq!(properties.headers, [("tag".into(), tags)]);

    let binary = build(&envelope(&[("mqtt.correlation", "_wA")]));
    assert_eq!(binary.correlation_id.as_deref(), Some("base64url:_wA"));
    let (reply, _) = convert(binary).unwrap();
    let correlation = reply.headers.outgoing().next().unwrap();
    assert_eq!(correlation.bytes(), &b"\xff\0"[..]);

    let long = "7".repeat(256);
    let built = build(&envelope(&[(CORRELATION_ID, &long)]));
    assert_eq!(built.text_header("x-correlation-id"), Some(&*long));
}

#[test]
fn cc_and_bcc_headers_are_routing_keys() {
    let header = |name: &str, key: &str| (name.into(), Value::Array(vec![key.into()]));
    let properties = Properties {
        headers: vec![header("CC", "a"), header("x", "b"), header("BCC", "c")],
        ..Properties::default()
    };
    assert_eq!(cc_keys(&properties).collect::<Vec<_>>(), ["a", "c"]);
}

#[test]
fn stored_message_keeps_its_peer_header() {
    let mut stored = envelope(&[]);
    stored.stored_peer_id = Some("sha256:ab".into());
    assert_eq!(build(&stored).headers, [(PEER.into(), "sha256:ab".into())]);
}

#[test]
fn reserved_headers_are_removed_and_counted() {
    let names = ["X-Weida-Peer", "gateway.principal", "mqtt.retain", "ok"];
    let (converted, dropped) = convert(Properties {
        headers: names.map(|name| (name.into(), "x".into())).into(),
        ..Properties::default()
    })
    .unwrap();
    assert_eq!(dropped.reserved, 3);
    assert_eq!(converted.headers.get("ok"), Some("x"));
    let names = ["x-weida-peer", "gateway.principal", "mqtt.qos", "CC", "ok"];
    let from_peer = envelope(&names.map(|name| (name, "x")));
    let (restored, dropped) = BUILDER.for_envelope(&from_peer, from_peer.received_at);
    let expected = ["ok", "x-weida-principal"].map(|name| (name.into(), "x".into()));
    assert_eq!(restored.headers, expected);
    assert_eq!(dropped, 1, "CC would add a routing key");
}

#[test]
fn oversized_headers_and_invalid_names_are_rejected() {
    let with_headers = |count: usize, name: &str| {
        let header = |n: usize| (format!("{name}{n}").into(), Value::I32(7));
        Properties {
            headers: (0..count).map(header).collect(),
            ..Properties::default()
        }
    };
    let error = |properties| convert(properties).err();
    assert_eq!(error(with_headers(1000, "k")), None);
    assert_eq!(
        error(with_headers(20_000, "k")),
        Some(DropCause::HeadersTooLarge)
    );
    assert_eq!(
        error(with_headers(1, "\u{1a}")),
        Some(DropCause::BadPayload)
    );
    assert!(to_reply(received(with_headers(20_000, "k"))).is_err());
}

#[test]
fn expiration_is_in_milliseconds() {
    let mut converted = envelope(&[]);
    let now = converted.received_at;
    for (remaining, expected) in [(1500, "1500"), (0, "1")] {
        converted.expires_at = Some(now + Duration::from_millis(remaining));
        assert_eq!(build(&converted).expiration.as_deref(), Some(expected));
    }
    converted.expires_at = Some(now + Duration::from_secs(u32::MAX.into()));
    assert_eq!(
        build(&converted).expiration,
        None,
        "the broker would reject it"
    );
}

#[test]
fn property_that_does_not_fit_is_encoded_or_becomes_a_header() {
    for size in [1, 255] {
        let bytes = vec![0xff; size];
        let encoded = header_value::encode(&bytes);
        let (converted, dropped) = convert(Properties {
            content_type: Some(encoded.as_str().into()),
            message_id: Some(encoded.as_str().into()),
            ..Properties::default()
        })
        .unwrap();
        assert_eq!(dropped, DroppedHeaders::default());
        let mut headers = converted.headers.outgoing();
        let id = headers.find(|header| header.name == MESSAGE_ID).unwrap();
        assert_eq!(*id.bytes(), *bytes);

        let built = build(&converted);
        assert_eq!(built.unencodable_key(), None);
        for (property, header) in [
            (&built.content_type, "x-content-type"),
            (&built.message_id, "x-message-id"),
        ] {
            let value = property.as_deref().or_else(|| built.text_header(header));
            assert_eq!(value, Some(&*encoded), "{header}");
        }
    }
    // A returned message is recognized by its ID, so reading it back must not change it.
    let built = build(&envelope(&[(MESSAGE_ID, "\u{1a}")]));
    assert_eq!(built.id(), "base64url:Gg");
}

#[test]
fn values_over_which_the_broker_closes_the_channel_are_not_properties() {
    let built = build(&envelope(&[
        (REPLY_TO, DIRECT_REPLY_TO),
        (PERSISTENT, "1"),
        (EXPIRATION, "soon"),
    ]));
    assert_eq!(built.reply_to, None);
    assert_eq!(built.text_header("x-reply-to"), Some(DIRECT_REPLY_TO));
    assert_eq!(built.expiration, None);
}

#[test]
fn json_without_a_content_type_is_labelled_unless_it_came_from_amqp() {
    let content_type = |mut envelope: Envelope, payload: &'static str| {
        envelope.payload = payload.into();
        build(&envelope).content_type
    };
    let json = content_type(envelope(&[]), "{}");
    assert_eq!(json.as_deref(), Some("application/json"));
    assert_eq!(content_type(envelope(&[]), "OPEN"), None);
    let (from_amqp, _) = convert(Properties::default()).unwrap();
    assert_eq!(content_type(from_amqp, "{}"), None);
    let long = envelope(&[("mqtt.content-type", &"x".repeat(300))]);
    assert_eq!(content_type(long, "{}"), None);
    let mut declared = envelope(&[]);
    declared.content_type = Some("text/plain".into());
    assert_eq!(content_type(declared, "{}").as_deref(), Some("text/plain"));
}
