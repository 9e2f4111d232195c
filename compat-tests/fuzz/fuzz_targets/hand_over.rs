//! Fuzzes the decoder of the state that a weida listener passes to the listener that replaces it.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida::fuzzing::hand_over(data));
