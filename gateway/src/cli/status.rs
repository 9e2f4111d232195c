//! `status`: shows the state of a running gateway.

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use serde::Deserialize as _;
use serde_json::Value;

use super::admin_client::{AdminArgs, AdminClient, as_array, sanitize};
use super::http::{HttpError, HttpResponse};
use super::{Exit, GlobalArgs, terminal};
use crate::monitor::{FillLevel, approximate_size};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    /// Report readiness by exit code only: 0 ready, 8 not ready, 7 unreachable.
    #[arg(long, conflicts_with_all = ["live", "json"])]
    ready: bool,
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
    if arguments.live || arguments.ready {
        let path = if arguments.live { "/livez" } else { "/readyz" };
        return Ok(match client.get(path) {
            Ok(HttpResponse { status: 200, .. }) => Exit::Success,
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
    if as_json {
        terminal::out(serde_json::json!({
            "schema": 1,
            "url": client.endpoint().to_string(),
            "live": live.status == 200,
            "ready": ready.status == 200,
            "detail": detail,
        }));
    } else {
        let yes_or_no = |response: &HttpResponse| if response.status == 200 { "yes" } else { "no" };
        terminal::out(format!(
            "admin     {}\nalive     {}\nready     {}",
            client.endpoint(),
            yes_or_no(&live),
            yes_or_no(&ready)
        ));
        match &detail {
            Value::String(text) => terminal::out(text),
            detail => terminal::out_bytes(render(detail).as_bytes()),
        };
    }
    let code = if ready.status == 200 {
        Exit::Success
    } else {
        Exit::NotReady
    };
    match status.status {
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
fn render(detail: &Value) -> String {
    let mut out = String::new();
    let mut line = |key: &str, value: &str| {
        if !value.is_empty() {
            // Writing to a string cannot fail.
            let _: std::fmt::Result = writeln!(out, "{key:<9} {value}");
        }
    };
    for reason in as_array(&detail["reasons"]) {
        line("not ready", &sanitize(reason));
    }
    let status = &detail["status"];
    line("name", &sanitize(&status["name"]));
    line("state", &sanitize(&status["state"]));
    line("cluster", &sanitize(&status["cluster"]["name"]));
    line("problem", &sanitize(&status["cluster"]["problem"]));
    line("version", &sanitize(&status["version"]));
    if let Some(seconds) = status["uptime_seconds"].as_u64() {
        line(
            "up",
            &humantime::format_duration(Duration::from_secs(seconds)).to_string(),
        );
    }
    line("key", &sanitize(&status["fingerprint"]));
    if let Some(generation) = status["generation"].as_u64() {
        let hash = sanitize(&status["config_hash"]);
        line("config", &format!("{generation} ({hash})"));
    }
    for alarm in as_array(&status["alarms"]) {
        let subject = sanitize(&alarm["subject"]);
        let message = sanitize(&alarm["message"]);
        line("alarm", &format!("{subject}: {message}"));
    }
    for usage in as_array(&status["store_usage"]) {
        let Ok(level) = FillLevel::deserialize(usage) else {
            continue;
        };
        let part = match &*level.kind {
            "store" => "total".to_owned(),
            kind => format!("{} {}", kind.replace('_', " "), level.name),
        };
        let text = format!("{part}: {level}");
        line("store", &sanitize(&text.into()));
    }
    for listener in as_array(&status["listeners"]) {
        let name = sanitize(&listener["name"]);
        let protocol = sanitize(&listener["protocol"]);
        line(
            "listener",
            &format!("{name} ({protocol}) {}", sanitize(&listener["address"])),
        );
    }
    for broker in as_array(&status["brokers"]) {
        let reason = match sanitize(&broker["reason"]) {
            reason if reason.is_empty() => reason,
            reason => format!(" ({reason})"),
        };
        let name = sanitize(&broker["name"]);
        let state = sanitize(&broker["state"]);
        let address = match sanitize(&broker["address"]) {
            address if address.is_empty() => address,
            address => format!(" at {address}"),
        };
        line("broker", &format!("{name} {state}{address}{reason}"));
    }
    render_links(status, &mut line);
    for route in as_array(&status["routes"]) {
        let reason = route_reason(route);
        let dropped: u64 = route["dropped"]
            .as_object()
            .map_or(0, |causes| causes.values().filter_map(Value::as_u64).sum());
        let counts: String = [
            "received",
            "delivered",
            "filtered",
            "expired",
            "requeued",
            "dead_lettered",
            "queued",
            "in_flight",
            "lag",
        ]
        .iter()
        .filter_map(|key| Some((key, route[*key].as_u64()?)))
        .filter(|(key, count)| **key != "requeued" || *count > 0)
        .map(|(key, count)| format!(", {} {count}", key.replace('_', " ")))
        .collect();
        let stored = stored_messages(route);
        let rate = route["delivered_per_second"].as_f64();
        let rate = rate.filter(|rate| *rate > 0.0);
        let rate = rate.map_or_else(String::new, |rate| format!(", {rate:.1}/s"));
        let name = sanitize(&route["name"]);
        let state = sanitize(&route["state"]);
        line(
            "route",
            &format!("{name} {state}{reason}{counts}, dropped {dropped}{stored}{rate}"),
        );
        line("hint", &unmatched_hint(route).unwrap_or_default());
    }
    out
}

fn render_links(status: &Value, mut line: impl FnMut(&str, &str)) {
    let connection = |peer: &Value| {
        let millis = peer["rtt_seconds"].as_f64().unwrap_or_default() * 1000.0;
        format!(
            "over {}, round trip {millis:.0} ms",
            sanitize(&peer["transport"])
        )
    };
    for hub in as_array(&status["hubs"]) {
        line(
            "hub",
            &format!("{} {}", sanitize(&hub["address"]), connection(hub)),
        );
    }
    if status["site_count"].as_u64() > Some(0) {
        line(
            "sites",
            &format!(
                "{} of {} online",
                status["sites_online"], status["site_count"]
            ),
        );
    }
    for site in as_array(&status["sites"]) {
        let state = match site["last_seen_seconds"].as_u64() {
            _ if site["online"] == true => format!("online {}", connection(site)),
            Some(seconds) => format!(
                "offline, last seen {} ago",
                humantime::format_duration(Duration::from_secs(seconds))
            ),
            None => "never seen".to_owned(),
        };
        // The backlog of a site that is offline has grown since its last report.
        let there = if site["online"] == true {
            format!("{} there and ", site["site_backlog"])
        } else {
            String::new()
        };
        let size = |key: &str| approximate_size(site[key].as_u64().unwrap_or_default());
        line(
            "site",
            &format!(
                "{} {state}, received {}, sent {}, backlog {there}{} here",
                sanitize(&site["name"]),
                size("bytes_received"),
                size("bytes_sent"),
                site["hub_backlog"]
            ),
        );
    }
    for denied in as_array(&status["denied_peers"]) {
        line(
            "denied",
            &format!(
                "peer:{} has no ACL rule with {} = [\"{}\"], by key or by the `groups` of a \
                 [[peer]]",
                sanitize(&denied["key"]),
                sanitize(&denied["operation"]),
                sanitize(&denied["path"])
            ),
        );
    }
}

/// Formats the size of the spool and the number of stored dead letters, unless they are zero.
/// Unlike the counters, they include messages from before a restart.
pub(super) fn stored_messages(route: &Value) -> String {
    let count = |key: &str| route[key].as_u64().filter(|count| *count > 0);
    let parts = [
        count("spooled_bytes").map(|bytes| format!(", spool {}", approximate_size(bytes))),
        count("dead_letters").map(|count| format!(", stored dead letters {count}")),
    ];
    parts.into_iter().flatten().collect()
}

/// Formats the hint for a route that has matched nothing.
pub(super) fn unmatched_hint(route: &Value) -> Option<String> {
    let name = sanitize(&route["name"]);
    let hint = &route["unmatched"];
    let topics = as_array(&hint["similar_topics"]).iter();
    let similar = match &*Vec::from_iter(topics.map(sanitize)).join("`, `") {
        "" => String::new(),
        topics => format!("; similar topics seen: `{topics}`"),
    };
    let message = sanitize(hint.get("message")?);
    Some(format!("route {name} {message}{similar}"))
}

/// Formats the reason why a route is waiting, and for how long. Returns an empty string for a
/// healthy route.
pub(super) fn route_reason(route: &Value) -> String {
    let reason = sanitize(&route["reason"]);
    match route["waiting_seconds"].as_f64() {
        _ if reason.is_empty() => reason,
        Some(seconds) if seconds >= 1.0 => format!(" ({reason}; for {seconds:.0} s)"),
        Some(_) | None => format!(" ({reason})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_shows_counters_reasons_and_stored_dead_letters() {
        let detail = serde_json::json!({
            "ready": false,
            "reasons": ["draining"],
            "status": {
                "name": "plant-7", "state": "draining", "version": "0.2.0", "uptime_seconds": 3661,
                "fingerprint": "sha256:ab",
                "listeners": [
                    { "name": "peers", "protocol": "weida", "address": "127.0.0.1:7443" },
                ],
                "routes": [{
                    "name": "in", "state": "retrying", "reason": "not\u{1b}connected",
                    "received": 5,
                    "delivered": 2, "dead_lettered": 3, "dead_letters": 4, "queued": 1,
                    "in_flight": 0, "dropped": { "queue_full": 1, "loop": 1 },
                }],
            },
        });
        assert_eq!(
            render(&detail),
            "not ready draining\nname      plant-7\nstate     draining\nversion   0.2.0\n\
             up        1h 1m 1s\n\
             key       sha256:ab\nlistener  peers (weida) 127.0.0.1:7443\n\
             route     in retrying (notconnected), received 5, delivered 2, dead lettered 3, \
             queued 1, in flight 0, dropped 2, stored dead letters 4\n"
        );
    }

    #[test]
    fn missing_fields_are_skipped() {
        for detail in [
            serde_json::json!({}),
            serde_json::json!([]),
            serde_json::json!({ "status": 7 }),
        ] {
            assert_eq!(render(&detail), "");
        }
    }
}
