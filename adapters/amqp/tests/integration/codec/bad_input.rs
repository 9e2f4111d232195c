//! Malformed input must cause an error, not a panic or a large allocation.

use bytes::{Bytes, BytesMut};
use weida_amqp::amqp10::codec::{DecodeError, Message, SaslFrame, Section, Value};

fn message_with_properties(value: &[u8]) -> Bytes {
    [&[0x00, 0x53, 0x74], value].concat().into()
}

/// Returns a message that has `value` inside `depth` lists.
fn message_with_nested(value: &[u8], depth: usize) -> Bytes {
    let mut value = value.to_vec();
    for _ in 0..depth {
        let mut outer = vec![0xd0];
        outer.extend(u32::try_from(value.len() + 4).unwrap().to_be_bytes());
        outer.extend(1u32.to_be_bytes());
        outer.extend(value);
        value = outer;
    }
    message_with_properties(&value)
}

/// Unbounded recursion would overflow the stack.
#[test]
fn values_nest_at_most_eight_deep() {
    let nested = |depth| Message::decode(&message_with_nested(&[0x45], depth));
    assert!(nested(8).is_ok());
    for depth in [9, 5000] {
        assert_eq!(nested(depth), Err(DecodeError::TooDeep { max: 8 }));
    }
    // Descriptors nest without a length prefix.
    let descriptors = message_with_properties(&vec![0x00; 60_000]);
    assert_eq!(
        Message::decode(&descriptors),
        Err(DecodeError::TooDeep { max: 8 })
    );
}

#[test]
fn described_array_at_the_depth_limit_round_trips() {
    // One `ubyte` with descriptor 1. The descriptor and the array count as a level each.
    let array = b"\xe0\x06\x01\x00\x53\x01\x50\x07";
    let message = Message::decode(&message_with_nested(array, 6)).unwrap();
    let mut encoded = BytesMut::new();
    message.encode(&mut encoded);
    assert_eq!(Message::decode(&encoded.freeze()), Ok(message));
    assert_eq!(
        Message::decode(&message_with_nested(array, 7)),
        Err(DecodeError::TooDeep { max: 8 })
    );
}

/// The declared count is untrusted, especially for zero-width values.
#[test]
fn count_larger_than_the_data_is_an_error() {
    for value in [
        // A list, a map and an array of 2^31 values in four bytes.
        &b"\xd0\0\0\0\x08\x80\0\0\0\x40\x40\x40\x40"[..],
        b"\xd1\0\0\0\x08\x80\0\0\0\x40\x40\x40\x40",
        b"\xf0\0\0\0\x08\x80\0\0\0\x40\0\0\0",
        b"\xf0\0\0\0\x05\xff\xff\xff\xff\x43",
    ] {
        let decoded = Message::decode(&message_with_properties(value));
        assert!(
            matches!(decoded, Err(DecodeError::Count { .. })),
            "{decoded:?}"
        );
    }
}

#[test]
fn a_length_beyond_the_end_is_an_error() {
    for value in [
        &b"\xb0\xff\xff\xff\xff"[..],
        b"\xb1\x7f\xff\xff\xffabc",
        b"\xa3\x05abc",
        b"\xd0\xff\xff\xff\xff\0\0\0\0",
        b"\xc1\x01",
    ] {
        let decoded = Message::decode(&message_with_properties(value));
        assert!(
            matches!(decoded, Err(DecodeError::Truncated { .. })),
            "{decoded:?}"
        );
    }
}

/// A large or deeply nested body is forwarded in encoded form.
#[test]
fn large_body_is_not_decoded() {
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
    // The number of body sections is limited too.
    let empty = [0x00, 0x53, 0x75, 0xa0, 0x00].repeat(2000);
    let decoded = Message::decode(&empty.into());
    assert!(matches!(decoded, Err(DecodeError::TooManySections { .. })));
    // A section of that size outside the body is rejected.
    let decoded = Message::decode(&message_with_properties(&list(1 << 20)));
    assert!(matches!(decoded, Err(DecodeError::SectionTooLarge { .. })));
}

/// A decoded value uses far more memory than its encoding, so entries are limited at any depth.
#[test]
fn section_has_at_most_256_entries() {
    let compound = |code: u8, count: usize, values: &[u8]| {
        let mut value = vec![code];
        value.extend(u32::try_from(values.len() + 4).unwrap().to_be_bytes());
        value.extend(u32::try_from(count).unwrap().to_be_bytes());
        value.extend(values);
        value
    };
    let list = |size: usize| compound(0xd0, size, &vec![0x40; size]);
    let map = |size: usize| compound(0xd1, 2 * size, &vec![0x40; 2 * size]);
    // One constructor, followed by one byte per element.
    let array = |size: usize| compound(0xf0, size, &vec![0x50; size + 1]);
    let nested = |size: usize| compound(0xd0, 2, &[list(100), list(size - 102)].concat());
    let section = |code: u8, value: Vec<u8>| {
        Message::decode(&[vec![0x00, 0x53, code], value].concat().into())
    };
    let decode = |value| section(0x72, value);
    // Application properties are limited by their size instead.
    assert!(section(0x74, map(16_384)).is_ok());
    assert_eq!(section(0x74, map(16_385)), Err(DecodeError::TooManyEntries));
    for build in [&list as &dyn Fn(usize) -> Vec<u8>, &map, &array, &nested] {
        assert!(decode(build(256)).is_ok());
        assert_eq!(decode(build(257)), Err(DecodeError::TooManyEntries));
    }
    // A message ID can be a list too.
    let properties = [&[0x00, 0x53, 0x73][..], &compound(0xd0, 1, &list(257))].concat();
    let decoded = Message::decode(&properties.into());
    assert_eq!(decoded, Err(DecodeError::TooManyEntries));
}

#[test]
fn section_is_limited_to_256_kib() {
    let decode = |bytes: u32| {
        let binary = [&[0xb0][..], &bytes.to_be_bytes(), &vec![0; bytes as usize]];
        Message::decode(&message_with_properties(&binary.concat()))
    };
    assert!(decode(255 << 10).is_ok() && decode(256 << 10).is_err());
}

/// A map key without a value, invalid text, and unknown types.
#[test]
fn invalid_values_are_errors() {
    for value in [
        &b"\xc1\x02\x01\x40"[..],
        b"\xa1\x01\xff",
        b"\x73\0\0\xd8\0",
        b"\x99",
        b"\xff",
    ] {
        assert!(
            Message::decode(&message_with_properties(value)).is_err(),
            "{value:x?}"
        );
    }
    assert!(SaslFrame::decode(&Bytes::new()).is_err());
}
