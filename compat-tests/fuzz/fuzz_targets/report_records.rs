//! Fuzzes the record decoder of REPORT streams.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::report_records(data));
