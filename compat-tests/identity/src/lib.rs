//! Compile-fail tests that show that no unauthenticated value converts into a `PeerIdentity`. See
//! `docs/decisions/0006-peer-identity.md`.
//!
//! The cases are in `tests/ui/from_*.rs`. They have their own crate so that compiling them needs
//! only the crates that they use.
