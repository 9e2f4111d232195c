//! Checks that decoded NATS header blocks survive encoding and decoding again.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_nats::codec::fuzzing::nats_headers(data));
