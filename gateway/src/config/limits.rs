//! `[limits]`, and the limits that are derived from it or checked against it.

use std::collections::HashMap;

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_engine::adapter::{AnyInstance, RoleKind, RouteEnd};
use weida_engine::config::{
    Count, Diagnostics, GIB, KIB, Limits, MIB, Section, Size, format_size, parse_size,
};
use weida_engine::report;

use super::{Config, machine};
use crate::plan::budget;

/// The file descriptors that are reserved for listeners, the store and the admin API.
const RESERVED_FILE_DESCRIPTORS: u64 = 64;
/// `check` warns if there will be more metric series than this.
const SERIES_WARNING_THRESHOLD: usize = 10_000;
// The approximate number of metric series of the process, a route, and a broker or listener.
const PROCESS_SERIES: usize = 320;
const ROUTE_SERIES: usize = 75;
const INSTANCE_SERIES: usize = 55;
/// With this `max_held_bytes`, a queue still takes the largest message of a default listener.
const MIN_HELD_BYTES: u64 = 24 * MIB;
const MIN_RETAINED_BYTES: u64 = 4 * MIB;
/// The memory of a retained message that `max_retained_bytes` does not count.
const RETAINED_OVERHEAD_BYTES: u64 = 512;
const MIN_SESSION_MEMORY: u64 = 8 * MIB;

/// The keys of `[limits]` that only the gateway uses.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(super) struct MemoryTable {
    /// The memory use above which new sessions are rejected and route buffers are halved. A size,
    /// or a percentage of the machine's or control group's memory. The routes share a budget of
    /// just under half of it.
    #[default("75%")]
    memory_high: String,
    /// The memory use above which listeners stop reading and routes hold one message at a time,
    /// until it falls below `memory_high`.
    #[default("90%")]
    memory_max: String,
}

/// The thresholds of memory pressure, in bytes used by this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryLimits {
    /// Above this, new sessions are rejected and route buffers are halved.
    pub high: u64,
    /// Above this, sources are paused.
    pub max: u64,
}

pub(super) fn read(
    root: &Section,
    machine_memory: Option<u64>,
    out: &mut Diagnostics,
) -> (Limits, Option<MemoryLimits>) {
    let section = root.section("limits");
    let mut reader = section.reader();
    let errors = out.error_count();
    let mut limits: Limits = reader.read(out).unwrap_or_default();
    let memory: MemoryTable = reader.read(out).unwrap_or_default();
    reader.finish(out);

    let open_files = machine::open_file_limit().unwrap_or(u64::MAX);
    let sessions = limits.max_sessions.as_u64();
    let max_by_open_files = open_files.saturating_sub(RESERVED_FILE_DESCRIPTORS);
    if sessions > max_by_open_files && section.has("max_sessions") && out.error_count() == errors {
        let needed = sessions + RESERVED_FILE_DESCRIPTORS;
        report!(out, unavailable "E070" at section.value("max_sessions"),
            "{sessions} sessions need {needed} open files, but the limit is {open_files}";
            help: "set `max_sessions = {max_by_open_files}`, or raise the hard limit (`ulimit -Hn`, \
                   `LimitNOFILE=`)");
    }
    if out.error_count() == errors || !section.has("max_sessions") {
        limits.max_sessions = Count::new(sessions.min(max_by_open_files).max(1));
    }
    let thresholds = memory_thresholds(&memory, &section, machine_memory, out);
    if let Some(thresholds) = thresholds {
        fit_defaults(&mut limits, thresholds.high, &section);
    }
    (limits, thresholds)
}

/// Fits the defaults of what clients may hold to the memory. Retained messages and offline sessions
/// stay, so memory pressure that they cause would never end.
fn fit_defaults(limits: &mut Limits, memory_high: u64, section: &Section) {
    if !section.has("max_held_bytes") {
        let fitting = (memory_high / 3).max(MIN_HELD_BYTES);
        limits.max_held_bytes = Size::new(fitting);
    }
    let session_memory = memory_high.max(MIN_SESSION_MEMORY);
    limits.session_memory = usize::try_from(session_memory).unwrap_or(usize::MAX);
    let retained_bytes = (memory_high / 8).max(MIN_RETAINED_BYTES);
    if !section.has("max_retained_bytes") {
        let bytes = limits.max_retained_bytes.as_u64().min(retained_bytes);
        limits.max_retained_bytes = Size::new(bytes);
    }
    if !section.has("max_retained") {
        let fitting = retained_bytes / RETAINED_OVERHEAD_BYTES;
        limits.max_retained = Count::new(limits.max_retained.as_u64().min(fitting));
    }
}

fn memory_thresholds(
    table: &MemoryTable,
    section: &Section,
    machine_memory: Option<u64>,
    out: &mut Diagnostics,
) -> Option<MemoryLimits> {
    let mut bytes = |key: &str, text: &str| match (
        text.strip_suffix('%').map(str::parse::<u64>),
        parse_size(text),
    ) {
        (Some(Ok(percent @ 1..=100)), _) => Some(machine_memory? / 100 * percent),
        (None, Ok(size @ 1..)) => Some(size),
        _ => {
            report!(out, error "E007" at section.value(key), "`{key}` cannot be {text:?}";
                    help: "write a percentage or a size: `{key} = \"80%\"` or `\"2GiB\"`");
            None
        }
    };
    let high = bytes("memory_high", &table.memory_high);
    let (high, max) = high.zip(bytes("memory_max", &table.memory_max))?;
    if high > max {
        let key = if section.has("memory_high") {
            "memory_high"
        } else {
            "memory_max"
        };
        report!(out, error "E041" at section.value(key),
            "`memory_high` ({}) is above `memory_max` ({})", table.memory_high, table.memory_max;
            help: "set `memory_high` below `memory_max`");
    }
    Some(MemoryLimits { high, max })
}

/// Sets `max_sessions` of each listener within the limit of the process.
///
/// A default is lowered to fit. A value from the file that does not fit is an error.
pub(super) fn apply_session_limits(
    instances: &mut [AnyInstance],
    limits: &Limits,
    out: &mut Diagnostics,
) {
    let total = limits.max_sessions.get();
    for instance in instances {
        let location = instance.section.value("max_sessions");
        let default = instance.caps.default_max_sessions;
        let Some((default, listener)) = default.zip(instance.listener_mut()) else {
            continue;
        };
        let sessions = listener.max_sessions.map_or(0, Count::get);
        if sessions > total {
            report!(out, unavailable "E070" at location,
                "this listener allows {sessions} sessions, but the process only {total}";
                help: "set `max_sessions = {total}` here, or raise `max_sessions` in `[limits]`");
        }
        let default = Count::new(default.min(total) as u64);
        listener.max_sessions.get_or_insert(default);
    }
}

/// Sets the default `max_message_bytes` of each listener so that it accepts the largest message
/// that its routes allow. Warns if an explicit value is too small.
pub(super) fn apply_message_size_limits(
    instances: &mut [AnyInstance],
    ends: &[RouteEnd<'_>],
    limits: &Limits,
    root: &Section,
    out: &mut Diagnostics,
) {
    let has_general_limit = root.section("limits").has("max_message_bytes");
    // An end without a name belongs to all listeners of its adapter.
    let mut largest_routes = HashMap::new();
    for RouteEnd { end, spec, .. } in ends.iter().filter(|end| end.spec.checks_message_size) {
        let key = (
            end.adapter.protocol,
            end.adapter.role.as_str(),
            &*end.instance,
        );
        let largest = largest_routes.entry(key).or_insert(&spec.route);
        if spec.route.max_message_bytes >= largest.max_message_bytes {
            *largest = &spec.route;
        }
    }
    for instance in instances {
        let general = match instance.caps.default_max_message_bytes {
            Some(bytes) if !has_general_limit => bytes as u64,
            _ => limits.max_message_bytes.as_u64(),
        };
        let adapter = &instance.adapter;
        let of_name = |name| largest_routes.get(&(adapter.protocol, adapter.role.as_str(), name));
        let largest = of_name(&*instance.name).or_else(|| of_name(""));
        let largest = largest.map(|route| (route.name.clone(), route.max_message_bytes as u64));
        let needed = largest.as_ref().map_or(0, |(_, bytes)| *bytes);
        let location = instance.section.value("max_message_bytes");
        let Some(listener) = instance.listener_mut() else {
            continue;
        };
        let default = Size::new(needed.max(general));
        let limit = listener.max_message_bytes.get_or_insert(default).as_u64();
        if limit < needed
            && let Some((route, _)) = largest
        {
            let limit = format_size(limit);
            let needed = format_size(needed);
            report!(out, warning "W015" at location,
                "route `{route}` allows messages of {needed}, but this listener only {limit}";
                help: "set `max_message_bytes = \"{needed}\"`");
        }
    }
}

/// Warns if `/metrics` will have more series than monitoring systems usually expect from one
/// target.
pub fn check_series(config: &Config, out: &mut Diagnostics) {
    let series = PROCESS_SERIES
        + ROUTE_SERIES * config.routes.len()
        + INSTANCE_SERIES * config.instances.len();
    if series > SERIES_WARNING_THRESHOLD {
        report!(out, warning "W018" at config.loaded.root.location(),
            "`/metrics` will have about {series} series";
            help: "make sure that your monitoring can store them, or split the routes over several \
                   gateways");
    }
}

/// Checks the worst-case memory use against the machine's memory.
pub(super) fn check_memory(config: &Config, out: &mut Diagnostics) {
    let root = &config.loaded.root;
    let settings = &config.settings;
    if config.loaded.input.allow_overcommit {
        return;
    }
    let Some(memory) = settings.machine_memory else {
        return;
    };
    let (sessions, routes) = worst_case_memory(config);
    let total = sessions.saturating_add(routes);
    let max_held = settings.limits.max_held_bytes.as_u64();
    let available = format!("but this machine has {}", rounded_size(memory));
    // Only an explicit `max_held_bytes` causes an error, because the default is sized for a large
    // machine.
    if sessions > 0 && max_held > memory && root.has("limits.max_held_bytes") {
        report!(out, unavailable "E071" at root.value("limits.max_held_bytes"),
            "clients may hold {}, {available}", format_size(max_held);
            help: "lower `max_held_bytes`, or pass `--allow-overcommit`");
    } else if total > memory {
        report!(out, warning "W014" at root.value("limits.max_sessions"),
            "sessions and routes may use {}, {available}", rounded_size(total);
            help: "lower `max_sessions` of the listeners, `max_held_bytes` in `[limits]` or the \
                   `buffer` of routes, or pass `--allow-overcommit`");
    }
}

/// Returns the maximum memory use of sessions and of route buffers, in bytes.
fn worst_case_memory(config: &Config) -> (u64, u64) {
    let routes = budget::max_bytes(&config.routes);
    let mut clients = 0_u64;
    let mut brokers = 0_u64;
    for component in &config.components {
        let sum = if component.adapter.role == RoleKind::Listener {
            &mut clients
        } else {
            &mut brokers
        };
        *sum = sum.saturating_add(component.max_memory());
    }
    // Clients are refused before they take the process above `memory_high`.
    let high = config.memory.map_or(u64::MAX, |memory| memory.high);
    let sessions = clients.min(high.saturating_sub(routes).max(high / 4));
    (sessions.saturating_add(brokers), routes)
}

fn rounded_size(bytes: u64) -> String {
    match bytes {
        0..MIB => format!("{} KiB", bytes / KIB),
        MIB..GIB => format!("{} MiB", bytes / MIB),
        GIB.. => format!("{} GiB", bytes / GIB),
    }
}

/// Describes a configuration in one line: its tables and its worst-case memory.
#[must_use]
pub fn summary(config: &Config) -> String {
    let mut counts = Vec::new();
    for (count, noun) in [
        (config.brokers().count(), "broker"),
        (config.listeners().count(), "listener"),
        (config.routes.len(), "route"),
        (config.acl.len(), "ACL rule"),
    ] {
        match count {
            0 if noun != "route" => {}
            1 => counts.push(format!("1 {noun}")),
            _ => counts.push(format!("{count} {noun}s")),
        }
    }
    let (sessions, routes) = worst_case_memory(config);
    let sessions = match sessions {
        0 => String::new(),
        bytes => format!("{} for sessions and ", rounded_size(bytes)),
    };
    let counts = counts.join(", ");
    let routes = rounded_size(routes);
    let excess = describe_whole_reads(config);
    format!("{counts}; at most {sessions}{routes} for route buffers{excess}")
}

/// Names what can exceed the memory for route buffers, because a broker decides on its size.
fn describe_whole_reads(config: &Config) -> String {
    let routes = config.routes.iter();
    let mut units: Vec<&str> = routes
        .filter_map(|route| route.source.texts.reads_whole)
        .collect();
    if units.is_empty() {
        return String::new();
    }
    units.sort_unstable();
    units.dedup();
    format!(", plus one {} per connection", units.join(" or "))
}
