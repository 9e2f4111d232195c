//! Compares an active/standby cluster with nats-server's own MQTT listener, on three servers with
//! three replicas. Then prints the costs of a device, a reading and a command with 1, 2 and 4
//! independent gateways behind HAProxy, and the rate of 1 to 8 workers that share a source.
//!
//! ```text
//! compat-tests/bench cluster [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--case costs` and `--case workers` print only that table. `--operations N` sets the number of
//! idle clients. The fleet has half as many devices.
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
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../routes/nats.rs"]
mod nats;

mod cluster;
mod costs;
mod devices;
mod plan;
mod traffic;
mod workers;

use harness::{BenchResult, Options};

#[tokio::main]
async fn main() -> BenchResult {
    // Fewer rounds than the other benchmarks, because each starts two clusters.
    let defaults = ["--pairs", "3"].map(String::from);
    let options = Options::parse(defaults.into_iter().chain(std::env::args().skip(1)))?;
    let sizes = plan::Sizes::new(&options);
    let case = options.case.as_deref();
    let compare = Box::pin(async {
        if matches!(case, Some("costs" | "workers")) {
            return Ok(());
        }
        let mut sampler = plan::Sampler::new(sizes);
        harness::run(plan::CASES, &options, async |case, contender| {
            sampler.sample(case.workload, contender).await
        })
        .await
    });
    let costs = Box::pin(async {
        match case {
            None | Some("costs") => costs::print(sizes).await,
            Some(_) => Ok(()),
        }
    });
    let workers = Box::pin(async {
        match case {
            None | Some("workers") => workers::print(sizes).await,
            Some(_) => Ok(()),
        }
    });
    // A smoke run mostly waits for the servers to elect leaders.
    if options.is_smoke {
        return tokio::try_join!(compare, costs, workers).map(drop);
    }
    compare.await?;
    costs.await?;
    workers.await
}
