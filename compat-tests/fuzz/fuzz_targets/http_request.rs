//! Checks the topic and the headers that an HTTP listener derives from a request.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_http::fuzzing::http_request(data));
