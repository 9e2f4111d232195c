//! Tests that need real seconds, a flood or a memory reading. They need only Rust, and
//! `compat-tests/run alone floods` runs them one at a time.

mod conformance;
mod gateway;
mod hostile;
mod interop;
mod memory;
