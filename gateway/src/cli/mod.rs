//! Command line: argument types, and one file per command. `[gateway.md 3]`

mod asked;
mod check;
mod dead;
mod demo;
mod http;
mod identity;
mod init;
mod man;
mod passwd;
mod ports;
mod proofs;
mod quickstart;
mod routes;
mod run;
mod status;
mod terminal;
mod version;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, CommandFactory as _, Parser, Subcommand, ValueEnum};

use crate::config::valid::Telemetry;
use crate::config::{Config, Input, Report, load};
use crate::logging::{self, LogFormat};

/// Done, or ready.
pub const OK: u8 = 0;
/// Fatal at run time, or the command could not do its work.
pub const FAILED: u8 = 1;
/// Wrong arguments.
pub const USAGE: u8 = 2;
/// The configuration is refused.
pub const INVALID: u8 = 3;
/// A broker does not let us in.
pub const NO_BROKER: u8 = 6;
/// The gateway can't be reached.
pub const UNREACHABLE: u8 = 7;
/// The gateway runs and isn't ready.
pub const NOT_READY: u8 = 8;

/// Routes messages between MQTT, AMQP, NATS, ZeroMQ and weida.
#[derive(Debug, Parser)]
#[command(
    name = "weida-gateway",
    version,
    arg_required_else_help = true,
    max_term_width = 100
)]
struct Arguments {
    /// Configuration file. Default: `/etc/weida-gateway/gateway.toml`, or `gateway.toml` for
    /// `init`.
    #[arg(
        long,
        short,
        global = true,
        value_name = "FILE",
        env = "WEIDA_GATEWAY_CONFIG"
    )]
    config: Option<PathBuf>,
    /// Log level (error, warn, info, debug, trace) or per-target filter. Overrides the
    /// configuration.
    #[arg(long, global = true, value_name = "LEVEL")]
    log: Option<String>,
    /// Log format. Overrides the configuration.
    #[arg(long, global = true, value_name = "FORMAT")]
    log_format: Option<LogShape>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the gateway in the foreground.
    Run(run::Arguments),
    /// Start a local gateway with a generated configuration and print commands to try.
    Quickstart(quickstart::Arguments),
    /// Generate a configuration for your brokers and test the connections.
    Init(init::Arguments),
    /// Validate the configuration and report all errors and warnings.
    Check(check::Arguments),
    /// Manage the key that identifies this gateway to weida peers.
    Identity(identity::Arguments),
    /// Manage the users in a password file.
    Passwd(passwd::Arguments),
    /// Show the status of a running gateway.
    Status(status::Arguments),
    /// Manage the routes and dead letters of a running gateway.
    Routes(routes::Arguments),
    /// Print a shell completion script.
    Completions(Completions),
    /// Write man pages to a directory.
    Man(man::Arguments),
}

#[derive(Debug, Args)]
struct Completions {
    /// Shell to generate the script for.
    shell: clap_complete::Shell,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogShape {
    Text,
    Json,
}

impl From<LogShape> for LogFormat {
    fn from(shape: LogShape) -> Self {
        match shape {
            LogShape::Text => Self::Text,
            LogShape::Json => Self::Json,
        }
    }
}

/// What commands share of the arguments.
#[derive(Debug, Clone)]
struct Common {
    config: Option<PathBuf>,
    log: Option<String>,
    log_format: Option<LogFormat>,
}

/// Runs the command that the arguments of this process name.
#[must_use]
pub fn main() -> ExitCode {
    if let Some(code) = version::asked(std::env::args_os().skip(1)) {
        return ExitCode::from(code);
    }
    let arguments = Arguments::parse();
    let common = Common {
        config: arguments.config,
        log: arguments.log,
        log_format: arguments.log_format.map(LogFormat::from),
    };
    let code = match arguments.command {
        Command::Run(run) => run::run(&common, &run),
        Command::Quickstart(quickstart) => quickstart::run(&common, &quickstart),
        Command::Init(init) => init::run(&common, &init),
        Command::Check(check) => check::run(&common, &check),
        Command::Identity(identity) => identity::run(&common, &identity),
        Command::Passwd(passwd) => passwd::run(&common, &passwd),
        Command::Status(status) => status::run(&common, &status),
        Command::Routes(routes) => routes::run(&common, &routes),
        Command::Man(man) => man::run(&man),
        Command::Completions(Completions { shell }) => completions(shell),
    };
    ExitCode::from(code)
}

fn completions(shell: clap_complete::Shell) -> u8 {
    let mut command = Arguments::command();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "weida-gateway", &mut script);
    terminal::out_bytes(&script)
}

/// Where the configuration stands when nobody says so.
const DEFAULT_FILE: &str = "/etc/weida-gateway/gateway.toml";
/// Where it stands when a quickstart runs in the data folder of the image and the packages.
const TRIED_FILE: &str = "/var/lib/weida-gateway/gateway.toml";

impl Common {
    /// `--config`, else `WEIDA_GATEWAY_CONFIG`, else the place of the packages.
    fn file(&self) -> PathBuf {
        self.config
            .clone()
            .unwrap_or_else(|| PathBuf::from(DEFAULT_FILE))
    }

    /// The same for commands that ask a gateway that runs: where nothing was configured, something may be tried out.
    fn running_file(&self) -> PathBuf {
        let tried = Path::new(TRIED_FILE);
        match self.config {
            None if !Path::new(DEFAULT_FILE).exists() && tried.exists() => tried.to_owned(),
            _ => self.file(),
        }
    }

    /// What `--config` names; the environment is no argument.
    fn named_file(&self) -> Option<&Path> {
        let from_environment = std::env::var_os("WEIDA_GATEWAY_CONFIG").map(PathBuf::from);
        self.config
            .as_deref()
            .filter(|file| Some(*file) != from_environment.as_deref())
    }

    /// Starts logging as the arguments say, else as the configuration says.
    fn start_logging(&self, telemetry: &Telemetry) -> Result<(), u8> {
        let level = self.log.as_deref().unwrap_or(&telemetry.level);
        let filter = logging::parse_filter(level).map_err(|error| {
            terminal::fail_with(format!("--log: {error}"));
            USAGE
        })?;
        let format = self.log_format.unwrap_or(telemetry.format);
        logging::limit(telemetry.lines_per_second);
        logging::start(filter, format).map_err(|error| {
            terminal::fail(&error);
            FAILED
        })?;
        if self.log.is_some() {
            logging::fix();
        }
        Ok(())
    }

    /// The checked configuration with what is worth a warning, or the exit code after saying why not.
    fn load(&self) -> Result<(Config, Report), u8> {
        load(&Input::from_process(self.file())).map_err(|report| {
            terminal::report(&report);
            INVALID
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arguments_are_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn the_commands_of_the_book_are_understood() {
        let calls = weida_testkit::book::calls("weida-gateway").unwrap();
        assert!(calls.len() >= 6, "{calls:?}");
        for (place, words) in calls {
            if let Err(error) = Arguments::try_parse_from(&words) {
                // Help and version are errors that go to stdout.
                assert!(!error.use_stderr(), "{place}: {words:?}: {error}");
            }
        }
    }
}
