//! Codec tests: golden vectors, malformed input, property tests and comparisons with other codecs.

mod bad_input;
mod differential;
mod generators;
mod helpers;
mod props;
mod topics;
mod vectors;
