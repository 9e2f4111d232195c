//! Benchmarks the gateway with RabbitMQ against clients that do the same work without it, on the
//! same broker.
//!
//! ```text
//! cargo bench -p weida-compat-tests --bench amqp -- \
//!     [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|reference` runs one implementation once: the gateway, or the one that it is
//! compared with.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]

#[path = "../shared/harness.rs"]
mod harness;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/peers.rs"]
mod peers;

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[path = "../mqtt/publisher.rs"]
mod publisher;

mod broker;
mod exchanges;
mod flood;
mod plan;
mod queues;
mod weida_queue;

use broker::Broker;
use harness::{BenchResult, Options};

fn main() -> BenchResult {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    if std::env::args().any(|argument| argument == weida_queue::SERVE_ARGUMENT) {
        return runtime.block_on(weida_queue::serve_published_broker());
    }
    let options = Options::parse(std::env::args().skip(1))?;
    runtime.block_on(async {
        // All cases share one broker, because it is slow to start.
        let broker = Broker::start().await;
        harness::run(plan::CASES, &options, async |case, contender| {
            plan::run(case.workload, contender, &broker, &options).await
        })
        .await
    })
}
