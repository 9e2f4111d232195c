//! Fuzzes the decoder of a local socket's initial bytes and data chunks, split into arbitrary
//! reads. See `docs/internals/wire-protocol.md#local-transports`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weida_protocol::fuzzing::local_chunks(data));
