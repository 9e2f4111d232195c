//! End-to-end tests of the `weida` command.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
#[expect(dead_code, reason = "this target uses only some of the helpers")]
mod common;

mod commands;
mod measure;
mod output;
mod patterns;
mod process;
mod resources;
