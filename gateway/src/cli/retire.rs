//! `retire`: makes a running gateway leave its work to others, and waits until it holds nothing.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::Value;

use super::admin_client::{AdminArgs, AdminClient, as_array, sanitize};
use super::http::Method;
use super::{Exit, GlobalArgs, terminal};

const PATH: &str = "/api/v1/retire";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// How long to wait. The gateway keeps retiring after that, until it is restarted.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = weida_engine::config::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    admin: AdminArgs,
}

#[expect(
    clippy::disallowed_methods,
    reason = "the command runs without an executor"
)]
pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin)?;
    let start = Instant::now();
    client.json(Method::Post(""), PATH)?;
    let mut shown = String::new();
    loop {
        sleep(POLL_INTERVAL);
        let status = client.json(Method::Get, PATH)?;
        if status["state"] == "retired" {
            return Ok(terminal::out(
                "retired; nothing is left, so stop the gateway now",
            ));
        }
        if status["state"] == "serving" {
            return Err(terminal::fail_with(
                "the gateway has restarted and takes messages again; run `retire` again",
            ));
        }
        let remaining = describe(&status["remaining"]);
        if start.elapsed() >= arguments.timeout {
            let timeout = humantime::format_duration(arguments.timeout);
            return Err(terminal::fail_with(format!(
                "the gateway has work left after {timeout}; keep its data, and run `retire` \
                 again{remaining}"
            )));
        }
        if remaining != shown {
            terminal::note(format!("retiring{remaining}"));
            shown = remaining;
        }
    }
}

/// Returns an indented line for each piece of work.
fn describe(remaining: &Value) -> String {
    let line = |work: &Value| {
        let subject = sanitize(&work["subject"]);
        let reason = sanitize(&work["reason"]);
        format!("\n  {subject}: {reason}")
    };
    as_array(remaining).iter().map(line).collect()
}
