//! Tests of per-producer ordering and deduplication. See
//! `docs/internals/wire-protocol.md#sequence-numbers`.

mod dedup;
mod detect;
pub(crate) mod fixture;
mod levels;
mod reassemble;
mod sequence;
