//! Test vectors in the shortest encoding that the specification allows.

use bytes::{Bytes, BytesMut};
use weida_amqp::amqp10::codec::{
    Attach, DeliveryState, Disposition, Message, Open, Performative, Role, SaslCode, SaslFrame,
    Section, Source, Target, Value,
};

fn bytes(hex: &str) -> Bytes {
    let digits: Vec<u8> = hex
        .chars()
        .filter_map(|digit| digit.to_digit(16))
        .map(|digit| u8::try_from(digit).unwrap())
        .collect();
    digits
        .chunks(2)
        .map(|pair| pair[0] << 4 | pair[1])
        .collect()
}

/// Checks that `hex` decodes to `expected` and encodes back, and that every prefix is an error.
fn assert_round_trip(hex: &str, expected: &Performative) {
    let body = bytes(hex);
    let (decoded, rest) = Performative::decode(&body).unwrap();
    assert_eq!((&decoded, rest.len()), (expected, 0));
    let mut frame = BytesMut::new();
    expected.encode(3, &[], &mut frame);
    assert_eq!(frame.split_off(8).freeze(), body, "encoding");
    for end in 0..body.len() {
        assert!(
            Performative::decode(&body.slice(..end)).is_err(),
            "{end} bytes"
        );
    }
}

/// [AMQP10 2.7.1]
#[test]
fn open_with_limits() {
    let open = Open {
        max_frame_size: 65_536,
        channel_max: 31,
        idle_timeout_millis: Some(15_000),
        ..Open::new("gw")
    };
    assert_round_trip(
        "00 53 10 c0 13 05 a1 02 67 77 40 70 00 01 00 00 60 00 1f 70 00 00 3a 98",
        &Performative::Open(open),
    );
}

/// A client's `attach` for a sending link. [AMQP10 2.7.3]
#[test]
fn attach_of_a_sender() {
    let attach = Attach {
        source: Some(Source::default()),
        target: Some(Target::node(Some("q"))),
        ..Attach::new("l", 0, Role::Sender)
    };
    assert_round_trip(
        "00 53 12 c0 18 0a a1 01 6c 43 42 40 40 00 53 28 45 00 53 29 c0 04 01 a1 01 71 40 40 43",
        &Performative::Attach(Box::new(attach)),
    );
}

/// [AMQP10 2.7.6]
#[test]
fn disposition_of_a_range() {
    let disposition = Disposition {
        role: Role::Receiver,
        first: 1,
        last: Some(300),
        settled: true,
        state: Some(DeliveryState::Accepted),
    };
    assert_round_trip(
        "00 53 15 c0 0e 05 41 52 01 70 00 00 01 2c 41 00 53 24 45",
        &Performative::Disposition(disposition),
    );
}

/// Omitted trailing fields have their default, and a descriptor may be symbolic. [AMQP10 1.4]
#[test]
fn symbolic_descriptor_equals_numeric() {
    let named = bytes("00 a3 0e 616d71703a6f70656e3a6c697374 d0 00000009 00000001 a1 03 616263");
    let (decoded, _) = Performative::decode(&named).unwrap();
    assert_eq!(decoded, Performative::Open(Open::new("abc")));
}

/// [AMQP10 5.3.3]
#[test]
fn sasl_frames() {
    let check = |hex: &str, expected: SaslFrame| {
        let body = bytes(hex);
        assert_eq!(SaslFrame::decode(&body).unwrap(), expected);
        let mut frame = BytesMut::new();
        expected.encode(&mut frame);
        assert_eq!(frame.split_off(8).freeze(), body);
    };
    let mechanisms = vec!["PLAIN".into()];
    check(
        "00 53 40 c0 0e 01 e0 0b 01 b3 00 00 00 05 50 4c 41 49 4e",
        SaslFrame::Mechanisms(mechanisms),
    );
    check(
        "00 53 44 c0 03 01 50 01",
        SaslFrame::Outcome(SaslCode::Auth),
    );
    let init = bytes("00 53 41 c0 0f 02 a3 05 504c41494e a0 05 00 61 00 62 63");
    let expected = SaslFrame::Init {
        mechanism: "PLAIN".into(),
        response: Some(Bytes::from_static(b"\0a\0bc")),
    };
    assert_eq!(SaslFrame::decode(&init).unwrap(), expected);
}

/// [AMQP10 3.2]
#[test]
fn a_message_with_a_string_for_a_body() {
    let encoded = bytes("00 53 70 c0 02 01 41 00 53 73 c0 04 01 53 07 40 00 53 77 a1 02 68 69");
    // The list declares one field and contains two. The extra one is ignored.
    assert!(Message::decode(&encoded).is_ok());
    let encoded = bytes("00 53 70 c0 02 01 41 00 53 73 c0 03 01 53 07 00 53 77 a1 02 68 69");
    let message = Message::decode(&encoded).unwrap();
    assert!(message.header.durable);
    assert_eq!(message.properties.message_id, Value::Ulong(7));
    let body = Section::Value(Value::String("hi".into()), bytes("a1 02 68 69"));
    assert_eq!(message.body, [body]);
    let mut reencoded = BytesMut::new();
    message.encode(&mut reencoded);
    assert_eq!(reencoded.freeze(), encoded);
}
