//! Fuzzes the ZMTP command decoder.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_zmq::zmtp::fuzzing::commands(data));
