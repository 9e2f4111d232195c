//! `[limits]` and `[[tenant]]`, and the limits that are derived from them or checked against them.

use std::collections::HashSet;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_bridge::adapter::{AnyInstance, AnySpec, RoleKind, RouteEnd};
use weida_bridge::config::{
    Count, Diagnostics, GIB, KIB, Limits, MIB, Section, Size, format_size, legacy, parse_size,
};

use super::names::{check_reference, unique_name};
use super::{Config, RouteConfig, machine};

/// The file descriptors that are reserved for listeners, the store and the admin API.
const SPARE_FILES: u64 = 64;
/// The number of metric series from which `check` warns.
const MANY_SERIES: usize = 10_000;
// The approximate number of metric series of the process, a route, and a broker or listener.
const PROCESS_SERIES: usize = 320;
const ROUTE_SERIES: usize = 135;
const INSTANCE_SERIES: usize = 55;

/// The keys of `[limits]` that only the gateway uses.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(super) struct MemoryTable {
    /// The memory use above which new sessions are rejected and route buffers are halved. A size,
    /// or a percentage of the machine's or control group's memory.
    #[default("75%")]
    memory_high: String,
    /// The memory use above which sources are paused until it falls below `memory_high`.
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
    let section = legacy::upgrade(&root.section("limits"), "limits", None, out);
    let (mut reader, errors) = (section.reader(), out.error_count());
    let mut limits: Limits = reader.read(out).unwrap_or_default();
    let memory: MemoryTable = reader.read(out).unwrap_or_default();
    reader.finish(out);

    let open_files = machine::open_file_limit().unwrap_or(u64::MAX);
    let (sessions, possible) = (
        limits.max_sessions.as_u64(),
        open_files.saturating_sub(SPARE_FILES),
    );
    if sessions > possible && section.has("max_sessions") && out.error_count() == errors {
        let needed = sessions + SPARE_FILES;
        let message =
            format!("{sessions} sessions need {needed} open files, but the limit is {open_files}");
        let help = format!(
            "set `max_sessions = {possible}`, or raise the hard limit (`ulimit -Hn`, \
             `LimitNOFILE=`)"
        );
        out.error("E070", section.value("max_sessions"), message, help);
    } else {
        limits.max_sessions = Count::new(sessions.min(possible).max(1));
    }

    let mut bytes = |key: &str, text: &str| match (
        text.strip_suffix('%').map(str::parse::<u64>),
        parse_size(text),
    ) {
        (Some(Ok(percent @ 1..=100)), _) => Some(machine_memory? / 100 * percent),
        (None, Ok(size @ 1..)) => Some(size),
        _ => {
            let help = format!("write a percentage or a size: `{key} = \"80%\"` or `\"2GiB\"`");
            out.error(
                "E007",
                section.value(key),
                format!("`{key}` cannot be {text:?}"),
                help,
            );
            None
        }
    };
    let thresholds =
        bytes("memory_high", &memory.memory_high).zip(bytes("memory_max", &memory.memory_max));
    if thresholds.is_some_and(|(high, max)| high > max) {
        let key = if section.has("memory_high") {
            "memory_high"
        } else {
            "memory_max"
        };
        let MemoryTable {
            memory_high,
            memory_max,
        } = &memory;
        let message = format!("`memory_high` ({memory_high}) is above `memory_max` ({memory_max})");
        out.error(
            "E041",
            section.value(key),
            message,
            "set `memory_high` below `memory_max`",
        );
    }
    (
        limits,
        thresholds.map(|(high, max)| MemoryLimits { high, max }),
    )
}

/// Limits that the listeners and routes of one tenant share.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct TenantTable {
    /// The most sessions of all its listeners.
    max_sessions: Option<Count<1, 1_000_000>>,
    /// The most messages per second of all its routes. Others wait, or are dropped by a fan-out.
    messages_per_second: Option<Count<0, 100_000_000>>,
    /// The most data that its routes keep in the store. Above it, their sources wait.
    store_bytes: Option<Size<KIB, { 1024 * GIB }>>,
}

/// The limits of one tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    /// The tenant's name.
    pub name: Arc<str>,
    /// The most sessions of all its listeners.
    pub max_sessions: Option<usize>,
    /// The most messages per second of all its routes.
    pub messages_per_second: Option<u32>,
    /// The most payload bytes that its routes keep in the store.
    pub store_bytes: Option<u64>,
}

pub(super) fn tenants(root: &Section, out: &mut Diagnostics) -> Vec<Tenant> {
    let sections = root.sections("tenant");
    // Without any `[[tenant]]`, a tenant is only a label that needs no definition.
    for table in ["listener", "credential", "route"]
        .iter()
        .filter(|_| !sections.is_empty())
    {
        for section in root.sections(table) {
            check_reference(&section, "tenant", &sections, out);
        }
    }
    let mut taken = HashSet::new();
    let tenant = |section: &Section| {
        let mut reader = section.reader();
        reader.skip(&["name"]);
        let table = reader.read::<TenantTable>(out);
        reader.finish(out);
        let table = table?;
        Some(Tenant {
            name: unique_name(section, "tenant", &mut taken, out)?.into(),
            max_sessions: table.max_sessions.map(Count::get),
            messages_per_second: table
                .messages_per_second
                .map(Count::as_u32)
                .filter(|rate| *rate > 0),
            store_bytes: table.store_bytes.map(Size::as_u64),
        })
    };
    sections.iter().filter_map(tenant).collect()
}

/// Sets `max_sessions` of each listener within the limits of the process and its tenant.
///
/// A default is lowered to fit. A value from the file that does not fit is an error.
pub(super) fn fit_sessions(
    instances: &mut [AnyInstance],
    limits: &Limits,
    tenants: &[Tenant],
    root: &Section,
    out: &mut Diagnostics,
) {
    let total = limits.max_sessions.get();
    let mut listeners = Vec::new();
    for instance in instances {
        let location = instance.section.value("max_sessions");
        let Some((default, listener)) = instance
            .caps
            .default_max_sessions
            .zip(instance.listener_mut())
        else {
            continue;
        };
        if let Some(sessions) = listener
            .max_sessions
            .map(Count::get)
            .filter(|sessions| *sessions > total)
        {
            let message =
                format!("this listener allows {sessions} sessions, but the process only {total}");
            let help =
                format!("set `max_sessions = {total}` here, or raise `max_sessions` in `[limits]`");
            out.error("E070", location, message, help);
        }
        listeners.push((listener, default.min(total)));
    }
    for tenant in tenants {
        let Some(max) = tenant.max_sessions else {
            continue;
        };
        let own = listeners
            .iter_mut()
            .filter(|(listener, _)| listener.tenant.as_deref() == Some(&tenant.name));
        let (fixed, flexible): (Vec<_>, Vec<_>) =
            own.partition(|(listener, _)| listener.max_sessions.is_some());
        let reserved: usize = fixed
            .iter()
            .filter_map(|(listener, _)| listener.max_sessions)
            .map(Count::get)
            .sum();
        let needed = reserved + flexible.len();
        if needed > max {
            let tables = root.sections("tenant");
            let table = tables
                .iter()
                .find(|table| table.text("name") == Some(&tenant.name));
            let message = format!(
                "the listeners of `{}` need {needed} sessions, but it allows {max}",
                tenant.name
            );
            let help =
                format!("set `max_sessions = {needed}` here, or lower it on those listeners");
            out.error(
                "E041",
                table.unwrap_or(root).value("max_sessions"),
                message,
                help,
            );
            continue;
        }
        let share = (max - reserved) / flexible.len().max(1);
        for (_, default) in flexible {
            *default = share.min(*default);
        }
    }
    for (listener, default) in listeners {
        listener
            .max_sessions
            .get_or_insert(Count::new(default as u64));
    }
}

/// Sets `max_message_bytes` of each listener so that it admits the messages of its routes.
pub(super) fn fit_message_sizes(
    instances: &mut [AnyInstance],
    ends: &[RouteEnd<'_>],
    limits: &Limits,
    out: &mut Diagnostics,
) {
    for instance in instances
        .iter_mut()
        .filter(|instance| instance.adapter.role == RoleKind::Listener)
    {
        let own = ends.iter().filter(|RouteEnd { end, spec, .. }| {
            spec.sets_max_message_bytes
                && end.adapter == instance.adapter
                && (end.instance.is_empty() || end.instance == instance.name)
        });
        let largest = own
            .map(|end| &end.spec.route)
            .max_by_key(|route| route.max_message_bytes);
        let needed = largest.map_or(0, |route| route.max_message_bytes as u64);
        let location = instance.section.value("max_message_bytes");
        let Some(listener) = instance.listener_mut() else {
            continue;
        };
        let default = Size::new(needed.max(limits.max_message_bytes.as_u64()));
        let limit = listener.max_message_bytes.get_or_insert(default).as_u64();
        if let Some(route) = largest.filter(|_| limit < needed) {
            let (limit, needed) = (format_size(limit), format_size(needed));
            let message = format!(
                "route `{}` allows messages of {needed}, but this listener only {limit}",
                route.id
            );
            out.warning(
                "W015",
                location,
                message,
                format!("set `max_message_bytes = \"{needed}\"`"),
            );
        }
    }
}

/// Warns if `/metrics` will have more series than monitoring systems usually expect of a target.
pub fn check_series(config: &Config, out: &mut Diagnostics) {
    let series = PROCESS_SERIES
        + ROUTE_SERIES * config.routes.len()
        + INSTANCE_SERIES * config.instances.len();
    if series > MANY_SERIES {
        let message = format!("`/metrics` will have about {series} series");
        let help = "make sure that your monitoring can store them, or split the routes over \
                    several gateways";
        out.warning("W018", config.loaded.root.location(), message, help);
    }
}

/// Checks the worst-case memory against that of the machine.
pub(super) fn check_memory(config: &Config, out: &mut Diagnostics) {
    let root = &config.loaded.root;
    let Some(memory) = config
        .settings
        .machine_memory
        .filter(|_| !config.loaded.input.allow_overcommit)
    else {
        return;
    };
    let (sessions, routes) = worst_case_memory(config);
    let (total, held) = (
        sessions.saturating_add(routes),
        config.settings.limits.max_held_bytes.as_u64(),
    );
    let available = format!("but this machine has {}", rounded_size(memory));
    // Only a value from the file is an error. Defaults describe a large machine.
    if sessions > 0 && held > memory && root.has("limits.max_held_bytes") {
        let message = format!("clients may hold {}, {available}", format_size(held));
        let help = "lower `max_held_bytes`, or pass `--allow-overcommit`";
        out.error("E071", root.value("limits.max_held_bytes"), message, help);
    } else if total > memory {
        let message = format!(
            "sessions and routes may use {}, {available}",
            rounded_size(total)
        );
        let help = "lower `max_sessions` of the listeners, `max_held_bytes` in `[limits]` or the \
                    `buffer` of routes, or pass `--allow-overcommit`";
        out.warning("W014", root.value("limits.max_sessions"), message, help);
    }
}

/// Returns the most memory that sessions, and that route buffers, can use.
fn worst_case_memory(config: &Config) -> (u64, u64) {
    (
        config
            .components
            .iter()
            .map(AnySpec::max_memory)
            .fold(0, u64::saturating_add),
        config
            .routes
            .iter()
            .map(RouteConfig::waiting_bytes)
            .fold(0, u64::saturating_add),
    )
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
    let counts = [
        (config.brokers().count(), "broker"),
        (config.listeners().count(), "listener"),
        (config.routes.len(), "route"),
        (config.acl.len(), "ACL rule"),
    ];
    let counts = counts
        .iter()
        .filter(|(count, noun)| *count > 0 || *noun == "route");
    let counts =
        counts.map(|(count, noun)| format!("{count} {noun}{}", if *count == 1 { "" } else { "s" }));
    let (sessions, routes) = worst_case_memory(config);
    let sessions = match sessions {
        0 => String::new(),
        bytes => format!("{} for sessions and ", rounded_size(bytes)),
    };
    let counts = counts.collect::<Vec<_>>().join(", ");
    format!(
        "{counts}; at most {sessions}{} for route buffers",
        rounded_size(routes)
    )
}
