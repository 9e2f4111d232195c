//! `check`: validates the configuration. Only `--connect` and `--diff` use the network.

pub(super) mod connect;
mod diff;
pub(super) mod guarantee;
mod orphans;
mod statements;

use clap::{Args, ValueEnum};

use super::{Exit, GlobalArgs, config_input, terminal};
use crate::config::{check_series, default_file, json_schema, load, summary};
use crate::registry;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Output format for errors and warnings.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    format: Format,
    /// Treat warnings as errors.
    #[arg(long)]
    strict: bool,
    /// Accept limits that add up to more memory than is available.
    #[arg(long)]
    allow_overcommit: bool,
    /// Also log in to each broker and hub, and try what the routes need there.
    #[arg(long, conflicts_with = "schema")]
    connect: bool,
    /// Also compare with the running gateway at this admin URL: list the changes, which of them
    /// need a restart, and the state that would be left without a route.
    #[arg(long, value_name = "URL", conflicts_with = "schema")]
    diff: Option<String>,
    /// File that contains the admin token for `--diff`. Default: the token in the configuration.
    #[arg(long, value_name = "FILE", env = "WEIDA_GATEWAY_TOKEN_FILE")]
    token_file: Option<std::path::PathBuf>,
    /// Print the JSON Schema of the configuration file and exit.
    #[arg(long)]
    schema: bool,
    /// Print a commented configuration with every key and its default, and exit.
    #[arg(long, conflicts_with_all = ["schema", "connect", "diff"])]
    print_default: bool,
}

impl Arguments {
    /// Returns the arguments of `check`, or of `check --connect`.
    pub(super) const fn with_defaults(connect: bool) -> Self {
        Self {
            format: Format::Text,
            strict: false,
            allow_overcommit: false,
            connect,
            diff: None,
            token_file: None,
            schema: false,
            print_default: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable text on stderr.
    Text,
    /// A JSON array on stdout.
    Json,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Exit {
    if arguments.schema {
        return terminal::out(format!("{:#}", json_schema(&registry::adapters())));
    }
    if arguments.print_default {
        return terminal::out(default_file(&registry::adapters()).trim_end());
    }
    let mut input = config_input(global.file_or_demo());
    input.allow_overcommit = arguments.allow_overcommit;
    let (config, report) = match load(&input) {
        Ok((config, mut report)) => {
            check_series(&config, &mut report);
            (Some(config), report)
        }
        Err(report) => (None, report),
    };
    let report = if arguments.strict {
        report.strict()
    } else {
        report
    };
    let code = if report.has_errors() {
        Exit::InvalidConfig
    } else {
        Exit::Success
    };
    let code = match arguments.format {
        Format::Json => terminal::out(report.to_json()).max(code),
        Format::Text => {
            terminal::report(&report);
            match (code, &config) {
                (Exit::Success, Some(config)) => {
                    let routes = guarantee::describe_routes(config, &config.routes);
                    let verdict = format!("{}: valid; {}", input.file.display(), summary(config));
                    terminal::out(Vec::from_iter(routes.into_iter().chain([verdict])).join("\n\n"))
                }
                _ => code,
            }
        }
    };
    if code != Exit::Success {
        return code;
    }
    let Some(config) = config else {
        return code;
    };
    if let Some(url) = &arguments.diff {
        let admin = super::admin_client::AdminArgs::new(url, arguments.token_file.as_deref());
        let code = diff::run(global, &admin, &config);
        if code != Exit::Success {
            return code;
        }
    } else if arguments.format == Format::Text {
        orphans::print_local(&config);
    }
    if arguments.connect {
        connect::run(&config)
    } else {
        Exit::Success
    }
}
