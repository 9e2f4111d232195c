//! Fuzzes the preamble and header decoder for every frame kind, with whole and chunked input.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::frame_head(data));
