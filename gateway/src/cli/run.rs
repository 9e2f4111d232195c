//! `run`: loads the configuration and runs the gateway until it receives a signal.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::{Exit, GlobalArgs, config_input, serving, terminal};
use crate::batching;
use crate::config::{Config, ConfigSource, Diagnostics, load_files, load_for_start};
use crate::process::sockets::Sockets;
use crate::process::{ExitReport, ExitStatus, Inherited, ServiceManager, Started};

/// Is set for a gateway that has restarted itself. Its standard input has the files and the snapshot
/// of the [`ConfigSource`] as JSON.
const RESTARTED: &str = "WEIDA_RESTARTED";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Start even if the configured limits add up to more memory than is available.
    #[arg(long)]
    allow_overcommit: bool,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let mut input = config_input(global.file());
    input.allow_overcommit = arguments.allow_overcommit;
    let files =
        std::env::var_os(RESTARTED).and_then(|_| serde_json::from_reader(io::stdin().lock()).ok());
    let loaded = match files {
        Some((files, snapshot)) => load_files(&input, files, &snapshot, Diagnostics::default()),
        None => load_for_start(&input, None),
    };
    let (config, report) = loaded.map_err(|errors| terminal::invalid(&errors))?;
    global.start_logging(&config.telemetry)?;
    serving::announce(&input.file);
    for warning in report.iter() {
        tracing::warn!(
            code = warning.code, path = %warning.path, line = warning.line,
            "{}", warning.message
        );
    }
    let environment = Vec::from_iter(std::env::vars_os());
    // Reading the inherited sockets and the service manager's settings modifies the environment,
    // which is only safe while there is one thread.
    let inherited = Inherited {
        sockets: Sockets::from_environment(),
        manager: ServiceManager::from_environment(),
    };
    let runtime = runtime(&config)?;
    let stop = CancellationToken::new();
    let running = crate::start_with(config, inherited, stop, |started: Started| {
        serving::announce_admin(started.admin);
    });
    let report = block_on(runtime, running);
    if let (ExitStatus::Rejoin, Some(active)) = (report.exit, &report.active) {
        let Err(error) = restart(environment, active);
        terminal::fail_with(format!("failed to restart: {error}"));
    }
    Ok(finish(&report))
}

/// Replaces the process with a new one that has the same ID and arguments. It gets the active
/// configuration, because the files may hold an edit that was refused, or that is not finished.
fn restart(
    environment: Vec<(OsString, OsString)>,
    active: &ConfigSource,
) -> io::Result<Infallible> {
    let mut input = anonymous_file()?;
    input.write_all(&serde_json::to_vec(&(&active.files, &active.snapshot))?)?;
    input.rewind()?;
    // The file may have been deleted by an upgrade.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command.args(std::env::args_os().skip(1)).envs(environment);
    command.env(RESTARTED, "1").stdin(input);
    // The inherited sockets have been closed.
    Err(command.env_remove("LISTEN_FDS").exec())
}

#[cfg(target_os = "linux")]
fn anonymous_file() -> io::Result<File> {
    use rustix::fs::{MemfdFlags, memfd_create};
    Ok(memfd_create("configuration", MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn anonymous_file() -> io::Result<File> {
    tempfile::tempfile()
}

/// Creates the async runtime.
pub(super) fn runtime(config: &Config) -> Result<Runtime, Exit> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if config.gateway.worker_threads.get() > 0 {
        builder.worker_threads(config.gateway.worker_threads.get());
    }
    let wait_for_batch = batching::before_park(config.gateway.batch_delay.get());
    builder
        .thread_stack_size(weida_expr::THREAD_STACK_BYTES)
        .on_thread_park(move || {
            weida_expr::release_document();
            wait_for_batch();
        })
        .enable_all()
        .build()
        .map_err(|error| terminal::fail_with(format!("failed to start the async runtime: {error}")))
}

/// How long blocking file operations may continue after the gateway has stopped.
const BLOCKING_GRACE: Duration = Duration::from_millis(500);

/// Runs a future and shuts the runtime down, even if a thread hangs on the file system.
pub(super) fn block_on<T>(runtime: Runtime, running: impl Future<Output = T>) -> T {
    let _log = crate::telemetry::logging::BackgroundWriter::start();
    let output = runtime.block_on(running);
    runtime.shutdown_timeout(BLOCKING_GRACE);
    output
}

/// Returns the exit code of a run, and prints a startup error that was not logged.
pub(super) fn finish(report: &ExitReport) -> Exit {
    if let Some(reason) = &report.reason
        && !tracing::enabled!(tracing::Level::ERROR)
    {
        terminal::fail_with(reason);
    }
    Exit::from(report.exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hanging_file_operation_does_not_delay_the_exit() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let (unblock, blocked) = std::sync::mpsc::channel::<()>();
        let output = block_on(runtime, async move {
            drop(tokio::task::spawn_blocking(move || blocked.recv()));
            7
        });
        assert_eq!(output, 7);
        drop(unblock);
    }
}
