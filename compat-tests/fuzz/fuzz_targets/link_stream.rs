//! Fuzzes the decoders of a link between gateways: blocks, frames and messages.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_native::link_stream(data));
