//! Benchmarks the gateway's MQTT listener against Mosquitto and rumqttd, with the same client and
//! messages.
//!
//! ```text
//! cargo bench -p weida-compat-tests --bench mqtt -- \
//!     [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|reference|third` runs one contender once.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]

#[path = "../shared/harness.rs"]
mod harness;
#[path = "../shared/mosquitto.rs"]
mod mosquitto;

mod bare;
mod broker;
mod client;
mod exchange;
mod fleet;
mod idle;
mod into_weida;
mod plan;
mod publisher;
mod rumqttd;
mod storm;

use harness::{BenchResult, Options};

fn main() -> BenchResult {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments
        .first()
        .is_some_and(|first| first == rumqttd::FLAG)
    {
        return rumqttd::serve(arguments.get(1).map_or("", String::as_str));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    if let [flag, address] = &*arguments
        && flag == bare::FLAG
    {
        let served = runtime.block_on(bare::serve(address));
        return served.map_err(Into::into);
    }
    let options = Options::parse(arguments.into_iter())?;
    let mut fleets = plan::FleetResults::default();
    runtime.block_on(harness::run(
        plan::CASES,
        &options,
        async |case, contender| plan::run(case.workload, contender, &options, &mut fleets).await,
    ))
}
