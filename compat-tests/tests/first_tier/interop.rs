//! Interoperability tests between this workspace's runtime and the released crate, 0.1.0-alpha.11,
//! which identifiers call "published".
//!
//! The same test modules are compiled three times, with different crates as `server` and `client`.
//! The first instance uses this workspace's runtime on both sides and validates the tests
//! themselves.

#![expect(
    clippy::duplicate_mod,
    reason = "the suite is compiled once per pair of implementations"
)]

/// Runs each listed function over QUIC and over a Unix socket.
macro_rules! on_quic_and_unix {
    ($($(#[$doc:meta])* $body:ident,)*) => {
        mod quic {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread")]
            async fn $body() { super::$body(super::Transport::Quic).await; })*
        }
        mod unix {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread")]
            async fn $body() { super::$body(super::Transport::Unix).await; })*
        }
    };
}

mod timeouts;

#[path = "interop"]
mod workspace_only {
    use ::weida as client;
    use ::weida as server;
    /// Selects the expected result where the implementations differ.
    const SERVER_IS_OURS: bool = true;
    mod handover;
    mod ordering;
    mod patterns;
    mod radio;
    mod raw_core;
    mod reports;
    mod suite;
    mod unix;
}

#[path = "interop"]
mod published_server {
    use ::weida as client;
    use ::weida_published as server;
    /// Selects the expected result where the implementations differ.
    const SERVER_IS_OURS: bool = false;
    mod handover;
    mod ordering;
    mod patterns;
    mod radio;
    mod raw_core;
    mod reports;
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
    mod ordering;
    mod patterns;
    mod radio;
    mod raw_core;
    mod reports;
    mod suite;
    mod unix;
}
