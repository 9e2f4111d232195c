//! The tests of the gateway that need no other program.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod admin_commands;
mod check;
mod cli;
#[path = "../common/fixtures.rs"]
mod common;
mod config;
mod contract;
mod example_adapter;
mod files;
mod lifecycle;
mod log_codes;
mod losses;
#[cfg(all(feature = "cluster", feature = "kafka"))]
mod metrics;
mod quickstart;
mod reload;
mod routes;
mod running;
mod service;
mod sparkplug;
mod text_files;

/// The time limit of each step of the adapter contract. Here it only ends a hung test.
const CONTRACT_TIMEOUT: std::time::Duration = weida_testkit::TIMEOUT;
