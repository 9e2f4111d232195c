//! Tests of runtime behaviour that is not specific to one messaging pattern.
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
mod rejections;
mod stats;
mod types;
