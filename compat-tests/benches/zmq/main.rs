//! Benchmarks `weida-zmq` against libzmq and the `zeromq` crate. Each socket runs in its own
//! process.
//!
//! ```text
//! cargo bench -p weida-compat-tests --bench zmq -- \
//!     [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|reference|third` runs one contender once.
//! `--play ours|third ROLE ENDPOINT BYTES SECONDS` runs a single role, for profiling. `libzmq.c`
//! takes the same arguments.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]

#[expect(dead_code, reason = "the child processes generate their own load")]
#[path = "../shared/harness.rs"]
mod harness;

mod idle;
mod ours;
mod plan;
mod programs;
mod role;
mod zeromq_crate;

use std::future::Future;
use std::time::Duration;

use harness::{BenchResult, BoxError, Contender, Options};
use role::Role;

fn main() -> BenchResult {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [flag, role_arguments @ ..] = arguments.as_slice()
        && flag == programs::FLAG
    {
        return run_role(role_arguments);
    }
    let options = Options::parse(arguments.into_iter())?;
    let programs = programs::Programs::build()?;
    new_runtime()?.block_on(harness::run(
        plan::CASES,
        &options,
        async |case, contender| plan::run(case.workload, contender, &programs, &options).await,
    ))
}

/// Runs one role of a Rust library in a spawned task, as a server would.
fn run_role(role_arguments: &[String]) -> BenchResult {
    let [contender, role, endpoint, bytes, seconds] = role_arguments else {
        return Err("--play ours|third ROLE ENDPOINT BYTES SECONDS".into());
    };
    let role = Role::parse(role)?;
    let endpoint = endpoint.clone();
    let bytes = bytes.parse().map_err(|error| format!("{bytes}: {error}"))?;
    let seconds = seconds
        .parse()
        .map_err(|error| format!("{seconds}: {error}"))?;
    let window = Duration::try_from_secs_f64(seconds)?;
    let measured = match Contender::parse(contender)? {
        Contender::Ours => {
            run_spawned(async move { ours::run(role, &endpoint, bytes, window).await })
        }
        Contender::Third => {
            run_spawned(async move { zeromq_crate::run(role, &endpoint, bytes, window).await })
        }
        Contender::Reference => Err("libzmq's roles are implemented in libzmq.c".into()),
    }?;
    println!("{measured}");
    Ok(())
}

fn run_spawned<E: Into<BoxError> + Send + 'static>(
    role: impl Future<Output = Result<f64, E>> + Send + 'static,
) -> BenchResult<f64> {
    let runtime = new_runtime()?;
    let done = runtime.block_on(runtime.spawn(role));
    // Do not wait for senders that are still running.
    runtime.shutdown_background();
    done?.map_err(Into::into)
}

fn new_runtime() -> BenchResult<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(Into::into)
}
