//! Property tests of the codec.

use bytes::BytesMut;
use proptest::prelude::*;
use weida_mqtt::codec::{
    Decoded, Decoder, EncodeError, Encoder, Limits, Packet, Role, Version, Violation, fuzzing,
};

use crate::codec::generators::{any_packet, any_traffic, connect, receiver_of};
use crate::codec::helpers::{decode_first, decode_with, encode, open_decoder};

fn is_disconnect(packet: &Packet) -> bool {
    matches!(packet, Packet::Disconnect(_))
}

proptest! {
    #[test]
    fn packets_round_trip((version, sender, packets) in any_traffic(4)) {
        for packet in packets {
            let bytes = encode(version, &packet);
            let decoder = open_decoder(receiver_of(sender), version, Limits::default());
            prop_assert_eq!(decode_with(decoder, &bytes).unwrap(), packet);
        }
    }

    #[test]
    fn connect_round_trips(packet in prop_oneof![connect(Version::V311), connect(Version::V5)]) {
        let Packet::Connect(connect) = &packet else { unreachable!() };
        let bytes = encode(connect.version, &packet);
        prop_assert_eq!(decode_first(&bytes).unwrap(), packet);
    }

    #[test]
    fn decoding_is_independent_of_read_boundaries(
        (version, sender, packets) in any_traffic(12),
        cuts in proptest::collection::vec(1usize..64, 1..40),
    ) {
        let mut wire = BytesMut::new();
        let mut sent = Vec::new();
        for packet in packets {
            wire.extend_from_slice(&encode(version, &packet));
            let last = is_disconnect(&packet);
            sent.push(packet);
            if last {
                break;
            }
        }
        let mut decoder = open_decoder(receiver_of(sender), version, Limits::default());
        let mut buffer = BytesMut::new();
        let mut seen = Vec::new();
        let mut cuts = cuts.iter().cycle();
        while !wire.is_empty() {
            let count = (*cuts.next().unwrap()).min(wire.len());
            buffer.extend_from_slice(&wire.split_to(count));
            loop {
                match decoder.decode(&mut buffer).unwrap() {
                    Decoded::Packet(packet) => seen.push(packet),
                    Decoded::NeedMore(more) => {
                        prop_assert!(more > 0);
                        break;
                    }
                }
            }
        }
        prop_assert!(buffer.is_empty());
        prop_assert_eq!(seen, sent);
    }

    /// Every strict prefix of a packet yields `NeedMore`, which never overstates the missing bytes.
    #[test]
    fn packet_prefix_needs_more_bytes(packet in any_packet(Version::V5, Role::Client)) {
        let bytes = encode(Version::V5, &packet);
        for length in 0..bytes.len() {
            let mut decoder = open_decoder(Role::Server, Version::V5, Limits::default());
            let mut prefix = BytesMut::from(&bytes[..length]);
            match decoder.decode(&mut prefix) {
                Ok(Decoded::NeedMore(more)) => prop_assert!(length + more <= bytes.len()),
                other => prop_assert!(false, "{length} of {}: {other:?}", bytes.len()),
            }
            prop_assert_eq!(prefix.len(), length, "a prefix is not consumed");
        }
    }

    #[test]
    fn arbitrary_input_never_exceeds_the_packet_limit(
        bytes in proptest::collection::vec(any::<u8>(), 0..600),
        role in prop_oneof![Just(Role::Server), Just(Role::Client)],
        version in prop_oneof![Just(Version::V311), Just(Version::V5)],
        step in 1usize..50,
    ) {
        let limits = Limits { max_packet_bytes: 128, max_connect_bytes: 128, strict_utf8: true };
        let mut decoder = match role {
            Role::Server => Decoder::server(limits),
            Role::Client => Decoder::client(version, limits),
        };
        let mut buffer = BytesMut::new();
        for chunk in bytes.chunks(step) {
            buffer.extend_from_slice(chunk);
            while let Ok(Decoded::Packet(_)) = decoder.decode(&mut buffer) {}
            prop_assert!(buffer.len() <= 128, "{} bytes held", buffer.len());
        }
    }

    #[test]
    fn corrupt_packets_are_rejected_or_round_trip(
        (version, sender, packets) in any_traffic(2),
        at in any::<prop::sample::Index>(),
        value in any::<u8>(),
    ) {
        let mut bytes = encode(version, &packets[0]);
        let at = at.index(bytes.len());
        bytes[at] = value;
        let role = receiver_of(sender);
        let mut decoder = open_decoder(role, version, Limits::default());
        let mut buffer = bytes.clone();
        if let Ok(Decoded::Packet(packet)) = decoder.decode(&mut buffer) {
            let encoded = encode(version, &packet);
            let decoder = open_decoder(role, version, Limits::default());
            prop_assert_eq!(decode_with(decoder, &encoded).unwrap(), packet);
        }
    }

    /// Diagnostic properties are dropped to fit the limit. [MQTT-3.1.2-24]
    #[test]
    fn encoded_packet_never_exceeds_the_peers_maximum_size(
        packet in any_packet(Version::V5, Role::Server),
        max in 2u32..200,
    ) {
        let encoder = Encoder { peer_max_packet_bytes: max, ..Encoder::new(Version::V5) };
        let mut bytes = BytesMut::new();
        match encoder.encode(&packet, &mut bytes) {
            Ok(written) => {
                prop_assert!(written <= max as usize);
                let decoder = open_decoder(Role::Client, Version::V5, Limits::default());
                let read = decode_with(decoder, &bytes).unwrap();
                prop_assert_eq!(read.packet_type(), packet.packet_type());
                if encode(Version::V5, &packet).len() <= max as usize {
                    prop_assert_eq!(read, packet);
                }
            }
            Err(EncodeError::TooLarge { got_bytes, max_bytes }) => {
                prop_assert!(got_bytes > max as usize);
                prop_assert_eq!(max_bytes, max);
                prop_assert!(bytes.is_empty());
            }
            Err(other) => prop_assert!(false, "{other:?}"),
        }
    }

    #[test]
    fn every_violation_has_a_rule_and_an_error_code(
        bytes in proptest::collection::vec(any::<u8>(), 1..60),
    ) {
        let mut decoder = open_decoder(Role::Server, Version::V5, Limits::default());
        if let Err(violation) = decoder.decode(&mut BytesMut::from(&bytes[..])) {
            prop_assert!(!violation.rule().is_empty());
            prop_assert!(violation.reason_code().is_error());
            let violation: Violation = violation;
            prop_assert!(!violation.to_string().is_empty());
        }
    }
}

/// Runs the fuzz targets on seeded input as part of the normal tests.
#[test]
fn fuzz_targets_replay() {
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    let mut random = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    for _ in 0..4000 {
        let length = usize::try_from(random() % 96).unwrap();
        let mut bytes: Vec<u8> = (0..length).map(|_| random().to_le_bytes()[0]).collect();
        // Give half of the inputs a valid fixed header so that the body is decoded.
        if length > 2 && random() % 2 == 0 {
            let firsts = [
                0x10, 0x30, 0x32, 0x3d, 0x40, 0x62, 0x82, 0xa2, 0xc0, 0xe0, 0xf0, 0x20, 0x90, 0xb0,
            ];
            bytes[0] = firsts[usize::try_from(random()).unwrap_or(0) % firsts.len()];
            bytes[1] = u8::try_from(length - 2).unwrap();
        }
        fuzzing::mqtt_decode_v4(&bytes);
        fuzzing::mqtt_decode_v5(&bytes);
        fuzzing::mqtt_roundtrip(&bytes);
    }
}
