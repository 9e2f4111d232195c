//! Starts the peers that only this package uses. Mosquitto and nats-server are in `weida-testkit`.

#![expect(clippy::unwrap_used, reason = "a failing fixture fails its test")]
#![expect(
    missing_docs,
    missing_debug_implementations,
    reason = "only tests use these types"
)]

pub mod java;
pub mod kafka;
pub mod postgres;
pub mod rabbit;
pub mod rumqttd;
