//! Fuzzes the header decoders. The first byte selects the frame kind.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::header(data));
