//! Checks that decoded NATS server operations survive encoding and decoding again.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_nats::codec::fuzzing::nats_server_ops(data));
