//! Rules that no single pattern owns, one module per part of the specification.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod accepted;
mod bounds;
mod companion;
mod frames;
mod loss;
mod outbox;
mod path_reports;
mod patterns;
mod provider;
mod refusals;
mod totals;
mod types;
