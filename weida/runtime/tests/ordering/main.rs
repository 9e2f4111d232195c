//! Tests of per-producer ordering and deduplication. See `docs/wire-protocol.md#sequence-numbers`.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod dedup;
mod detect;
mod fixture;
mod levels;
mod reassemble;
mod sequence;
