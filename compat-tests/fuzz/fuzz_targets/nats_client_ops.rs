//! Checks that decoded NATS client operations survive encoding and decoding again.
#![no_main]

use weida_testkit::nats_wire::{ClientOp, assert_round_trips};

libfuzzer_sys::fuzz_target!(|data: &[u8]| assert_round_trips::<ClientOp>(data));
