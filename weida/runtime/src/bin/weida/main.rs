//! The `weida` command: send, request, subscribe, talk, ask around and serve from a shell. Payload goes to stdout, everything else to stderr.

mod args;
mod bench;
mod body;
mod client;
mod dish;
mod exit;
mod framing;
mod lines;
mod measure;
mod pair;
mod ping;
mod place;
mod request;
mod send;
mod serve;
mod sub;
mod survey;
mod text;

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use tracing_subscriber::EnvFilter;

use crate::args::{Args, Command};
use crate::exit::Failure;
use crate::text::tell;

fn main() -> ExitCode {
    let args = Args::parse();
    logging(args.verbose);
    let result = match &args.command {
        Command::Completions { shell } => {
            // Into memory first: the generator panics when its output is closed.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Args::command(), "weida", &mut script);
            text::to_stdout(&script)
        }
        command => run(command),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            tell!("weida: {failure}");
            ExitCode::from(failure.code())
        }
    }
}

fn run(command: &Command) -> Result<(), Failure> {
    let reactor = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::io("start the Tokio runtime", error))?;
    let result = reactor.block_on(async {
        match command {
            Command::Send(args) => send::run(args).await,
            Command::Request(args) => request::run(args).await,
            Command::Sub(args) => sub::run(args).await,
            Command::Dish(args) => dish::run(args).await,
            Command::Pair(args) => pair::run(args).await,
            Command::Survey(args) => survey::run(args).await,
            Command::Ping(args) => ping::run(args).await,
            Command::Bench(args) => bench::run(args).await,
            Command::Serve(args) => serve::run(args).await,
            Command::Completions { .. } => Ok(()),
        }
    });
    // A read of stdin that is still blocked must not keep the process.
    reactor.shutdown_background();
    result
}

/// Diagnostics on stderr: what `-v` asks for, else what `RUST_LOG` does, else warnings.
fn logging(verbose: u8) {
    let (level, wrong) = match (verbose, std::env::var("RUST_LOG")) {
        (0, Ok(asked)) if !asked.is_empty() => match EnvFilter::try_new(&asked) {
            Ok(filter) => (filter, None),
            Err(error) => (EnvFilter::new("warn"), Some(error)),
        },
        (0, _) => (EnvFilter::new("warn"), None),
        (1, _) => (EnvFilter::new("weida=debug,warn"), None),
        (_, _) => (EnvFilter::new("weida=trace,debug"), None),
    };
    tracing_subscriber::fmt()
        .with_env_filter(level)
        .with_writer(std::io::stderr)
        // Told on stderr as well, and a panic where that cannot be written.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        .init();
    if let Some(error) = wrong {
        tell!("weida: RUST_LOG is ignored: {error}");
    }
}
