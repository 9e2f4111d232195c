//! A message gateway that routes between brokers, clients and weida peers.
//!
//! The gateway connects to existing brokers, accepts clients on its own listeners, and moves
//! messages along the routes in its configuration file. To try it, run
//! `weida-gateway quickstart --demo`.
//!
//! This library exists for the `weida-gateway` binary and its tests, and its Rust API is not
//! stable. The stable interfaces are the command line, the configuration file, the admin API and
//! the metrics.
//!
//! `docs/reference/glossary.md` in the repository defines the project's terms.
//!
//! # Modules
//!
//! Each module uses only those above it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `allocator` | Returns free memory to the kernel |
//! | `hints` | Adds `--config` and other options to printed commands |
//! | `names` | Checks the names of the configuration's tables, and references to them |
//! | [`plan`] | Turns the `[[route]]` tables into plans: guarantees, defaults and the memory budget |
//! | [`config`] | Loads and checks the configuration |
//! | [`telemetry`] | Logs, traces and the audit log |
//! | [`storage`] | Spools and dead letters, and the log that holds them |
//! | [`route`] | The running routes: their rules, taps, replays and moves |
//! | [`monitor`] | The observable state of the process: rates, alarms, events and readiness |
//! | [`topology`] | Builds, reloads, supervises and drains routes and components |
//! | [`admin`] | The admin API and the dashboard |
//! | [`process`] | Startup, signals, systemd, memory and identity |
//! | `cluster` | Active/standby operation. Needs the feature `cluster`. |
//! | `launch` | [`start`], which runs a gateway alone or in its cluster |
//! | [`registry`] | The list of protocols |
//! | [`cli`] | The command line |
//!
//! # How a message is routed
//!
//! 1. The source's component gets a [`SourceHandle`](weida_engine::SourceHandle) from its
//!    [`ComponentContext`](weida_engine::ComponentContext) and pushes the message into it.
//! 2. The route's rules check the message for loops, size and conditions.
//! 3. The route's [`Engine`](weida_engine::Engine) queues it, and the destination's component takes
//!    it from a [`SinkHandle`](weida_engine::SinkHandle). A route between two other protocols does
//!    not pass through weida.
//! 4. The component reports the outcome. The engine retries the message, dead-letters it, or has
//!    the source acknowledge it.

pub mod admin;
mod allocator;
mod batching;
pub mod cli;
#[cfg(feature = "cluster")]
pub mod cluster;
pub mod config;
mod hints;
mod launch;
pub mod monitor;
mod names;
pub mod plan;
pub mod process;
pub mod registry;
pub mod route;
pub mod storage;
pub mod telemetry;
pub mod topology;

pub use self::launch::{start, start_with};
