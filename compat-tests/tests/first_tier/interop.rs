//! Interoperability tests between this workspace's runtime and the released crate, 0.1.0-alpha.11,
//! which identifiers call "published".
//!
//! The same test modules are compiled twice, with different crates as `server` and `client`.
//! The second tier adds an instance with this workspace's runtime on both sides, which validates
//! the tests themselves.

#![expect(
    clippy::duplicate_mod,
    reason = "the suite is compiled once per pair of implementations"
)]

#[path = "interop"]
mod published_server {
    use ::weida as client;
    use ::weida_published as server;
    /// Selects the expected result where the implementations differ.
    const SERVER_IS_OURS: bool = false;
    mod handover;
    mod hosts;
    mod ordering;
    mod patterns;
    mod radio;
    mod raw_core;
    mod suite;
    mod unix;
}

#[path = "interop"]
mod published_client {
    use ::weida as server;
    use ::weida_published as client;
    /// Selects the expected result where the implementations differ.
    const SERVER_IS_OURS: bool = true;
    mod handover;
    mod hosts;
    mod ordering;
    mod patterns;
    mod radio;
    mod raw_core;
    mod suite;
    mod unix;
}
