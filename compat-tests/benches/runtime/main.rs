//! Our runtime, the published one, and the bare transport as the limit of both: same cases, one process, in turns.
//!
//! ```text
//! cargo bench -p weida-compat-tests --bench runtime -- [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|peer|third` runs one contender once, and `--operations N` so many operations, for a profiler.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]
#![expect(clippy::unwrap_used, reason = "a failed step ends the benchmark")]
#![expect(
    clippy::duplicate_mod,
    reason = "one set of cases, once per implementation"
)]

use std::time::Duration;

use weida_testkit::load::Length;

#[path = "../shared/harness.rs"]
mod harness;
mod idle;
mod limit;
mod plan;

use harness::{Contender, Options};

#[path = "."]
mod ours {
    use ::weida as imp;
    #[path = "cases.rs"]
    pub(crate) mod cases;
}

#[path = "."]
mod published {
    use ::weida_published as imp;
    #[path = "cases.rs"]
    pub(crate) mod cases;
}

/// How much of a case is run.
#[derive(Debug, Clone, Copy)]
struct Plan {
    window: Duration,
    /// The window, or a number of operations for a profiler to divide by.
    length: Length,
    /// The figure of the one-way stream is of 1 GiB; a short run measures what it has time for.
    whole_stream: bool,
    /// Connections that lie idle, subscribers that receive.
    wide: usize,
}

fn main() -> Result<(), String> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    let idle = match arguments.first() {
        Some(first) if first == idle::FLAG => {
            arguments.remove(0);
            let who = arguments.drain(..1.min(arguments.len())).next();
            Some(Contender::named(&who.unwrap_or_default())?)
        }
        _ => None,
    };
    let options = Options::parse(arguments.into_iter())?;
    let plan = Plan {
        window: options.window,
        length: options.length(),
        whole_stream: options.window >= Duration::from_secs(3),
        wide: if options.is_smoke { 16 } else { 256 },
    };
    let reactor = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    reactor.block_on(async {
        if let Some(contender) = idle {
            println!("{}", idle::measure(contender, plan.wide).await?);
            return Ok(());
        }
        let sample = async |case: &harness::Case<plan::Work>, contender| {
            plan::run(case.work, contender, plan).await.map(Some)
        };
        harness::run(plan::CASES, &options, sample).await
    })
}
