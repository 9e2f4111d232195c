//! Fuzzes the handshake of each ZMTP security mechanism.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_zmq::zmtp::fuzzing::curve_boxes(data));
