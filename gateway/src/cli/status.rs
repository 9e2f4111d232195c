//! `status`: shows the state of a running gateway.

mod past;
mod problems;
mod tables;

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use weida_engine::message::untrusted::escape;

pub(super) use self::problems::{hints, problems};
pub(super) use self::tables::{ENDS_TITLE, ends, route_tables};
use super::admin_client::{AdminArgs, AdminClient};
use super::file_changes::FileChanges;
use super::http::{HttpError, HttpResponse};
use super::screen::{Screen, short_duration, state_style};
use super::{Exit, GlobalArgs, terminal};
use crate::admin::{Readiness, Status};
use crate::monitor::approximate_size;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    /// Report readiness by exit code only: 0 ready, 8 not ready, 7 unreachable.
    #[arg(long, conflicts_with_all = ["live", "json"])]
    ready: bool,
    /// Like `--ready`, but also succeed on a standby that has caught up.
    #[arg(long, conflicts_with_all = ["ready", "live", "json", "watch"])]
    available: bool,
    /// Report liveness by exit code only: 0 alive, 8 not alive, 7 unreachable.
    #[arg(long, conflicts_with = "json")]
    live: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Refresh every second until interrupted.
    #[arg(long, conflicts_with_all = ["ready", "live", "json"])]
    watch: bool,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin)?;
    let probes = [
        (arguments.live, "/livez"),
        (arguments.ready, "/readyz"),
        (arguments.available, "/availablez"),
    ];
    if let Some((_, path)) = probes.into_iter().find(|(is_chosen, _)| *is_chosen) {
        return Ok(match client.get(path) {
            Ok(HttpResponse { status: 200, .. }) => Exit::Success,
            // Kubernetes and Docker show the output of a probe that has failed.
            Ok(response) if response.status == 503 && arguments.available => {
                terminal::note(escape(&response.body));
                Exit::NotReady
            }
            Ok(HttpResponse { status: 503, .. }) => Exit::NotReady,
            Ok(response) => client.report_status(&response),
            Err(error) => client.report_unreachable(&error),
        });
    }
    if !arguments.watch {
        return Ok(print_once(&client, arguments.json));
    }
    loop {
        if std::io::stdout().is_terminal() {
            // Clears the screen.
            terminal::out_bytes(b"\x1b[H\x1b[J");
        }
        let code = print_once(&client, false);
        if !matches!(code, Exit::Success | Exit::NotReady) {
            return Err(code);
        }
        #[expect(clippy::disallowed_methods, reason = "the command is single-threaded")]
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn print_once(client: &AdminClient, as_json: bool) -> Exit {
    let responses = || -> Result<_, HttpError> {
        Ok([
            client.get("/livez")?,
            client.get("/readyz?verbose")?,
            client.get("/api/v1/status")?,
        ])
    };
    let [live, ready, status] = match responses() {
        Ok(responses) => responses,
        Err(error) => return client.report_unreachable(&error),
    };
    if !matches!(ready.status, 200 | 503) {
        return client.report_status(&ready);
    }
    // A caller without a token may get only the probes.
    let parsed = match status.status {
        // JSON is passed on, also from a later release that has further alarms.
        200 if as_json => serde_json::from_str(&status.body).unwrap_or_default(),
        200 => match client.parse::<Status>(&status) {
            Ok(parsed) => parsed,
            Err(code) => return code,
        },
        _ => Status::default(),
    };
    // A rejected token would be rejected again, which counts toward a lockout.
    let changes = match status.status {
        200 => FileChanges::find(client),
        _ => None,
    };
    if as_json {
        terminal::out(serde_json::json!({
            "schema": 1,
            "url": client.endpoint().to_string(),
            "live": live.status == 200,
            "ready": ready.status == 200,
            "file_differs": changes.is_some(),
            "detail": json_detail(&ready, &status),
        }));
    } else {
        let probed_state = match (live.status, ready.status) {
            (200, 200) => "ready",
            (200, _) => "unready",
            _ => "not alive",
        };
        let endpoint = client.endpoint().to_string();
        // A response that is not JSON is itself the reason.
        let reasons = match serde_json::from_str::<Readiness>(&ready.body) {
            Ok(readiness) => readiness.reasons,
            Err(_) => vec![ready.body.trim().to_owned()],
        };
        let screen = Screen::stdout();
        let headline = headline(screen, &parsed, probed_state, &reasons);
        terminal::out(render(screen, headline, &parsed, endpoint));
        if let Some(changes) = changes {
            let text = problems::file_changes(screen, changes);
            terminal::out(format!("\n{text}"));
        }
    }
    let code = if ready.status == 200 {
        Exit::Success
    } else {
        Exit::NotReady
    };
    match status.status {
        200 if parsed.anonymous => {
            terminal::note(
                "without a token, this address shows only states and counters; for the rest, run \
                 this as the gateway's user and without --url",
            );
            code
        }
        200 => code,
        // The probes need no token, so their result is valid even though `/api/v1/status`
        // returned 401.
        401 if client.token.is_none() => {
            terminal::note(client.explain(&status));
            code
        }
        _ => client.report_status(&status),
    }
}

/// Returns the response of `/readyz?verbose` with that of `/api/v1/status` inside, both unchanged.
fn json_detail(ready: &HttpResponse, status: &HttpResponse) -> Value {
    let json = |response: &HttpResponse| serde_json::from_str::<Value>(&response.body).ok();
    let mut detail = json(ready).unwrap_or_else(|| ready.body.trim().into());
    if let (200, Some(body), Some(detail)) = (status.status, json(status), detail.as_object_mut()) {
        detail.insert("status".to_owned(), body);
    }
    detail
}

/// Formats the status. It skips the fields that a caller without a token does not get.
fn render(screen: Screen, headline: String, status: &Status, endpoint: String) -> String {
    let mut sections = vec![headline, problems(screen, status)];
    sections.extend(tables::all(screen, status));
    sections.push(problems::refusals(screen, status));
    sections.push(problems::unmatched_topics(screen, status));
    sections.push(hints(screen, status));
    sections.push(past::recent(screen, status));
    let mut facts = facts(status);
    facts.push(("admin", endpoint));
    sections.push(screen.fields(facts));
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

/// Formats the gateway's state, and the reasons why it is not ready.
fn headline(screen: Screen, status: &Status, probed_state: &str, reasons: &[String]) -> String {
    let state = if status.state.is_empty() || probed_state == "not alive" {
        probed_state.to_owned()
    } else {
        escape(&status.state)
    };
    let uptime = short_duration(status.uptime_seconds);
    let mut text = match &*status.name {
        _ if status.anonymous => format!("weida-gateway, up {uptime}"),
        "" => "only the probes are available".to_owned(),
        name => format!("{name}, up {uptime}"),
    };
    for reason in reasons.iter().filter(|reason| !reason.is_empty()) {
        text.extend(["; ", reason]);
    }
    let style = state_style(&state);
    screen.paragraph(style.bold(), &format!("{state}:"), &escape(&text), 2)
}

/// Returns the names and values of the lines below the tables.
fn facts(status: &Status) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    if status.site_count > 0 {
        let text = format!("{} of {} online", status.sites_online, status.site_count);
        facts.push(("sites", text));
    }
    if status.lost > 0 {
        facts.push(("lost", format!("{} since the start", status.lost)));
    }
    if let Some(bytes) = status.memory_bytes {
        let mut text = format!("{} in use", approximate_size(bytes));
        if let Some(high) = status.memory_high_bytes {
            text += &format!(" of {}", approximate_size(high));
        }
        facts.push(("memory", text));
    }
    for level in &status.store_usage {
        let text = match &*level.kind {
            "store" => level.to_string(),
            // Every route has such a part, and most are nearly empty.
            _ if level.fill_ratio < 0.01 => continue,
            kind => format!("{} {}: {level}", kind.replace('_', " "), level.name),
        };
        facts.push(("store", escape(&text)));
    }
    if let Some(cluster) = &status.cluster {
        facts.push(("cluster", escape(&cluster.name)));
    }
    if status.generation > 0 {
        let text = format!(
            "{}, configuration {} ({})",
            status.version, status.generation, status.config_hash
        );
        facts.push(("version", escape(&text)));
    }
    facts.push(("key", escape(&status.fingerprint)));
    facts
}
