//! The tables of `status`: routes, paths, connections and sites.

use serde_json::Value;

use crate::cli::admin_client::{as_array, sanitize};
use crate::cli::screen::{Screen, short_duration};
use crate::monitor::approximate_size;

pub(in crate::cli) const ROUTE_HEADER: [&str; 7] = [
    "ROUTE",
    "STATE",
    "RECEIVED",
    "DELIVERED",
    "QUEUED",
    "RATE",
    "OTHER",
];
const PATH_HEADER: [&str; 5] = ["PATH", "KIND", "WRITERS", "READERS", "PEERS"];
/// The most writers or readers that the row of a path names.
const MAX_NAMES: usize = 3;
const CONNECTION_HEADER: [&str; 4] = ["CONNECTION", "STATE", "KIND", "ADDRESS"];
const SITE_HEADER: [&str; 5] = ["SITE", "STATE", "LINK", "BACKLOG THERE", "BACKLOG HERE"];
const HEALTH_HEADER: [&str; 6] = [
    "REPORT OF",
    "STATE",
    "VERSION",
    "CONFIG",
    "ALARMS",
    "DEAD LETTERS",
];

/// Returns the tables that have rows.
pub(super) fn all(screen: Screen, status: &Value) -> Vec<String> {
    let items = |key: &str| as_array(&status[key]).iter();
    let connections = items("brokers")
        .map(broker_row)
        .chain(items("hubs").map(hub_row))
        .chain(items("listeners").map(|listener| listener_row(listener, status)));
    let tables = [
        table(screen, ROUTE_HEADER, items("routes").map(route_row)),
        table(screen, PATH_HEADER, items("paths").map(path_row)),
        table(screen, CONNECTION_HEADER, connections),
        table(screen, SITE_HEADER, items("sites").map(site_row)),
        table(screen, HEALTH_HEADER, items("sites").filter_map(health_row)),
    ];
    tables.into_iter().flatten().collect()
}

fn table<const N: usize>(
    screen: Screen,
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Option<String> {
    let mut rows = rows.peekable();
    rows.peek()?;
    Some(screen.table(header, rows))
}

pub(in crate::cli) fn route_row(route: &Value) -> [String; 7] {
    let count = |key: &str| route[key].as_u64().unwrap_or_default().to_string();
    let rate = route["delivered_per_second"].as_f64().unwrap_or_default();
    [
        sanitize(&route["name"]),
        sanitize(&route["state"]),
        count("received"),
        count("delivered"),
        count("queued"),
        format!("{rate:.0}/s"),
        other_counts(route),
    ]
}

/// Lists the counts of a route that have no column and are not zero.
fn other_counts(route: &Value) -> String {
    let count = |key: &str| route[key].as_u64().unwrap_or_default();
    let causes = route["dropped"].as_object().into_iter().flatten();
    let dropped: u64 = causes.filter_map(|(_, count)| count.as_u64()).sum();
    // The two differ after a restart or a replay.
    let stored = match count("dead_letters") {
        stored if stored == count("dead_lettered") => 0,
        stored => stored,
    };
    let counts = [
        ("dropped", dropped),
        ("dead lettered", count("dead_lettered")),
        ("stored dead letters", stored),
        ("expired", count("expired")),
        ("filtered", count("filtered")),
        ("duplicates skipped", count("duplicates_suppressed")),
        ("requeued", count("requeued")),
        ("in flight", count("in_flight")),
        ("lag", count("lag")),
    ];
    let counts = counts.into_iter().filter(|(_, count)| *count > 0);
    let mut parts = Vec::from_iter(counts.map(|(name, count)| format!("{name} {count}")));
    if let bytes @ 1.. = count("spooled_bytes") {
        parts.push(format!("spool {}", approximate_size(bytes)));
    }
    parts.join(", ")
}

fn path_row(path: &Value) -> [String; 5] {
    let names = |key: &str| {
        let all = as_array(&path[key]);
        let named = Vec::from_iter(all.iter().take(MAX_NAMES).map(sanitize)).join(", ");
        match all.len().saturating_sub(MAX_NAMES) {
            0 => named,
            more => format!("{named} and {more} more"),
        }
    };
    [
        sanitize(&path["path"]),
        sanitize(&path["kind"]),
        names("writers"),
        names("readers"),
        path["peers"].to_string(),
    ]
}

fn broker_row(broker: &Value) -> [String; 4] {
    let [name, state, protocol, address, url] =
        ["name", "state", "protocol", "address", "url"].map(|key| sanitize(&broker[key]));
    let address = if address.is_empty() { url } else { address };
    [name, state, format!("{protocol} broker"), address]
}

fn listener_row(listener: &Value, status: &Value) -> [String; 4] {
    let is_down = as_array(&status["alarms"])
        .iter()
        .any(|alarm| alarm["code"] == "component_down" && alarm["subject"] == listener["name"]);
    let state = if is_down { "down" } else { "listening" };
    let [name, protocol, address] =
        ["name", "protocol", "address"].map(|key| sanitize(&listener[key]));
    [
        name,
        state.to_owned(),
        format!("{protocol} listener"),
        address,
    ]
}

fn hub_row(hub: &Value) -> [String; 4] {
    [
        "hub".to_owned(),
        "online".to_owned(),
        format!("link {}", link(hub)),
        sanitize(&hub["address"]),
    ]
}

/// Describes the transport and the round-trip time of a link.
fn link(peer: &Value) -> String {
    let millis = peer["rtt_seconds"].as_f64().unwrap_or_default() * 1000.0;
    format!("over {}, {millis:.0} ms", sanitize(&peer["transport"]))
}

fn site_row(site: &Value) -> [String; 5] {
    let is_online = site["online"] == true;
    let (state, link) = match site["last_seen_seconds"].as_u64() {
        _ if is_online => ("online", link(site)),
        Some(seconds) => (
            "offline",
            format!("last seen {} ago", short_duration(seconds)),
        ),
        None => ("never seen", String::new()),
    };
    // The backlog of a site that is offline has grown since its last report.
    let there = is_online.then(|| site["site_backlog"].to_string());
    [
        sanitize(&site["name"]),
        state.to_owned(),
        link,
        there.unwrap_or_default(),
        site["hub_backlog"].to_string(),
    ]
}

fn health_row(site: &Value) -> Option<[String; 6]> {
    let health = &site["health"];
    Some([
        sanitize(&site["name"]),
        sanitize(health.get("state")?),
        sanitize(&health["version"]),
        sanitize(&health["config_hash"]),
        health["alarm_count"].to_string(),
        health["dead_letters"].to_string(),
    ])
}
