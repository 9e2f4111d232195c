//! Entry point of the gateway binary. The logic is in the library, so that tests can call it.

use std::process::ExitCode;

/// Messages are allocated on one core and freed on another. System allocators take locks for that
/// pattern; mimalloc does not.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    weida_gateway::cli::main()
}
