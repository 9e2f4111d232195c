//! `status`: shows the state of a running gateway.

mod past;
mod problems;
mod tables;

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use serde::Deserialize as _;
use serde_json::Value;

pub(super) use self::problems::{hints, problems};
pub(super) use self::tables::{ROUTE_HEADER, route_row};
use super::admin_client::{AdminArgs, AdminClient, as_array, sanitize};
use super::file_changes::FileChanges;
use super::http::{HttpError, HttpResponse};
use super::screen::{Screen, short_duration, state_style};
use super::{Exit, GlobalArgs, terminal};
use crate::monitor::{FillLevel, approximate_size};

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
                terminal::note(sanitize(&response.body.into()));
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
    let json = |response: &HttpResponse| serde_json::from_str::<Value>(&response.body).ok();
    let mut detail = json(&ready).unwrap_or_else(|| Value::String(ready.body.trim().to_owned()));
    if let (200, Some(body), Some(detail)) = (status.status, json(&status), detail.as_object_mut())
    {
        detail.insert("status".to_owned(), body);
    }
    let is_anonymous = detail["status"]["anonymous"] == true;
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
            "detail": detail,
        }));
    } else {
        let probed_state = match (live.status, ready.status) {
            (200, 200) => "ready",
            (200, _) => "unready",
            _ => "not alive",
        };
        let endpoint = client.endpoint().to_string();
        terminal::out(render(Screen::stdout(), &detail, probed_state, endpoint));
        if let Some(changes) = changes {
            let text = problems::file_changes(Screen::stdout(), changes);
            terminal::out(format!("\n{text}"));
        }
    }
    let code = if ready.status == 200 {
        Exit::Success
    } else {
        Exit::NotReady
    };
    match status.status {
        200 if is_anonymous => {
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

/// Formats the responses of `/readyz?verbose` and `/api/v1/status`. It skips missing fields,
/// because a caller without a token gets only the first response.
fn render(screen: Screen, detail: &Value, probed_state: &str, endpoint: String) -> String {
    let status = &detail["status"];
    let mut sections = vec![
        headline(screen, detail, probed_state),
        problems(screen, status),
    ];
    sections.extend(tables::all(screen, status));
    sections.push(problems::refusals(screen, status));
    sections.push(hints(screen, status));
    sections.push(past::recent(screen, status));
    let mut facts = facts(status);
    facts.push(("admin", endpoint));
    sections.push(screen.fields(facts));
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

/// Formats the gateway's state, and the reasons why it is not ready.
fn headline(screen: Screen, detail: &Value, probed_state: &str) -> String {
    let status = &detail["status"];
    let state = match sanitize(&status["state"]) {
        state if state.is_empty() || probed_state == "not alive" => probed_state.to_owned(),
        state => state,
    };
    let mut text = match sanitize(&status["name"]) {
        _ if status["anonymous"] == true => "weida-gateway".to_owned(),
        name if name.is_empty() => "only the probes are available".to_owned(),
        name => name,
    };
    if let Some(seconds) = status["uptime_seconds"].as_u64() {
        text.extend([", up ", &short_duration(seconds)]);
    }
    // A response that is not JSON is itself the reason.
    let reasons = as_array(&detail["reasons"]).iter().chain([detail]);
    for reason in reasons.map(sanitize).filter(|reason| !reason.is_empty()) {
        text.extend(["; ", &reason]);
    }
    let style = state_style(&state);
    screen.paragraph(style.bold(), &format!("{state}:"), &text, 2)
}

/// Returns the names and values of the lines below the tables.
fn facts(status: &Value) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    if status["site_count"].as_u64() > Some(0) {
        let online = &status["sites_online"];
        facts.push((
            "sites",
            format!("{online} of {} online", status["site_count"]),
        ));
    }
    if let Some(lost @ 1..) = status["lost"].as_u64() {
        facts.push(("lost", format!("{lost} since the start")));
    }
    if let Some(bytes) = status["memory_bytes"].as_u64() {
        let mut text = format!("{} in use", approximate_size(bytes));
        if let Some(high) = status["memory_high_bytes"].as_u64() {
            text += &format!(" of {}", approximate_size(high));
        }
        facts.push(("memory", text));
    }
    for usage in as_array(&status["store_usage"]) {
        let Ok(level) = FillLevel::deserialize(usage) else {
            continue;
        };
        let text = match &*level.kind {
            "store" => level.to_string(),
            // Every route has such a part, and most are nearly empty.
            _ if usage["fill_ratio"].as_f64() < Some(0.01) => continue,
            kind => format!("{} {}: {level}", kind.replace('_', " "), level.name),
        };
        facts.push(("store", sanitize(&text.into())));
    }
    facts.push(("cluster", sanitize(&status["cluster"]["name"])));
    if let Some(generation) = status["generation"].as_u64() {
        let [version, hash] = ["version", "config_hash"].map(|key| sanitize(&status[key]));
        facts.push((
            "version",
            format!("{version}, configuration {generation} ({hash})"),
        ));
    }
    facts.push(("key", sanitize(&status["fingerprint"])));
    facts
}
