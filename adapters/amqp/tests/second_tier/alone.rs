//! Tests that depend on real time, and run one at a time.

mod heartbeats;
mod service_bus;
