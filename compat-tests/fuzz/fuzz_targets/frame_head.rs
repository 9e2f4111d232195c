//! Fuzzes the decoder of a weida frame's start (its fixed prefix and header) for every frame kind,
//! with whole and chunked input. See `docs/internals/wire-protocol.md#stream-framing`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::frame_head(data));
