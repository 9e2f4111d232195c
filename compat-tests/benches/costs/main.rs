//! Measures what a feature or a larger size costs, against the same gateway without it.
//!
//! ```text
//! compat-tests/bench costs [--case NAME] [--pairs N] [--json FILE] [--smoke]
//! ```
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/harness.rs"]
mod harness;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]
#[path = "../shared/mosquitto.rs"]
mod mosquitto;

mod commands;
mod messages;
mod plan;
mod readings;

use harness::{BenchResult, Options};

#[tokio::main]
async fn main() -> BenchResult {
    let options = Options::parse(std::env::args().skip(1))?;
    let divisor = if options.is_smoke { 100 } else { 1 };
    let db = tokio::sync::OnceCell::new();
    harness::run(plan::CASES, &options, async |case, contender| {
        Box::pin(plan::run(case.workload, contender, divisor, &db)).await
    })
    .await
}
