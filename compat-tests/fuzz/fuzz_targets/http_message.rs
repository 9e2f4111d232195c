//! Checks that a message cannot change the structure of its HTTP request.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_http::fuzzing::http_message(data));
