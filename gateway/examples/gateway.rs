//! The `weida-gateway` command as an example, which `cargo demo` and `cargo gateway` run.
//!
//! Cargo builds an example with the features that the tests enable, and a binary without them. So
//! `cargo test --workspace` reuses every crate that was compiled for this program.

use std::process::ExitCode;

/// The allocator of `src/main.rs`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    weida_gateway::cli::main()
}
