//! weida-zmq beside libzmq and the `zeromq` crate: the same roles, each in a process of its own, in turns.
//!
//! ```text
//! cargo bench -p weida-compat-tests --bench zmq -- [--case NAME] [--pairs N] [--seconds S] [--json FILE] [--smoke]
//! ```
//!
//! `--only ours|peer|third` runs one contender once. `--play ours|third ROLE ENDPOINT BYTES SECONDS` is one role by itself, for a
//! profiler; `libzmq.c` has the same words.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]

#[expect(dead_code, reason = "the child processes generate their own load")]
#[path = "../shared/harness.rs"]
mod harness;

mod idle;
mod ours;
mod plan;
mod players;
mod role;
mod third;

use std::future::Future;
use std::time::Duration;

use harness::{Contender, Options};
use role::Role;

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [flag, words @ ..] = arguments.as_slice()
        && flag == players::FLAG
    {
        return play(words);
    }
    let options = Options::parse(arguments.into_iter())?;
    let players = players::Players::find()?;
    reactor()?.block_on(harness::run(
        plan::CASES,
        &options,
        async |case, contender| plan::run(case.work, contender, &players, &options).await,
    ))
}

/// One role of a library written in Rust. It runs as a task, as the work of a server does.
fn play(words: &[String]) -> Result<(), String> {
    let [who, role, endpoint, bytes, seconds] = words else {
        return Err("--play ours|third ROLE ENDPOINT BYTES SECONDS".to_owned());
    };
    let role = Role::named(role)?;
    let endpoint = endpoint.clone();
    let bytes = bytes.parse().map_err(|error| format!("{bytes}: {error}"))?;
    let seconds = seconds
        .parse()
        .map_err(|error| format!("{seconds}: {error}"))?;
    let window = Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?;
    let measured = match Contender::named(who)? {
        Contender::Ours => finish(async move { ours::play(role, &endpoint, bytes, window).await }),
        Contender::Third => {
            finish(async move { third::play(role, &endpoint, bytes, window).await })
        }
        Contender::Peer => Err("libzmq's roles are implemented in libzmq.c".to_owned()),
    }?;
    println!("{measured}");
    Ok(())
}

fn finish<E: std::fmt::Display + Send + 'static>(
    playing: impl Future<Output = Result<f64, E>> + Send + 'static,
) -> Result<f64, String> {
    let reactor = reactor()?;
    let done = reactor.block_on(reactor.spawn(playing));
    // Whoever still sends is not waited for.
    reactor.shutdown_background();
    done.map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

fn reactor() -> Result<tokio::runtime::Runtime, String> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())
}
