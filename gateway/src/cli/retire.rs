//! `retire`: makes a running gateway leave its work to others, and waits until it holds nothing.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use weida_engine::message::untrusted::escape;

use super::admin_client::{AdminArgs, AdminClient};
use super::http::Method;
use super::{Exit, GlobalArgs, terminal};
use crate::monitor::{RemainingWork, RetirementState, RetirementStatus};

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
    client.call::<RetirementStatus>(Method::Post(""), PATH)?;
    let mut shown = String::new();
    loop {
        sleep(POLL_INTERVAL);
        let status: RetirementStatus = client.call(Method::Get, PATH)?;
        let remaining = match status.state {
            RetirementState::Retired => {
                return Ok(terminal::out(
                    "retired; nothing is left, so stop the gateway now",
                ));
            }
            RetirementState::Serving => {
                return Err(terminal::fail_with(
                    "the gateway has restarted and takes messages again; run `retire` again",
                ));
            }
            RetirementState::Retiring => describe(&status.remaining),
        };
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
fn describe(remaining: &[RemainingWork]) -> String {
    let line =
        |work: &RemainingWork| format!("\n  {}: {}", escape(&work.subject), escape(&work.reason));
    remaining.iter().map(line).collect()
}
