//! End-to-end tests of the `weida` command.

mod commands;
mod measure;
mod options;
mod output;
mod patterns;
mod process;
mod resources;
