//! Measures how much of a slow line a backlog uses for payload, for each protocol and direction.
//!
//! ```text
//! compat-tests/bench lines [--case NAME] [--pairs N] [--json FILE] [--smoke]
//! ```
//!
//! `--operations N` sets the number of messages. A smoke run leaves out RabbitMQ and Kafka.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/harness.rs"]
mod harness;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/mosquitto.rs"]
mod mosquitto;

mod brokers;
mod plan;

use harness::{BenchResult, Contender, Options};

#[tokio::main]
async fn main() -> BenchResult {
    // The line determines the result, so one round is enough.
    let defaults = ["--pairs", "1"].map(String::from);
    let options = Options::parse(defaults.into_iter().chain(std::env::args().skip(1)))?;
    let (cases, messages) = if options.is_smoke {
        (&plan::CASES[..plan::SMOKE_CASES], 3)
    } else {
        (plan::CASES, options.operations.unwrap_or(plan::MESSAGES))
    };
    let brokers = brokers::SharedBrokers::default();
    harness::run(cases, &options, async |case, contender| match contender {
        Contender::Ours => Box::pin(plan::drain(case.workload, messages, &brokers))
            .await
            .map(Some),
        Contender::Reference => Ok(Some(plan::LINE_KBITS)),
        Contender::Third => Ok(None),
    })
    .await
}
