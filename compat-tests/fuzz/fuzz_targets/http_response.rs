//! Checks how the HTTP destination interprets a server's response.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_http::fuzzing::http_response(data));
