//! Lists the sites with their health, and the unknown keys.

use serde_json::{Value, json};
use weida_engine::adapter::{SiteInfo, UnknownKey};
use weida_engine::message::untrusted::escape;

use crate::cli::admin_client::{AdminClient, escape_optional};
use crate::cli::screen::short_duration;
use crate::cli::{Exit, terminal};
use crate::hints;

const SITES: &str = "/api/v1/sites";
const UNKNOWN_KEYS: &str = "/api/v1/sites/unknown";

pub(super) fn print(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    if as_json {
        let sites: Vec<Value> = client.all_pages(SITES, "")?;
        let unknown: Vec<Value> = client.all_pages(UNKNOWN_KEYS, "")?;
        return Ok(terminal::out(
            json!({ "schema": 1, "sites": sites, "unknown_keys": unknown }),
        ));
    }
    let sites: Vec<SiteInfo> = client.all_pages(SITES, "")?;
    let unknown: Vec<UnknownKey> = client.all_pages(UNKNOWN_KEYS, "")?;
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
            lines.push(escape(&caller.key));
            lines.push(format!(
                "  from {}, {} ago",
                escape_optional(caller.address.as_ref()),
                short_duration(caller.last_seen_seconds)
            ));
        }
        parts.push(lines.join("\n"));
    }
    Ok(terminal::out(parts.join("\n\n")))
}

fn site_row(site: &SiteInfo) -> [String; 6] {
    let health = site.health.as_ref();
    let state = match (site.last_seen_seconds, health) {
        (None, _) => "never seen".to_owned(),
        (Some(seconds), _) if !site.online => format!("offline for {}", short_duration(seconds)),
        (Some(_), None) => "online".to_owned(),
        (Some(_), Some(health)) => escape(&health.state),
    };
    let short = |key: &str| String::from_iter(escape(key).chars().take(15));
    let keys = match &site.other_key {
        None => short(&site.key),
        Some(other) => format!("{} (unused: {})", short(&site.key), short(other)),
    };
    let dead_letters = health.map(|health| health.dead_letters.to_string());
    [
        escape(&site.name),
        state,
        escape_optional(health.map(|health| &health.version)),
        escape_optional(health.map(|health| &health.config_hash)),
        dead_letters.unwrap_or_default(),
        keys,
    ]
}

fn alarm_rows(site: &SiteInfo) -> impl Iterator<Item = [String; 3]> {
    let alarms = site.health.iter().flat_map(|health| &health.alarms);
    alarms.map(|alarm| {
        [
            escape(&site.name),
            escape(&alarm.code),
            escape(&format!("{}: {}", alarm.subject, alarm.message)),
        ]
    })
}
