//! The tables of `status`: routes, paths, connections and sites.

use weida_engine::adapter::{HubInfo, SiteInfo};
use weida_engine::message::untrusted::escape;

use crate::admin::{BoundView, BrokerInfo, PathView, RouteView, Status};
use crate::cli::admin_client::escape_optional;
use crate::cli::screen::{Screen, short_duration};
use crate::monitor::{AlarmCode, approximate_size};

/// The title of the column that [`ends`] fills.
pub(in crate::cli) const ENDS_TITLE: &str = "FROM → TO";
const ROUTE_HEADER: [&str; 7] = [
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
pub(super) fn all(screen: Screen, status: &Status) -> Vec<String> {
    let listeners = status.listeners.iter();
    let connections = (status.brokers.iter().map(broker_row))
        .chain(status.hubs.iter().map(hub_row))
        .chain(listeners.map(|listener| listener_row(listener, status)));
    let sites = &status.sites;
    let tables = [
        route_tables(screen, &status.routes),
        table(screen, PATH_HEADER, status.paths.iter().map(path_row)),
        table(screen, CONNECTION_HEADER, connections),
        table(screen, SITE_HEADER, sites.iter().map(site_row)),
        table(screen, HEALTH_HEADER, sites.iter().filter_map(health_row)),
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

/// Formats a route's source and destination.
pub(in crate::cli) fn ends(from: &str, to: &str) -> String {
    escape(&format!("{from} → {to}"))
}

/// Formats the routes, if there are any. If the screen is too narrow for one table, their ends get
/// a second one.
pub(in crate::cli) fn route_tables(screen: Screen, routes: &[RouteView]) -> Option<String> {
    let counters = || table(screen, ROUTE_HEADER, routes.iter().map(route_row));
    // A caller without a token does not get the ends.
    if routes.iter().all(|route| route.to.is_empty()) {
        return counters();
    }
    let ends_of = |route: &RouteView| ends(&route.from, &route.to);
    let header = append(ROUTE_HEADER, ENDS_TITLE);
    let rows = routes.iter();
    let rows = Vec::from_iter(rows.map(|route| append(route_row(route), ends_of(route))));
    if screen.fits(header, &rows) {
        return table(screen, header, rows.into_iter());
    }
    let rows = routes.iter();
    let rows = rows.map(|route| [escape(&route.name), ends_of(route)]);
    let ends = screen.table(["ROUTE", ENDS_TITLE], rows);
    Some(format!("{}\n\n{ends}", counters()?))
}

fn append<T: Default>(cells: [T; 7], last: T) -> [T; 8] {
    let mut cells = cells.into_iter().chain([last]);
    std::array::from_fn(|_| cells.next().unwrap_or_default())
}

fn route_row(route: &RouteView) -> [String; 7] {
    [
        escape(&route.name),
        escape(&route.state),
        route.received.to_string(),
        route.delivered.to_string(),
        route.queued.to_string(),
        format!("{:.0}/s", route.delivered_per_second),
        other_counts(route),
    ]
}

/// Lists the counts of a route that have no column and are not zero.
fn other_counts(route: &RouteView) -> String {
    // The two differ after a restart or a replay.
    let stored = match route.dead_letters as u64 {
        stored if stored == route.dead_lettered => 0,
        stored => stored,
    };
    let counts = [
        ("dropped", route.dropped.values().sum::<u64>()),
        ("dead lettered", route.dead_lettered),
        ("stored dead letters", stored),
        ("expired", route.expired),
        ("filtered", route.filtered),
        ("duplicates skipped", route.duplicates_suppressed),
        ("requeued", route.requeued),
        ("in flight", route.in_flight),
        ("lag", route.lag.unwrap_or_default()),
    ];
    let counts = counts.into_iter().filter(|(_, count)| *count > 0);
    let mut parts = Vec::from_iter(counts.map(|(name, count)| format!("{name} {count}")));
    if route.spooled_bytes > 0 {
        parts.push(format!("spool {}", approximate_size(route.spooled_bytes)));
    }
    parts.join(", ")
}

fn path_row(path: &PathView) -> [String; 5] {
    let names = |all: &[String]| {
        let named = escape(&all[..all.len().min(MAX_NAMES)].join(", "));
        match all.len().saturating_sub(MAX_NAMES) {
            0 => named,
            more => format!("{named} and {more} more"),
        }
    };
    [
        escape(&path.path),
        escape(&path.kind),
        names(&path.writers),
        names(&path.readers),
        path.peers.to_string(),
    ]
}

fn broker_row(broker: &BrokerInfo) -> [String; 4] {
    [
        escape(&broker.name),
        escape(&broker.state),
        format!("{} broker", escape(&broker.protocol)),
        escape_optional(broker.address.as_ref().or(broker.url.as_ref())),
    ]
}

fn listener_row(listener: &BoundView, status: &Status) -> [String; 4] {
    let mut alarms = status.alarms.iter();
    let is_down = alarms
        .any(|alarm| alarm.code == AlarmCode::ComponentDown && alarm.subject == listener.name);
    let state = if is_down { "down" } else { "listening" };
    [
        escape(&listener.name),
        state.to_owned(),
        format!("{} listener", escape(&listener.protocol)),
        escape(&listener.address),
    ]
}

fn hub_row(hub: &HubInfo) -> [String; 4] {
    [
        "hub".to_owned(),
        "online".to_owned(),
        format!("link {}", link(&hub.transport, hub.rtt_seconds)),
        escape(&hub.address),
    ]
}

/// Describes the transport and the round-trip time of a link.
fn link(transport: &str, rtt_seconds: f64) -> String {
    format!("over {}, {:.0} ms", escape(transport), rtt_seconds * 1000.0)
}

fn site_row(site: &SiteInfo) -> [String; 5] {
    let (state, link) = match site.last_seen_seconds {
        _ if site.online => {
            let transport = site.transport.as_deref().unwrap_or_default();
            (
                "online",
                link(transport, site.rtt_seconds.unwrap_or_default()),
            )
        }
        Some(seconds) => (
            "offline",
            format!("last seen {} ago", short_duration(seconds)),
        ),
        None => ("never seen", String::new()),
    };
    // The backlog of a site that is offline has grown since its last report.
    let there = site.online.then(|| site.site_backlog.to_string());
    [
        escape(&site.name),
        state.to_owned(),
        link,
        there.unwrap_or_default(),
        site.hub_backlog.to_string(),
    ]
}

fn health_row(site: &SiteInfo) -> Option<[String; 6]> {
    let health = site.health.as_ref()?;
    Some([
        escape(&site.name),
        escape(&health.state),
        escape(&health.version),
        escape(&health.config_hash),
        health.alarm_count.to_string(),
        health.dead_letters.to_string(),
    ])
}
