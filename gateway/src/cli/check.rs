//! `check`: parse and validate everything, without network unless `--connect` or `--diff` ask for it. `[gateway.md 3]`

mod connect;
mod diff;
mod guarantee;

use clap::{Args, ValueEnum};

use super::{Common, INVALID, OK, terminal};
use crate::adapters;
use crate::config::{Input, default_file, json_schema, judge_series, load_for, summary};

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
    /// Also test the connection and login to each MQTT, AMQP and NATS broker.
    #[arg(long, conflicts_with = "schema")]
    connect: bool,
    /// Also compare with the running gateway at this admin URL: list the changes, and which of them
    /// need a restart.
    #[arg(long, value_name = "URL", conflicts_with = "schema")]
    diff: Option<String>,
    /// File that contains the admin token for `--diff`.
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
    /// What `check` does without arguments, or with `--connect`.
    pub(super) const fn plain(connect: bool) -> Self {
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

pub(super) fn run(common: &Common, arguments: &Arguments) -> u8 {
    if arguments.schema {
        return terminal::out(format!("{:#}", json_schema()));
    }
    if arguments.print_default {
        return terminal::out(default_file().trim_end());
    }
    let mut input = Input::from_process(common.file());
    input.allow_overcommit = arguments.allow_overcommit;
    let (config, mut report) = match load_for(&input, adapters::refused) {
        Ok((config, report)) => (Some(config), report),
        Err(report) => (None, report),
    };
    let series = config.as_ref().map_or(0, adapters::series);
    judge_series(series, &mut report);
    let report = if arguments.strict {
        report.strict()
    } else {
        report
    };
    let code = if report.has_errors() { INVALID } else { OK };
    let told = match arguments.format {
        // A result that could not be written is none, whatever it was.
        Format::Json => terminal::out(report.to_json()).max(code),
        Format::Text => {
            terminal::report(&report);
            match (code, &config) {
                (OK, Some(config)) => {
                    let mut lines: Vec<_> = config.routes.iter().map(guarantee::describe).collect();
                    lines.push(format!(
                        "{}: valid; {}; {series} series in `/metrics`",
                        input.file.display(),
                        summary(config)
                    ));
                    terminal::out(lines.join("\n"))
                }
                _ => code,
            }
        }
    };
    let Some(config) = config.filter(|_| told == OK) else {
        return told;
    };
    if let Some(url) = &arguments.diff {
        let at = super::asked::At::new(url, arguments.token_file.as_deref());
        let code = diff::run(common, &at, &config);
        if code != OK {
            return code;
        }
    }
    match arguments.connect {
        true => connect::run(&config),
        false => OK,
    }
}
