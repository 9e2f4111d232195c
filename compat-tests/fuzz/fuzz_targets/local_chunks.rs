//! Fuzzes the opening and the chunks of a local socket, split into arbitrary reads.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::local_chunks(data));
