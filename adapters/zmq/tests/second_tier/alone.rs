//! Tests that depend on real time or send a flood, and run one at a time.

mod exit;
mod load;
