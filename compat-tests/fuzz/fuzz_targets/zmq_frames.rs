//! Fuzzes the ZMTP frame decoder with arbitrarily split input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_zmq::zmtp::fuzzing::frames(data));
