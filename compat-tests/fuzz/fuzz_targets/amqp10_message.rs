//! Fuzzes the AMQP 1.0 message decoder.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_amqp::amqp10::codec::fuzzing::amqp10_message(data));
