//! The command line: the arguments that all commands share, and one module per command.
//!
//! A function that returns `Err(code)` has printed the error, and `code` is the exit code.

mod admin_client;
mod backup;
mod bans;
mod bridge;
mod check;
#[cfg(feature = "cluster")]
mod cluster_command;
mod dead_letter;
#[cfg(feature = "demo")]
mod demo;
mod draft;
mod exit;
mod file_changes;
mod help;
mod http;
mod identity;
mod idle;
mod import;
mod init;
mod man;
mod ownership;
mod passwd;
mod ports;
mod publish;
mod queues;
mod reload;
mod retire;
mod route_test;
mod routes;
mod run;
mod screen;
mod serving;
mod sessions;
mod sites;
mod spool;
mod status;
mod store;
mod store_dispatch;
mod tap;
mod tap_record;
mod terminal;
mod version;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use self::exit::Exit;
use crate::config::{
    Config, ConfigInput, DEFAULT_FILE, IMAGE_VARIABLE, LogFormat, SYSTEM_DATA_DIR, SYSTEM_FILE,
    Telemetry, admin_location, is_service_file, load_offline, parse_log_filter,
};
use crate::telemetry::logging;
use crate::{hints, registry};

/// The default data directory of `quickstart`.
const QUICKSTART_DATA_DIR: &str = "weida-gateway-data";
/// The heading in `--help` of the options that every command has.
const GLOBAL_OPTIONS: &str = "Global options";
/// The heading in `--help` of the options that select a running gateway.
const CONNECTION_OPTIONS: &str = "Connection options";

#[derive(Debug, Parser)]
#[command(
    name = "weida-gateway",
    about,
    version,
    arg_required_else_help = true,
    max_term_width = 100
)]
struct Arguments {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

// The arguments that all commands share. A doc comment would replace the program's description.
#[derive(Debug, Clone, Args)]
struct GlobalArgs {
    /// Configuration file. Default: `./gateway.toml`, or else `/etc/weida-gateway/gateway.toml`.
    /// All commands except `run` also find the file of `quickstart` in `./weida-gateway-data`.
    #[arg(
        long,
        short,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        value_name = "FILE",
        env = "WEIDA_GATEWAY_CONFIG"
    )]
    config: Option<PathBuf>,
    /// Log level (error, warn, info, debug, trace) or per-target filter. Overrides the
    /// configuration.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "LEVEL")]
    log: Option<String>,
    /// Log format (text, json). Overrides the configuration.
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    log_format: Option<LogFormat>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the gateway in the foreground.
    Run(run::Arguments),
    /// Forward messages from one broker to another, without a configuration file.
    Bridge(Box<bridge::Arguments>),
    /// Start a local gateway with a generated configuration and print commands to try.
    #[cfg(feature = "demo")]
    Quickstart(demo::quickstart::Arguments),
    /// Find your brokers, ask what should go where, and write a configuration.
    Init(init::Arguments),
    /// Convert another program's configuration, print it, and list what was not converted.
    Import(import::Arguments),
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
    /// Watch the messages of a route, with their outcomes.
    Tap(tap::Arguments),
    /// Send a test message through a route and report its outcome.
    Publish(publish::Arguments),
    /// List or purge the weida queues and durable subscriptions of a running gateway.
    Queues(queues::Arguments),
    /// Export, move or discard the stored messages of removed and disabled routes.
    Spool(spool::Arguments),
    /// Inspect, verify, repair, back up or restore the store.
    Store(store::Arguments),
    /// List, end or delete the client sessions of a running gateway.
    Sessions(sessions::Arguments),
    /// List the sites of a hub and the unknown keys that have called, or add or remove a site.
    Sites(sites::Arguments),
    /// List, add or remove the bans of a running gateway.
    Bans(bans::Arguments),
    /// Show a gateway's role in its cluster, or move a store into the cluster.
    #[cfg(feature = "cluster")]
    Cluster(cluster_command::Arguments),
    /// Reload the configuration of a running gateway.
    Reload(reload::Arguments),
    /// Make a gateway deliver what it holds and leave the rest to others, to remove it.
    Retire(retire::Arguments),
    /// Wait for SIGTERM, to keep a container running while you restore or repair its store.
    Idle,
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

/// Parses the arguments of this process and runs the command.
#[must_use]
pub fn main() -> ExitCode {
    if let Some(code) = version::handle(std::env::args_os().skip(1)) {
        return ExitCode::from(code);
    }
    let matches = help::grouped(Arguments::command()).get_matches();
    let Arguments { global, command } =
        Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    global.configure_hints();
    let result = match command {
        Command::Run(run) => run::run(&global, &run),
        Command::Bridge(bridge) => bridge::run(&global, &bridge),
        #[cfg(feature = "demo")]
        Command::Quickstart(quickstart) => demo::quickstart::run(&global, &quickstart),
        Command::Init(init) => init::run(&global, &init),
        Command::Import(import) => import::run(&import),
        Command::Check(check) => Ok(check::run(&global, &check)),
        Command::Identity(identity) => identity::run(&global, &identity),
        Command::Passwd(passwd) => passwd::run(&global, &passwd),
        Command::Status(status) => status::run(&global, &status),
        Command::Routes(routes) => routes::run(&global, &routes),
        Command::Tap(tap) => tap::run(&global, &tap),
        Command::Publish(publish) => publish::run(&global, &publish),
        Command::Store(store) => store_dispatch::run(&global, &store),
        Command::Queues(queues) => queues::run(&global, &queues),
        Command::Spool(spool) => spool::run(&global, &spool),
        Command::Sites(sites) => sites::run(&global, &sites),
        Command::Bans(bans) => bans::run(&global, &bans),
        #[cfg(feature = "cluster")]
        Command::Cluster(cluster) => cluster_command::run(&global, &cluster),
        Command::Sessions(sessions) => sessions::run(&global, &sessions),
        Command::Reload(reload) => reload::run(&global, &reload),
        Command::Retire(retire) => retire::run(&global, &retire),
        Command::Idle => Ok(idle::run()),
        Command::Man(man) => Ok(man::run(&man)),
        Command::Completions(Completions { shell }) => Ok(completions(shell)),
    };
    ExitCode::from(result.unwrap_or_else(|code| code))
}

fn completions(shell: clap_complete::Shell) -> Exit {
    let mut command = Arguments::command();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "weida-gateway", &mut script);
    terminal::out_bytes(&script)
}

/// Returns the loader's input for `file`, with this process's environment and all adapters.
fn config_input(file: PathBuf) -> ConfigInput {
    ConfigInput::from_process(file, registry::adapters())
}

/// Returns the default data directory of `quickstart`.
fn quickstart_dir() -> PathBuf {
    serving::state_folder("quickstart", QUICKSTART_DATA_DIR.into())
}

/// Returns whether the admin socket of the configuration in `file` accepts a connection.
fn is_running(file: &Path) -> bool {
    let socket = || admin_location(&config_input(file.to_owned())).socket;
    file.exists() && socket().is_some_and(|socket| UnixStream::connect(socket).is_ok())
}

impl GlobalArgs {
    /// Makes the commands that this one prints find the same file from the same shell.
    fn configure_hints(&self) {
        let default_file = if Path::new(DEFAULT_FILE).exists() {
            DEFAULT_FILE
        } else {
            SYSTEM_FILE
        };
        let is_default = |file: &Path| {
            std::env::var_os("WEIDA_GATEWAY_CONFIG").is_none() && file == Path::new(default_file)
        };
        let file = self.config.as_deref().filter(|file| !is_default(file));
        let is_system_file = is_service_file(&self.file());
        hints::configure(|invocation| {
            invocation.set_config(file);
            invocation.needs_sudo = is_system_file && std::env::var_os("SUDO_UID").is_some();
        });
    }

    /// Returns the configuration file.
    fn file(&self) -> PathBuf {
        self.find_file(&[DEFAULT_FILE.into(), SYSTEM_FILE.into()])
    }

    /// Returns the configuration file, or else the one that `quickstart` generates inside a
    /// container or below the working directory.
    fn file_or_demo(&self) -> PathBuf {
        let image = Path::new(SYSTEM_DATA_DIR).join(DEFAULT_FILE);
        let demo = quickstart_dir().join(DEFAULT_FILE);
        self.find_file(&[DEFAULT_FILE.into(), SYSTEM_FILE.into(), image, demo])
    }

    /// Returns the configuration file of the gateway that admin commands talk to. A demo that runs
    /// below the working directory comes before an installed gateway.
    fn running_config_file(&self) -> PathBuf {
        if let Some(file) = serving::announced().filter(|file| file.exists()) {
            return self.find_file(&[file]);
        }
        let demo = quickstart_dir().join(DEFAULT_FILE);
        if is_running(&demo) {
            self.find_file(&[DEFAULT_FILE.into(), demo])
        } else {
            self.file_or_demo()
        }
    }

    fn find_file(&self, candidates: &[PathBuf]) -> PathBuf {
        let found = || candidates.iter().find(|file| file.exists());
        // Only root and the service can look into the package's folder.
        let hidden = || candidates.iter().find(|file| file.try_exists().is_err());
        let file = self.config.as_ref().or_else(found).or_else(hidden);
        file.map_or_else(|| DEFAULT_FILE.into(), PathBuf::clone)
    }

    /// Returns the file that `--config` names, ignoring `WEIDA_GATEWAY_CONFIG`.
    fn explicit_config_file(&self) -> Option<&Path> {
        let from_environment = std::env::var_os("WEIDA_GATEWAY_CONFIG").map(PathBuf::from);
        self.config
            .as_deref()
            .filter(|file| Some(*file) != from_environment.as_deref())
    }

    /// Starts logging. The arguments override the configuration.
    fn start_logging(&self, telemetry: &Telemetry) -> Result<(), Exit> {
        let level = self.log.as_deref().unwrap_or(&telemetry.level);
        let filter =
            parse_log_filter(level).map_err(|error| terminal::usage(format!("--log: {error}")))?;
        let format = self.log_format.unwrap_or(telemetry.format);
        logging::start(filter, format, &registry::adapters())
            .map_err(|error| terminal::fail(&error))?;
        if self.log.is_some() {
            logging::pin_filter();
        }
        if cfg!(debug_assertions) {
            tracing::warn!(
                code = "LIF015",
                "this build is not optimized; for real use, build with --release"
            );
        }
        Ok(())
    }

    /// Loads the configuration without the secrets and files that a command does not use. See
    /// [`load_offline`].
    fn load(&self, needed: &[&str]) -> Result<Config, Exit> {
        let input = config_input(self.file_or_demo());
        load_offline(&input, needed, needed).map_err(|errors| terminal::invalid(&errors))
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
    fn commands_in_the_remedies_of_alarms_parse() {
        let page = include_str!("../../docs/operations/alarms.md");
        let rows = page.lines().filter(|line| line.starts_with("| `"));
        let remedies = rows.filter_map(|row| row.rsplit(" | ").next());
        let mut count = 0;
        for mention in remedies.flat_map(|remedy| remedy.split('`').skip(1).step_by(2)) {
            let example = mention.replace("NUMBER", "1");
            let words = Vec::from_iter(example.split(' '));
            if Arguments::command().find_subcommand(words[0]).is_some() && words.len() > 1 {
                let result = Arguments::try_parse_from([&["weida-gateway"], &*words].concat());
                assert!(result.is_ok(), "{mention}");
                count += 1;
            }
        }
        assert!(count >= 10, "{count}");
    }

    #[test]
    fn documented_commands_parse() {
        let calls = weida_testkit::book::calls("weida-gateway").unwrap();
        assert!(calls.len() >= 6, "{calls:?}");
        for (location, words) in calls {
            if let Err(error) = Arguments::try_parse_from(&words) {
                // Help and version are errors that go to stdout.
                assert!(!error.use_stderr(), "{location}: {words:?}: {error}");
            }
        }
    }
}
