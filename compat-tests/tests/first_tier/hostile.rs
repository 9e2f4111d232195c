//! Tests of malformed and hostile input, sent to a live runtime by a raw quinn peer.
//!
//! The expected behaviour is specified in `docs/internals/wire-protocol.md#malformed-input`.
//! Datagram flows and path reports are disabled unless a test enables them.
//!
//! Most tests run four times: with this workspace's runtime as server and as client, and likewise
//! with alpha.11, which confirms that both behave the same. In identifiers, "ours" is this
//! workspace's runtime and "published" is alpha.11 from crates.io.

mod admission;
mod cursors;
mod frames;
mod headers;
mod heads;
mod hello;
mod identity;
mod replies;
mod restart;
mod subscribe;
mod vectors;
