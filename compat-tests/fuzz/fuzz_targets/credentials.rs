//! Checks that tokens, key sets, callout responses and password files never panic or log in.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_login::fuzzing::credentials(data));
