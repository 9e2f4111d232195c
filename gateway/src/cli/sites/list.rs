//! Lists the sites with their health, and the unknown keys.

use serde_json::{Value, json};

use crate::cli::admin_client::{AdminClient, as_array, sanitize};
use crate::cli::screen::short_duration;
use crate::cli::{Exit, terminal};
use crate::hints;

pub(super) fn print(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    let sites = client.all_pages("/api/v1/sites", "")?;
    let unknown = client.all_pages("/api/v1/sites/unknown", "")?;
    if as_json {
        return Ok(terminal::out(
            json!({ "schema": 1, "sites": sites, "unknown_keys": unknown }),
        ));
    }
    let mut parts = Vec::new();
    if sites.is_empty() {
        parts.push("no sites".to_owned());
    } else {
        let header = ["SITE", "STATE", "VERSION", "CONFIG", "DEAD LETTERS", "KEY"];
        parts.push(terminal::table(header, sites.iter().map(site_row)));
    }
    let alarms = Vec::from_iter(sites.iter().flat_map(alarm_rows));
    if !alarms.is_empty() {
        parts.push(terminal::table(
            ["SITE", "ALARM", "CAUSE"],
            alarms.into_iter(),
        ));
    }
    if !unknown.is_empty() {
        // A table could break a key across lines, and it must be copied whole.
        let add = hints::command("sites add NAME KEY");
        let mut lines = vec![format!("Unknown keys. To admit one, run `{add}`.")];
        for caller in &unknown {
            lines.push(sanitize(&caller["key"]));
            let seconds = caller["last_seen_seconds"].as_u64().unwrap_or_default();
            lines.push(format!(
                "  from {}, {} ago",
                sanitize(&caller["address"]),
                short_duration(seconds)
            ));
        }
        parts.push(lines.join("\n"));
    }
    Ok(terminal::out(parts.join("\n\n")))
}

fn site_row(site: &Value) -> [String; 6] {
    let health = &site["health"];
    let state = match site["last_seen_seconds"].as_u64() {
        None => "never seen".to_owned(),
        Some(seconds) if site["online"] != true => {
            format!("offline for {}", short_duration(seconds))
        }
        Some(_) if health.is_null() => "online".to_owned(),
        Some(_) => sanitize(&health["state"]),
    };
    let short = |key: &str| String::from_iter(sanitize(&site[key]).chars().take(15));
    let keys = match short("other_key") {
        other if other.is_empty() => short("key"),
        other => format!("{} (unused: {other})", short("key")),
    };
    let dead_letters = health["dead_letters"].as_u64();
    [
        sanitize(&site["name"]),
        state,
        sanitize(&health["version"]),
        sanitize(&health["config_hash"]),
        dead_letters
            .map(|count| count.to_string())
            .unwrap_or_default(),
        keys,
    ]
}

fn alarm_rows(site: &Value) -> impl Iterator<Item = [String; 3]> {
    as_array(&site["health"]["alarms"]).iter().map(|alarm| {
        let [code, subject, message] =
            ["code", "subject", "message"].map(|key| sanitize(&alarm[key]));
        [
            sanitize(&site["name"]),
            code,
            format!("{subject}: {message}"),
        ]
    })
}
