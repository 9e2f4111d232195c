//! Sockets of this library against each other, over real loopback and in one process, and against a raw peer.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod admission;
mod basics;
mod complaints;
#[cfg(feature = "draft")]
mod draft;
mod endpoints;
mod events;
mod hostile;
mod life;
mod proxies;
mod queues;
mod raw;
mod refuse;
mod refused;
mod requests;
mod security;
mod subscriptions;
mod support;
