//! Runs the fuzz targets on generated input as property tests.

use proptest::prelude::*;
use weida_zmq::zmtp::fuzzing;

/// Generates ZMTP-like input: fragments of real commands mixed with random bytes.
fn zmtp_like() -> impl Strategy<Value = Vec<u8>> {
    let fragments: Vec<&'static [u8]> = vec![
        b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL",
        b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB",
        b"\x0bSocket-Type\0\0\0\x06DEALER",
        b"\x08Identity\0\0\0\x02ab",
        b"\x05HELLO\x01\0",
        b"\x04\x07\x04PING\0\0",
        b"\x04\x05\x04PONG",
        b"\x09SUBSCRIBEA",
        b"\x05ERROR\x02no",
        b"\x00\x01x",
        b"\x01\x00",
        b"\x02\0\0\0\0\0\0\0\x03abc",
        b"\x08INITIATE",
        b"\x04\x0d\x05HELLO\x03ann\x02pw",
    ];
    let fragment = prop_oneof![
        proptest::sample::select(fragments).prop_map(<[u8]>::to_vec),
        proptest::collection::vec(any::<u8>(), 0..24),
    ];
    proptest::collection::vec(fragment, 0..12).prop_map(|fragments| fragments.concat())
}

proptest! {
    #[test]
    fn greeting_decodes_the_same_incrementally(bytes in zmtp_like()) {
        fuzzing::greeting(&bytes);
    }

    #[test]
    fn frames_decode_the_same_in_any_chunks(bytes in zmtp_like()) {
        fuzzing::frames(&bytes);
    }

    #[test]
    fn commands_round_trip(bytes in zmtp_like()) {
        fuzzing::commands(&bytes);
    }

    #[test]
    fn metadata_round_trips(bytes in zmtp_like()) {
        fuzzing::metadata(&bytes);
    }

    #[test]
    fn curve_handshake_never_succeeds_without_keys(bytes in zmtp_like()) {
        fuzzing::curve_boxes(&bytes);
    }
}
