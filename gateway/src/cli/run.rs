//! `run`: checks the configuration, then runs it in the foreground until a signal drains it. `[gateway.md 3, 7]`

use std::time::Duration;

use clap::Args;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::{Common, FAILED, INVALID, terminal};
use crate::adapters;
use crate::config::{Config, Input, load_for};
use crate::sockets::Sockets;
use crate::supervisor::{self, ExitReport, Given, Manager, Started};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Start even if the configured limits add up to more memory than is available.
    #[arg(long)]
    allow_overcommit: bool,
}

pub(super) fn run(common: &Common, arguments: &Arguments) -> u8 {
    let mut input = Input::from_process(common.file());
    input.allow_overcommit = arguments.allow_overcommit;
    let (config, report) = match load_for(&input, adapters::refused) {
        Ok(loaded) => loaded,
        Err(report) => {
            terminal::report(&report);
            return INVALID;
        }
    };
    if let Err(code) = common.start_logging(&config.telemetry) {
        return code;
    }
    for warning in report.findings() {
        tracing::warn!(code = warning.code, path = %warning.path, line = warning.line, "{}", warning.message);
    }
    // While there is one thread.
    let given = Given {
        sockets: Sockets::from_environment(),
        manager: Manager::from_environment(),
    };
    let runtime = match runtime(&config) {
        Ok(runtime) => runtime,
        Err(code) => return code,
    };
    let stop = CancellationToken::new();
    let running = supervisor::start_given(config, given, stop, |_: Started| {});
    finish(&to_end(runtime, running))
}

/// The executor of the process.
pub(super) fn runtime(config: &Config) -> Result<Runtime, u8> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if config.gateway.worker_threads > 0 {
        builder.worker_threads(config.gateway.worker_threads);
    }
    builder.enable_all().build().map_err(|error| {
        terminal::fail_with(format!("failed to start the async runtime: {error}"));
        FAILED
    })
}

/// What threads that wait for a file have when everything else has ended.
const LAST_FILES: Duration = Duration::from_millis(500);

/// Runs it, and ends the runtime with it: a thread that waits for a file system that hangs keeps no process from ending.
pub(super) fn to_end<T>(runtime: Runtime, running: impl Future<Output = T>) -> T {
    let _log = crate::logging::Background::start();
    let ended = runtime.block_on(running);
    runtime.shutdown_timeout(LAST_FILES);
    ended
}

/// The exit code of a run; why it did not start is said here when no log says it.
pub(super) fn finish(report: &ExitReport) -> u8 {
    // The log goes to the same place and has said it, unless it is switched off.
    if let Some(reason) = report
        .reason
        .as_ref()
        .filter(|_| !tracing::enabled!(tracing::Level::ERROR))
    {
        terminal::fail_with(reason);
    }
    report.exit.code()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A drain that went well ends the process, whatever still waits for a file.
    #[test]
    fn gateway_7_3_a_file_that_hangs_does_not_keep_the_process() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let (hangs, never) = std::sync::mpsc::channel::<()>();
        let ended = to_end(runtime, async move {
            drop(tokio::task::spawn_blocking(move || never.recv()));
            7
        });
        assert_eq!(ended, 7);
        drop(hangs);
    }
}
