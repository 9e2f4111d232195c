//! Who a peer is, seen from an application. `[weida 5, 20]`
//!
//! The judging of certificates is tested beside `src/tls.rs`; here is what
//! reaches the fields an application decides on.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod arrivals;
mod joins;
#[path = "../pubsub/raw.rs"]
#[expect(dead_code, reason = "shared with the pubsub tests")]
mod raw;
mod terms;
#[path = "../pubsub/world.rs"]
#[expect(dead_code, reason = "shared with the pubsub tests")]
mod world;
