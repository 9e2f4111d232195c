//! Fuzzes the W3C `traceparent` parser.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::traceparent(data));
