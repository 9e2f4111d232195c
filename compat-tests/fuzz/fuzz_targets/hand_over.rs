//! Fuzzes the decoder of the state that a binding hands over to its successor.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida::fuzzing::hand_over(data));
