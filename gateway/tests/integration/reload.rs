//! Reloads. Those that need a real broker are in `compat-tests/tests/second_tier/scenario/reloads.rs`.

mod topology;
