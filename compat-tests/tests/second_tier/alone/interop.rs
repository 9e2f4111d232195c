//! The interoperability tests that need real time, for each pair of implementations, and the first
//! tier's with this workspace's runtime on both sides.

#![expect(
    clippy::duplicate_mod,
    reason = "the suite is compiled once per pair of implementations"
)]

#[path = "../../first_tier/interop"]
mod control {
    use ::weida as client;
    use ::weida as server;
    /// Selects the expected result where the implementations differ.
    const SERVER_IS_OURS: bool = true;
    #[path = "../../second_tier/alone/interop/deadlines.rs"]
    mod deadlines;
    mod handover;
    mod hosts;
    mod ordering;
    mod patterns;
    mod radio;
    mod raw_core;
    #[path = "../../second_tier/alone/interop/reports.rs"]
    mod reports;
    mod suite;
    mod unix;
}

#[path = "../../first_tier/interop"]
mod published_server {
    use ::weida as client;
    use ::weida_published as server;

    #[path = "../../second_tier/alone/interop/deadlines.rs"]
    mod deadlines;
    #[expect(dead_code, reason = "the first tier uses the rest")]
    mod hosts;
    #[path = "../../second_tier/alone/interop/reports.rs"]
    mod reports;
}

#[path = "../../first_tier/interop"]
mod published_client {
    use ::weida as server;
    use ::weida_published as client;

    #[path = "../../second_tier/alone/interop/deadlines.rs"]
    mod deadlines;
    #[expect(dead_code, reason = "the first tier uses the rest")]
    mod hosts;
    #[path = "../../second_tier/alone/interop/reports.rs"]
    mod reports;
}
