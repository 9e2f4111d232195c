//! Compares the link between two gateways with Mosquitto's bridge and a NATS leaf node, on emulated
//! lines. Then prints the memory of a hub with 1 000 sites, and their return after its restart.
//!
//! ```text
//! compat-tests/bench links [--case NAME] [--pairs N] [--json FILE] [--smoke]
//! ```
//!
//! `--case fleet` runs only the hub, and `--operations N` sets its number of sites. The lines need
//! `unshare`, `ip` and `/dev/net/tun`. A smoke run uses loopback instead.
//! `--case crowd` measures the healthy sites of a hub whose other sites flood, are refused or absent.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/harness.rs"]
mod harness;

mod contenders;
mod crowd;
mod fleet;
mod line;
mod plan;

use harness::{BenchResult, Options};

#[tokio::main]
async fn main() -> BenchResult {
    let defaults = ["--pairs", "3"].map(String::from);
    let options = Options::parse(defaults.into_iter().chain(std::env::args().skip(1)))?;
    let case = options.case.as_deref();
    if !matches!(case, Some("fleet" | "crowd")) {
        let cases = if options.is_smoke {
            &plan::CASES[..1]
        } else {
            line::enter_namespace()?;
            plan::CASES
        };
        harness::run(cases, &options, async |case, contender| {
            Box::pin(plan::sample(case.workload, contender, options.is_smoke))
                .await
                .map(Some)
        })
        .await?;
    }
    if matches!(case, None | Some("fleet")) {
        let default = if options.is_smoke { 10 } else { 1000 };
        fleet::print(options.operations.unwrap_or(default)).await?;
    }
    if matches!(case, None | Some("crowd")) {
        crowd::print(options.is_smoke).await?;
    }
    Ok(())
}
