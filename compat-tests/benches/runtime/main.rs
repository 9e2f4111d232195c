//! Benchmarks this runtime against the released `weida` crate, with the raw transport as a
//! baseline.
//!
//! ```text
//! compat-tests/bench runtime [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|reference|third` runs one contender once. `--operations N` runs a fixed number of
//! operations, for profiling.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]
#![expect(
    clippy::duplicate_mod,
    reason = "one set of cases, once per implementation"
)]

use std::time::Duration;

use weida_testkit::load::RunLength;

mod baseline;
#[path = "../shared/harness.rs"]
mod harness;
mod idle;
mod plan;

use harness::{BenchResult, Contender, Options};

#[path = "."]
mod ours {
    use ::weida as imp;
    #[path = "cases.rs"]
    pub(crate) mod cases;
}

#[path = "."]
mod released {
    use ::weida_published as imp;
    #[path = "cases.rs"]
    pub(crate) mod cases;
}

/// The size of each run.
#[derive(Debug, Clone, Copy)]
struct RunSize {
    window: Duration,
    /// The time window, or a fixed number of operations for profiling.
    length: RunLength,
    /// Whether the stream case sends a full 1 GiB. Otherwise it stops after the window.
    whole_stream: bool,
    /// Number of idle connections, and maximum number of subscribers.
    connections: usize,
}

fn main() -> BenchResult {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    let idle = match arguments.first() {
        Some(first) if first == idle::FLAG => {
            arguments.remove(0);
            let name = arguments.drain(..1.min(arguments.len())).next();
            Some(Contender::parse(&name.unwrap_or_default())?)
        }
        _ => None,
    };
    let options = Options::parse(arguments.into_iter())?;
    let run_size = RunSize {
        window: options.window,
        length: options.length(),
        whole_stream: options.window >= Duration::from_secs(3),
        connections: if options.is_smoke { 16 } else { 256 },
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        if let Some(contender) = idle {
            println!("{}", idle::measure(contender, run_size.connections).await?);
            return Ok(());
        }
        let sample = async |case: &harness::Case<plan::Workload>, contender| {
            plan::run(case.workload, contender, run_size)
                .await
                .map(Some)
        };
        harness::run(plan::CASES, &options, sample).await
    })
}
