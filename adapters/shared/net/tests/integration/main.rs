//! The tests of `weida-net` over loopback sockets.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

#[path = "../common/fixtures.rs"]
mod common;
mod dial;
mod http;
mod oauth;
mod proxy;
mod reconnect;
