//! `reload`: makes a running gateway read its configuration again.

use clap::Args;
use weida_engine::message::untrusted::escape;

use super::admin_client::{AdminArgs, AdminClient, report_problem};
use super::file_changes::FileChanges;
use super::http::Method;
use super::{Exit, GlobalArgs, config_input, terminal};
use crate::admin::ReloadResponse;
use crate::config::{check_series, load};
use crate::hints;
use crate::monitor::ReloadResult;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin)?;
    // The gateway at a URL may run with another file.
    let load_local = || {
        let is_local = arguments.admin.url.is_none();
        is_local.then(|| load(&config_input(global.running_config_file())))
    };
    match client.try_call::<ReloadResponse>(Method::Post(""), "/api/v1/reload")? {
        Ok(response) => {
            if let Some(Ok((config, mut report))) = load_local() {
                check_series(&config, &mut report);
                terminal::report(&report);
            }
            let code = terminal::out(describe(&response.result));
            for warning in &response.warnings {
                terminal::note(format!("warning: {}", hints::complete(&escape(warning))));
            }
            match FileChanges::find(&client) {
                None => Ok(code),
                Some(changes) => Err(terminal::fail_with(format!(
                    "{}, because the gateway was started with another file; edit that one, or \
                     restart the gateway with this one",
                    changes.description
                ))),
            }
        }
        Err(problem) => {
            // A syntax error can hide the admin socket or the token, and is then the real problem.
            if matches!(&*problem.code, "forbidden" | "unauthorized")
                && let Some(Err(report)) = load_local()
                && report.iter().any(|diagnostic| diagnostic.code == "E002")
            {
                terminal::report(&report);
                terminal::note("nothing was reloaded; correct the configuration and try again");
                return Err(Exit::InvalidConfig);
            }
            let code = report_problem(&problem);
            Err(if problem.code == "rejected" {
                Exit::InvalidConfig
            } else {
                code
            })
        }
    }
}

/// Formats the response to a reload that was not rejected.
fn describe(result: &ReloadResult) -> String {
    let (generation, changes) = match result {
        ReloadResult::Applied {
            generation,
            changes,
        } => (generation, changes),
        ReloadResult::Unchanged { generation } | ReloadResult::Rejected { generation, .. } => {
            return format!("no changes; configuration {generation} remains active");
        }
    };
    let changes = changes.iter().map(|change| {
        let effect = match (&change.before, &change.after) {
            (None, Some(after)) => format!("set to {after}"),
            (Some(before), None) => format!("removed (was {before})"),
            (Some(before), Some(after)) if before != after => format!("{before} -> {after}"),
            _ => "changed".to_owned(),
        };
        format!("\n  {}: {effect}", escape(&change.path))
    });
    let changes: String = changes.collect();
    format!("reloaded; configuration {generation} is active{changes}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_change_gets_a_line() {
        let result = json!({ "result": "applied", "generation": 2, "changes": [
            { "path": "a", "origin": "a.toml:1", "before": null, "after": 1 },
            { "path": "b", "origin": "a.toml:1", "before": "x", "after": null },
            { "path": "c", "origin": "a.toml:1", "before": 1, "after": 2 },
        ] });
        assert_eq!(
            describe(
                &serde_json::from_value::<ReloadResponse>(result)
                    .unwrap()
                    .result
            ),
            "reloaded; configuration 2 is active\n  a: set to 1\n  b: removed (was \"x\")\n  \
             c: 1 -> 2"
        );
    }
}
