//! Fuzzes filter parsing and topic matching.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::topic_filter(data));
