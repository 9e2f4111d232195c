//! Bytes that a stranger can send. Each is an error, none a panic, and none makes us build what is not there. [amqp 17]

use bytes::Bytes;
use weida_amqp::amqp10::codec::{DecodeError, Message, Performative, SaslFrame, Section, Value};

fn flow_with_properties(value: &[u8]) -> Bytes {
    // A message whose application properties are this value.
    [&[0x00, 0x53, 0x74], value].concat().into()
}

/// Lists in lists: a reader that calls itself for each would use up its stack.
#[test]
fn amqp_17_values_nest_eight_deep_and_no_deeper() {
    let nested = |depth: usize| {
        let mut value = vec![0x45];
        for _ in 0..depth {
            let mut outer = vec![0xd0];
            outer.extend(u32::try_from(value.len() + 4).unwrap().to_be_bytes());
            outer.extend(1u32.to_be_bytes());
            outer.extend(value);
            value = outer;
        }
        Message::decode(&flow_with_properties(&value))
    };
    assert!(nested(8).is_ok());
    for depth in [9, 5000] {
        assert_eq!(nested(depth), Err(DecodeError::TooDeep { max: 8 }));
    }
    // Descriptors of descriptors nest without a length of their own.
    let descriptors = flow_with_properties(&vec![0x00; 60_000]);
    assert_eq!(
        Message::decode(&descriptors),
        Err(DecodeError::TooDeep { max: 8 })
    );
}

/// A count says nothing about what is there, least of all where values have no bytes of their own.
#[test]
fn amqp_17_a_count_is_compared_with_the_bytes() {
    for value in [
        // A list, a map and an array of 2^31 values in four bytes.
        &b"\xd0\0\0\0\x08\x80\0\0\0\x40\x40\x40\x40"[..],
        b"\xd1\0\0\0\x08\x80\0\0\0\x40\x40\x40\x40",
        b"\xf0\0\0\0\x08\x80\0\0\0\x40\0\0\0",
        b"\xf0\0\0\0\x05\xff\xff\xff\xff\x43",
    ] {
        let decoded = Message::decode(&flow_with_properties(value));
        assert!(
            matches!(decoded, Err(DecodeError::Count { .. })),
            "{decoded:?}"
        );
    }
}

#[test]
fn amqp_17_a_length_beyond_the_end_is_an_error() {
    for value in [
        &b"\xb0\xff\xff\xff\xff"[..],
        b"\xb1\x7f\xff\xff\xffabc",
        b"\xa3\x05abc",
        b"\xd0\xff\xff\xff\xff\0\0\0\0",
        b"\xc1\x01",
    ] {
        let decoded = Message::decode(&flow_with_properties(value));
        assert!(
            matches!(decoded, Err(DecodeError::Short { .. })),
            "{decoded:?}"
        );
    }
}

/// A body is handed on as it came: of small values, or of many inside each other, nothing is made. [amqp 10]
#[test]
fn amqp_17_a_body_is_not_taken_apart() {
    let list = |size: usize| {
        let mut value = vec![0xd0];
        value.extend(u32::try_from(size + 4).unwrap().to_be_bytes());
        value.extend(u32::try_from(size).unwrap().to_be_bytes());
        value.resize(value.len() + size, 0x40);
        value
    };
    let nested = (0..20).fold(vec![0x45], |value, _| {
        let mut outer = vec![0xc0, u8::try_from(value.len() + 1).unwrap(), 1];
        outer.extend(value);
        outer
    });
    for value in [list(1 << 20), nested] {
        let wire = [&[0x00, 0x53, 0x77][..], &value].concat();
        let message = Message::decode(&wire.into()).unwrap();
        let [Section::Value(Value::Null, bytes)] = &*message.body else {
            panic!("{:?}", message.body.len());
        };
        assert_eq!(bytes, &value);
    }
    // Nor is a body of nothing but beginnings.
    let empty = [0x00, 0x53, 0x75, 0xa0, 0x00].repeat(2000);
    let decoded = Message::decode(&empty.into());
    assert!(matches!(decoded, Err(DecodeError::TooMany { .. })));
    // Beside the body so much is not even read.
    let decoded = Message::decode(&flow_with_properties(&list(1 << 20)));
    assert!(matches!(decoded, Err(DecodeError::TooLong { .. })));
}

/// A small value takes many times its bytes, so a section has so many, wherever they are. [amqp 10]
#[test]
fn amqp_10_a_section_has_256_entries_and_no_more() {
    let several = |code: u8, count: usize, values: &[u8]| {
        let mut value = vec![code];
        value.extend(u32::try_from(values.len() + 4).unwrap().to_be_bytes());
        value.extend(u32::try_from(count).unwrap().to_be_bytes());
        value.extend(values);
        value
    };
    let list = |size: usize| several(0xd0, size, &vec![0x40; size]);
    let map = |size: usize| several(0xd1, 2 * size, &vec![0x40; 2 * size]);
    // One type for all, and then a byte for each.
    let array = |size: usize| several(0xf0, size, &vec![0x50; size + 1]);
    let nested = |size: usize| several(0xd0, 2, &[list(100), list(size - 102)].concat());
    let section = |code: u8, value: Vec<u8>| {
        Message::decode(&[vec![0x00, 0x53, code], value].concat().into())
    };
    let of = |value| section(0x72, value);
    // Application properties are limited by their size instead.
    assert!(section(0x74, map(16_384)).is_ok());
    assert_eq!(section(0x74, map(16_385)), Err(DecodeError::Crowded));
    for made in [&list as &dyn Fn(usize) -> Vec<u8>, &map, &array, &nested] {
        assert!(of(made(256)).is_ok());
        assert_eq!(of(made(257)), Err(DecodeError::Crowded));
    }
    // An id may be a list as well.
    let properties = [&[0x00, 0x53, 0x73][..], &several(0xd0, 1, &list(257))].concat();
    let decoded = Message::decode(&properties.into());
    assert_eq!(decoded, Err(DecodeError::Crowded));
}

#[test]
fn amqp_10_section_bytes_end_at_64_kibibytes() {
    let of = |bytes: u32| {
        let binary = [&[0xb0][..], &bytes.to_be_bytes(), &vec![0; bytes as usize]];
        Message::decode(&flow_with_properties(&binary.concat()))
    };
    assert!(of(63 << 10).is_ok() && of(64 << 10).is_err());
}

/// A map with a key and no value, text that is none, and types that nobody knows.
#[test]
fn amqp_17_odd_values_are_errors() {
    for value in [
        &b"\xc1\x02\x01\x40"[..],
        b"\xa1\x01\xff",
        b"\x73\0\0\xd8\0",
        b"\x99",
        b"\xff",
    ] {
        assert!(
            Message::decode(&flow_with_properties(value)).is_err(),
            "{value:x?}"
        );
    }
    // A delivery tag of 33 bytes.
    let mut transfer = vec![0x00, 0x53, 0x14, 0xc0, 0x26, 0x03, 0x43, 0x43, 0xa0, 0x21];
    transfer.extend([7; 33]);
    let decoded = Performative::decode(&transfer.into());
    let name = "delivery-tag";
    assert_eq!(decoded, Err(DecodeError::Invalid { name }));
    assert!(SaslFrame::decode(&Bytes::new()).is_err());
}
