//! Evaluates expressions on arbitrary bytes as a JSON or CBOR payload.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_expr::fuzzing::payload(data));
