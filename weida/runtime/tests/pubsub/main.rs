//! Tests of publish/subscribe between two runtimes, and between a runtime and a raw peer.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod admission;
mod drops;
mod filters;
mod lifecycle;
mod raw;
mod streamed;
mod subscribe;
mod world;
