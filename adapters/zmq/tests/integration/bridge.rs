//! Tests of the gateway adapter against an in-memory route table, with this crate's sockets and raw
//! TCP clients as peers.

mod authentication;
mod identity;
mod pipeline;
mod pub_sink;
mod request_reply;
mod sub_source;
mod support;
