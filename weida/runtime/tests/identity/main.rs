//! Tests of peer identity as seen by an application. Certificate verification is tested in
//! `src/tls.rs`.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod incoming;
mod radio;
#[path = "../pubsub/raw.rs"]
#[expect(dead_code, reason = "shared with the pubsub tests")]
mod raw;
mod tls_config;
#[path = "../pubsub/world.rs"]
#[expect(dead_code, reason = "shared with the pubsub tests")]
mod world;
