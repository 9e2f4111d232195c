//! The `weida` command-line tool: sends, receives and benchmarks messages. Payloads go to stdout
//! and everything else to stderr.

mod args;
mod bench;
mod body;
mod client;
mod consume;
mod dish;
mod exec;
mod exit;
mod framing;
mod keygen;
mod lines;
mod listen_addr;
mod measure;
mod output;
mod pair;
mod ping;
mod pipe;
mod request;
mod send;
mod serve;
mod signal;
mod sub;
mod survey;
mod text;

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use tracing_subscriber::EnvFilter;

use crate::args::{Args, Command};
use crate::exit::CliError;
use crate::text::status;

fn main() -> ExitCode {
    let args = Args::parse();
    init_logging(args.verbose);
    let result = match &args.command {
        Command::Completions { shell } => {
            // Generate into a buffer, because the generator panics if its output is closed.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Args::command(), "weida", &mut script);
            output::to_stdout(&script)
        }
        Command::Keygen { file } => keygen::run(file),
        command => run(command),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The program at the end of the pipe, such as `head`, wants no more messages.
        Err(failure) if failure.is_closed_pipe() && is_lossy(&args.command) => ExitCode::SUCCESS,
        Err(failure) => {
            status!("weida: {failure}");
            ExitCode::from(failure.code())
        }
    }
}

/// Returns whether the command prints messages that it would miss anyway after it has ended.
const fn is_lossy(command: &Command) -> bool {
    matches!(command, Command::Sub(_) | Command::Dish(_))
}

fn run(command: &Command) -> Result<(), CliError> {
    // A subscriber has one connection, and would spend most of its time waking other threads.
    let mut builder = if matches!(command, Command::Sub(_)) {
        tokio::runtime::Builder::new_current_thread()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };
    let runtime = builder
        .enable_all()
        .build()
        .map_err(|error| CliError::io("start the Tokio runtime", error))?;
    let result = runtime.block_on(async {
        match command {
            Command::Send(args) => send::run(args).await,
            Command::Request(args) => request::run(args).await,
            Command::Sub(args) => sub::run(args).await,
            Command::Consume(args) => consume::run(args).await,
            Command::Dish(args) => dish::run(args).await,
            Command::Pair(args) => pair::run(args).await,
            Command::Survey(args) => survey::run(args).await,
            Command::Ping(args) => ping::run(args).await,
            Command::Bench(args) => bench::run(args).await,
            Command::Serve(args) => serve::run(args).await,
            Command::Keygen { .. } | Command::Completions { .. } => Ok(()),
        }
    });
    // Do not wait for a blocked read of stdin.
    runtime.shutdown_background();
    result
}

/// Initializes logging to stderr. `-v` takes precedence over `RUST_LOG`; the default level is
/// `warn`.
fn init_logging(verbose: u8) {
    let (level, parse_error) = match (verbose, std::env::var("RUST_LOG")) {
        (0, Ok(directives)) if !directives.is_empty() => match EnvFilter::try_new(&directives) {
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
        // Internal errors are printed with `eprintln!`, which panics if stderr is closed.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        .init();
    if let Some(error) = parse_error {
        status!("weida: RUST_LOG is ignored: {error}");
    }
}
