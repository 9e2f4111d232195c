//! Our runtime against the published one, in both roles: one suite, three instances.
//!
//! The suite is one file that names its two sides `server` and `client`. Ours against ours shows that a case is sound before
//! the other two show that the two implementations agree.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]
#![expect(
    clippy::duplicate_mod,
    reason = "the suite is compiled once per pair of implementations"
)]

/// Each case over QUIC and over a local socket.
macro_rules! over_both {
    ($($(#[$doc:meta])* $body:ident,)*) => {
        mod quic {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread")]
            async fn $body() { super::$body(super::Via::Quic).await; })*
        }
        mod unix {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread")]
            async fn $body() { super::$body(super::Via::Unix).await; })*
        }
    };
}

mod patience;

#[path = "."]
mod ours_alone {
    use ::weida as client;
    use ::weida as server;
    /// Where the two answer differently, this tells which is asked.
    const SERVER_IS_OURS: bool = true;
    #[path = "handover.rs"]
    mod handover;
    #[path = "ordering.rs"]
    mod ordering;
    #[path = "patterns.rs"]
    mod patterns;
    #[path = "radio.rs"]
    mod radio;
    #[path = "raw_core.rs"]
    mod raw_core;
    #[path = "reports.rs"]
    mod reports;
    #[path = "suite/mod.rs"]
    mod suite;
    #[path = "unix.rs"]
    mod unix;
}

#[path = "."]
mod published_serves {
    use ::weida as client;
    use ::weida_published as server;
    /// Where the two answer differently, this tells which is asked.
    const SERVER_IS_OURS: bool = false;
    #[path = "handover.rs"]
    mod handover;
    #[path = "ordering.rs"]
    mod ordering;
    #[path = "patterns.rs"]
    mod patterns;
    #[path = "radio.rs"]
    mod radio;
    #[path = "raw_core.rs"]
    mod raw_core;
    #[path = "reports.rs"]
    mod reports;
    #[path = "suite/mod.rs"]
    mod suite;
    #[path = "unix.rs"]
    mod unix;
}

#[path = "."]
mod published_dials {
    use ::weida as server;
    use ::weida_published as client;
    /// Where the two answer differently, this tells which is asked.
    const SERVER_IS_OURS: bool = true;
    #[path = "handover.rs"]
    mod handover;
    #[path = "ordering.rs"]
    mod ordering;
    #[path = "patterns.rs"]
    mod patterns;
    #[path = "radio.rs"]
    mod radio;
    #[path = "raw_core.rs"]
    mod raw_core;
    #[path = "reports.rs"]
    mod reports;
    #[path = "suite/mod.rs"]
    mod suite;
    #[path = "unix.rs"]
    mod unix;
}
