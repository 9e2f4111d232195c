//! Benchmarks the cost of a route, against a direct connection or Mosquitto's own bridge.
//!
//! ```text
//! cargo bench -p weida-compat-tests --bench gateway -- \
//!     [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|reference` runs one contender once.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]

#[path = "../shared/harness.rs"]
mod harness;
#[path = "../shared/mosquitto.rs"]
mod mosquitto;
#[path = "../shared/peers.rs"]
mod peers;

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[path = "../mqtt/publisher.rs"]
mod publisher;

mod devices;
mod http;
mod idle;
mod latency;
mod plan;
mod throughput;

use harness::{BenchResult, Options};

fn main() -> BenchResult {
    let options = Options::parse(std::env::args().skip(1))?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(harness::run(
        plan::CASES,
        &options,
        async |case, contender| plan::run(case.workload, contender, &options).await,
    ))
}
