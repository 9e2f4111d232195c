//! Codec tests: golden vectors, malformed input, property tests and comparisons with other codecs.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod bad_input;
mod differential;
mod generators;
mod helpers;
mod props;
mod topics;
mod vectors;
