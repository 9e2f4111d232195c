//! Order and repeats per producer: what is numbered, what a receiver makes of
//! it, and which guarantees are refused. [wire 9, 13], [weida 14]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod detect;
mod levels;
mod numbers;
mod reassemble;
mod repeats;
mod world;
