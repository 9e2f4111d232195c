//! `tap`: prints the messages that pass through a route or a path of a running gateway.

use std::io::Write as _;
use std::ops::ControlFlow;

use clap::Args;
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient};
use super::tap_record::{describe, to_json};
use super::{Exit, GlobalArgs, terminal};
use crate::admin::TapLine;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Route name, or a weida path such as /plant.
    route: String,
    /// Show only messages whose topic matches this filter, in the syntax of the route's source or of the path.
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
    /// Show at most this many messages per second, up to 100. The others are skipped.
    #[arg(long, value_name = "NUMBER", default_value_t = 10)]
    rate: u32,
    /// Exit after this many messages.
    #[arg(long, short = 'n', value_name = "NUMBER",
        value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print one JSON object per message.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The reason to stop reading a stream.
enum Stop {
    Reopen,
    Exit(Exit),
}

struct Printer<'a> {
    arguments: &'a Arguments,
    printed: u64,
    /// The last status that was printed.
    status: String,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let route = percent_encode(&arguments.route);
    let topic = arguments.topic.as_deref().map(percent_encode);
    let topic = topic.map_or_else(String::new, |topic| format!("&topic={topic}"));
    let path = format!("/api/v1/routes/{route}/tap?rate={}{topic}", arguments.rate);
    let mut printer = Printer {
        arguments,
        printed: 0,
        status: String::new(),
    };
    loop {
        // A reload may have replaced the token, so read it each time.
        let client = AdminClient::new(global, &arguments.admin)?;
        if let Stop::Exit(code) = client.json_lines(&path, |line| printer.print(line))? {
            return Ok(code);
        }
    }
}

impl Printer<'_> {
    fn print(&mut self, line: TapLine) -> ControlFlow<Stop> {
        match line {
            TapLine::Message(record) => {
                let text = if self.arguments.json {
                    to_json(&record)
                } else {
                    describe(&record)
                };
                self.printed += 1;
                // A write fails when the reader of a pipe has exited.
                let is_closed = writeln!(std::io::stdout(), "{text}").is_err();
                if is_closed || Some(self.printed) == self.arguments.count {
                    return ControlFlow::Break(Stop::Exit(Exit::Success));
                }
            }
            TapLine::Status { state, reason } => self.print_status(&state, reason.as_deref()),
            TapLine::End { reason } => {
                if reason == "shutdown" {
                    terminal::fail_with("the gateway is shutting down");
                    return ControlFlow::Break(Stop::Exit(Exit::Unreachable));
                }
                if reason == "reload" {
                    terminal::note("the configuration was reloaded");
                    self.status.clear();
                }
                return ControlFlow::Break(Stop::Reopen);
            }
        }
        ControlFlow::Continue(())
    }

    fn print_status(&mut self, state: &str, reason: Option<&str>) {
        let text = match (state, reason) {
            ("idle" | "flowing", _) => "running".to_owned(),
            (state, None) => escape(state),
            (state, Some(reason)) => escape(&format!("{state}: {reason}")),
        };
        if text != self.status {
            terminal::note(format!("tapping {}, which is {text}", self.arguments.route));
            self.status = text;
        }
    }
}
