//! Measures a route's CPU time per message, as a ratio to a reference in the same run.
//!
//! ```text
//! compat-tests/bench routes [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|reference` runs one contender once.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[path = "../shared/harness.rs"]
mod harness;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/mosquitto.rs"]
mod mosquitto;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/peers.rs"]
mod peers;

mod brokers;
mod kafka;
mod listener;
mod load;
mod nats;
mod plan;
mod rabbit;

use harness::{BenchResult, Options};

fn main() -> BenchResult {
    let options = Options::parse(std::env::args().skip(1))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let mut mq_bridge = brokers::MqBridge::new(options.is_smoke);
    let shared = brokers::SharedBrokers::default();
    runtime.block_on(harness::run(
        plan::CASES,
        &options,
        async |case, contender| {
            let sample = plan::run(
                case.workload,
                contender,
                options.length(),
                &mut mq_bridge,
                &shared,
            );
            Box::pin(sample).await
        },
    ))
}
