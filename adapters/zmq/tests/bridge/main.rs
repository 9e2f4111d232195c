//! Tests of the gateway adapter against an in-memory route table, with this crate's sockets and raw
//! TCP clients as peers.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod authentication;
mod identity;
mod pipeline;
mod pub_sink;
#[path = "../sockets/support.rs"]
#[expect(dead_code, reason = "shared with the tests of the library")]
mod raw;
mod request_reply;
mod sub_source;
mod support;
