//! Fuzzes the records of a local FLOW stream, as datagrams and as segments.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::datagrams(data));
