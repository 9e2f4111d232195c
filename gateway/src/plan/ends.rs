//! Reads the `from` or `to` table of a route (a route end). Finds the adapter of the broker or
//! listener that the table names, and lets that adapter parse the remaining keys.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use weida_engine::adapter::{AnyAdapter, AnyEnd, AnyInstance, RoleKind};
use weida_engine::config::{Diagnostics, Section, nearest};
use weida_engine::engine::End;
use weida_engine::report;

use super::{EndTarget, RouteScope};
use crate::names::{MAX_SUGGESTIONS, names};

const ADD_BROKER_HELP: &str = "add a `[[broker]]` with a `name` and this `url`";
const ROLES: [RoleKind; 2] = [RoleKind::Broker, RoleKind::Listener];

/// The brokers and listeners by their names.
#[derive(Debug)]
pub(crate) struct NamedTables<'a> {
    instances: HashMap<&'a str, Vec<&'a AnyInstance>>,
    /// For each of [`ROLES`], the names of all tables, including those with errors.
    names: [HashSet<String>; 2],
}

impl<'a> NamedTables<'a> {
    pub(crate) fn new(root: &Section, all: &'a [AnyInstance]) -> Self {
        let mut instances = HashMap::<_, Vec<_>>::new();
        for instance in all {
            instances.entry(&*instance.name).or_default().push(instance);
        }
        Self {
            instances,
            names: ROLES.map(|role| HashSet::from_iter(names(root, role.as_str()))),
        }
    }

    /// Returns the listener and the broker with this name, as far as they were read successfully.
    pub(super) fn instances(&self, name: &str) -> impl Iterator<Item = &'a AnyInstance> {
        self.instances.get(name).into_iter().flatten().copied()
    }
}

/// Reads the table `key` of `route`. Returns `None` without a diagnostic if the broker or listener
/// that the table names has errors of its own.
pub(super) fn read(
    scope: RouteScope<'_>,
    route: &Section,
    key: &str,
    end: End,
    out: &mut Diagnostics,
) -> Option<AnyEnd> {
    let noun = match end {
        End::Source => "source",
        End::Sink => "destination",
    };
    if !route.is_table(key) {
        let text = route.text(key);
        let broker = text.and_then(|url| broker_with_url(scope, url));
        let name = broker
            .as_deref()
            .or(text)
            .filter(|name| !roles_with_name(scope, name).is_empty());
        let help = if route.to_json()[key].is_array() {
            format!("write one `[[route]]` per {noun}, each with a single `{key} = {{ ... }}`")
        } else if name.is_none() && text.is_some_and(|text| text.contains("://")) {
            format!("{ADD_BROKER_HELP}, and write `{key} = {{ broker = \"NAME\" }}`")
        } else {
            format!(
                "write `{key} = {{ {} }}`",
                example_reference(scope, name, end)
            )
        };
        let (code, location, problem) = if route.has(key) {
            ("E005", route.value(key), "must be a table")
        } else {
            ("E009", route.key(key), "is missing")
        };
        out.error(code, location, format!("`{key}` {problem}"), help);
        return None;
    }
    let section = route.section(key);
    let (adapter, instance) = find_adapter(scope, &section, end, out)?;
    let section = section.with_protocol(adapter.protocol);
    let mut reader = section.reader();
    reader.read::<EndTarget>(out);
    let end = adapter.read_end(end, instance, &section, &mut reader, out);
    reader.finish(out);
    end
}

fn find_adapter(
    scope: RouteScope<'_>,
    section: &Section,
    end: End,
    out: &mut Diagnostics,
) -> Option<(AnyAdapter, Arc<str>)> {
    let adapter_keys = scope.adapters.iter().filter_map(|adapter| adapter.end_key);
    let keys = ["broker", "listener", "socket"]
        .into_iter()
        .chain(adapter_keys);
    let key = match keys
        .clone()
        .filter(|key| section.has(key))
        .collect::<Vec<_>>()[..]
    {
        [key] => key,
        [] => {
            let misspelled = |key| Some((key, nearest(key, keys.clone())?));
            if let Some((key, suggestion)) = section.keys().find_map(misspelled) {
                report!(out, error "E003" at section.key(key),
                    "unknown key `{key}`"; help: "did you mean `{suggestion}`?");
            } else {
                report!(out, error "E031" at section.location(),
                    "this end names no broker or listener";
                    help: "add `{}`", example_reference(scope, None, end));
            }
            return None;
        }
        [first, second, ..] => {
            report!(out, error "E031" at section.key(second),
                "a route end cannot have both `{first}` and `{second}`"; help: "remove `{second}`");
            return None;
        }
    };
    if let Some(adapter) = scope
        .adapters
        .iter()
        .find(|adapter| adapter.end_key == Some(key))
    {
        let is_complete = scope.complete_adapters.contains(adapter);
        return is_complete.then(|| (adapter.clone(), "".into()));
    }
    find_instance(scope, section, key, end, out)
}

/// Finds the broker or listener that the value of `key` names.
fn find_instance(
    scope: RouteScope<'_>,
    section: &Section,
    key: &str,
    end: End,
    out: &mut Diagnostics,
) -> Option<(AnyAdapter, Arc<str>)> {
    let Some(name) = section.text(key) else {
        report!(out, error "E005" at section.value(key),
            "`{key}` must be a name in quotes";
            help: "replace it with `{}`", example_reference(scope, None, end));
        return None;
    };
    let mut named = Vec::from_iter(scope.named_tables.instances(name));
    named.retain(|instance| can_name_role(key, instance.adapter.role));
    // `socket = NAME` can match both a listener and a broker. Prefer the one whose protocol
    // supports both roles, since `socket` is meant for such protocols.
    let mut socket_instances = named.iter().filter(|AnyInstance { adapter, .. }| {
        let same_protocol = scope
            .adapters
            .iter()
            .filter(|other| other.protocol == adapter.protocol);
        !adapter.shared && same_protocol.count() > 1
    });
    let preferred = socket_instances.next();
    if socket_instances.next().is_some() {
        report!(out, error "E010" at section.value(key),
            "both a listener and a broker are named `{name}`";
            help: "replace it with `listener = {name:?}` or `broker = {name:?}`");
        return None;
    }
    if let Some(instance) = preferred.or_else(|| named.first()) {
        if let Some(adapter_key) = instance.adapter.end_key {
            report!(out, error "E031" at section.value(key),
                "a route does not name the {adapter_key} listener `{name}`";
                help: "replace `{key} = {name:?}` with the path to serve: `{adapter_key} = \
                       \"/events\"`");
            return None;
        }
        return Some((instance.adapter.clone(), Arc::clone(&instance.name)));
    }
    match roles_with_name(scope, name)[..] {
        [] => report_unknown(scope, section, key, name, out),
        [role] if !can_name_role(key, role) => {
            let role = role.as_str();
            report!(out, error "E030" at section.key(key),
                "`{name}` is a {role}, not a {key}"; help: "replace it with `{role} = {name:?}`");
        }
        _ => {}
    }
    None
}

/// Returns whether `key` (`broker`, `listener` or `socket`) can refer to a table of this role.
fn can_name_role(key: &str, role: RoleKind) -> bool {
    key == "socket" || key == role.as_str()
}

/// Returns the roles of the tables with this name, including those with errors.
fn roles_with_name(scope: RouteScope<'_>, name: &str) -> Vec<RoleKind> {
    let roles = ROLES.into_iter().zip(&scope.named_tables.names);
    let roles = roles.filter(|(_, names)| names.contains(name));
    roles.map(|(role, _)| role).collect()
}

/// Returns the name of the broker that has this URL.
fn broker_with_url(scope: RouteScope<'_>, url: &str) -> Option<String> {
    let brokers = scope.root.sections("broker");
    let broker = brokers
        .iter()
        .find(|broker| broker.texts("url").contains(&url))?;
    broker.text("name").map(str::to_owned)
}

fn report_unknown(
    scope: RouteScope<'_>,
    section: &Section,
    key: &str,
    name: &str,
    out: &mut Diagnostics,
) {
    let table = if key == "listener" { key } else { "broker" };
    let add = if name.contains("://") {
        format!("{ADD_BROKER_HELP}, and write its name here")
    } else {
        format!("add a `[[{table}]]` with `name = {name:?}`")
    };
    let help = if out.error_count() < MAX_SUGGESTIONS {
        let roles = ROLES.into_iter().filter(|role| can_name_role(key, *role));
        let known = Vec::from_iter(roles.flat_map(|role| names(scope.root, role.as_str())));
        let broker = broker_with_url(scope, name);
        let similar = nearest(name, known.iter().map(String::as_str));
        match broker.as_deref().or(similar) {
            Some(suggestion) => format!("did you mean `{suggestion}`?"),
            None if known.is_empty() => add,
            None => format!("use one of `{}`, or {add}", known.join("`, `")),
        }
    } else {
        add
    };
    let name = weida_engine::config::mask_urls(name);
    let message = format!("there is no {key} `{name}`");
    out.error("E030", section.value(key), message, help);
}

/// Returns an example entry such as `broker = "NAME"` for a help text. It refers to the table
/// called `name` if given, or else to any existing broker or listener.
fn example_reference(scope: RouteScope<'_>, name: Option<&str>, end: End) -> String {
    let mut candidates = scope.instances.iter().filter(|instance| {
        instance.adapter.end_key.is_none() && name.is_none_or(|name| *instance.name == *name)
    });
    let instance = match end {
        End::Source => candidates.next(),
        End::Sink => candidates.next_back(),
    };
    instance.map_or_else(
        || "broker = \"NAME\"".to_owned(),
        |instance| format!("{} = {:?}", instance.adapter.role.as_str(), instance.name),
    )
}

/// Returns the values that name a source without topic filters. A list becomes one name.
pub(super) fn source_names(from: &AnyEnd) -> impl Iterator<Item = String> {
    let keys = [
        "queue", "address", "weida", "stream", "bucket", "exchange", "topic",
    ];
    let names = keys.map(|key| from.section.texts(key).join(", "));
    names.into_iter().filter(|name| !name.is_empty())
}

/// Describes a destination by its broker or address, and the objects that it names there.
pub(super) fn destination_label(to: &AnyEnd, address: Option<&str>) -> String {
    let mut parts = vec![match to.adapter.end_key.zip(address) {
        Some((key, address)) => format!("{key} {address}"),
        None => format!("{} {}", to.adapter.role.as_str(), to.instance),
    }];
    let table = to.section.to_written_json();
    for key in ["exchange", "queue", "address", "stream", "bucket", "table"] {
        let name = table[key].as_str().filter(|name| !name.is_empty());
        parts.extend(name.map(|name| format!("{key} {name}")));
    }
    parts.join(", ")
}
