//! Finds the adapter of a route end, and has it read the end's keys.

use std::sync::Arc;

use weida_bridge::adapter::{AnyAdapter, AnyEnd, RoleKind};
use weida_bridge::config::{Diagnostics, Section, legacy, nearest};
use weida_bridge::engine::End;

use super::{EndTarget, Scope};
use crate::config::instances::are_complete;

/// Reads the table `key` of `route`. Returns `None` without a diagnostic if the broker or listener
/// that it names has errors of its own.
pub(super) fn read(
    scope: Scope<'_>,
    route: &Section,
    key: &str,
    end: End,
    out: &mut Diagnostics,
) -> Option<AnyEnd> {
    let table = match end {
        End::Source => "route.from",
        End::Sink => "route.to",
    };
    if !route.is_table(key) {
        let name = route
            .text(key)
            .filter(|name| !roles(scope, name).is_empty());
        let help = format!("write `{key} = {{ {} }}`", example(scope, name, end));
        match route.has(key) {
            true => out.error(
                "E005",
                route.value(key),
                format!("`{key}` must be a table"),
                help,
            ),
            false => out.error("E009", route.key(key), format!("`{key}` is missing"), help),
        }
        return None;
    }
    let section = legacy::upgrade(&route.section(key), table, None, out);
    let (adapter, instance) = find_adapter(scope, &section, end, out)?;
    let section = legacy::upgrade(&section, table, Some(adapter.protocol), out);
    let mut reader = section.reader();
    reader.read::<EndTarget>(out);
    let end = adapter.read_end(end, instance, &section, &mut reader, out);
    reader.finish(out);
    end
}

fn find_adapter(
    scope: Scope<'_>,
    section: &Section,
    end: End,
    out: &mut Diagnostics,
) -> Option<(AnyAdapter, Arc<str>)> {
    let own_keys = scope.adapters.iter().filter_map(|adapter| adapter.end_key);
    let keys = ["broker", "listener", "socket"].into_iter().chain(own_keys);
    let key = match keys.filter(|key| section.has(key)).collect::<Vec<_>>()[..] {
        [key] => key,
        [] => {
            let misspelled = section
                .keys()
                .find_map(|key| Some((key, nearest(key, ["broker", "listener"])?)));
            match misspelled {
                Some((key, meant)) => {
                    let help = format!("did you mean `{meant}`?");
                    out.error(
                        "E003",
                        section.key(key),
                        format!("unknown key `{key}`"),
                        help,
                    );
                }
                None => {
                    let help = format!("add `{}`", example(scope, None, end));
                    out.error(
                        "E031",
                        section.location(),
                        "this end names no broker or listener",
                        help,
                    );
                }
            }
            return None;
        }
        [first, second, ..] => {
            let message = format!("a route end cannot have both `{first}` and `{second}`");
            out.error(
                "E031",
                section.key(second),
                message,
                format!("remove `{second}`"),
            );
            return None;
        }
    };
    if let Some(adapter) = scope
        .adapters
        .iter()
        .find(|adapter| adapter.end_key == Some(key))
    {
        let is_complete = are_complete(adapter, scope.instances, scope.root, scope.adapters);
        return is_complete.then(|| (adapter.clone(), "".into()));
    }
    let Some(name) = section.text(key) else {
        let help = format!("write `{}`", example(scope, None, end));
        out.error(
            "E005",
            section.value(key),
            format!("`{key}` must be a name in quotes"),
            help,
        );
        return None;
    };
    let fits = |role: RoleKind| key == "socket" || key == role.as_str();
    let mut named = scope
        .instances
        .iter()
        .filter(|instance| *instance.name == *name && fits(instance.adapter.role));
    // If both roles have the name, the listener's protocol may not be the one with sockets.
    let has_sockets = |adapter: &AnyAdapter| {
        let same_protocol = scope
            .adapters
            .iter()
            .filter(|other| other.protocol == adapter.protocol);
        !adapter.shared && same_protocol.count() > 1
    };
    let preferred = named
        .clone()
        .find(|instance| has_sockets(&instance.adapter));
    let mut candidates = named
        .clone()
        .filter(|instance| has_sockets(&instance.adapter));
    if candidates.nth(1).is_some() {
        let message = format!("both a listener and a broker are named `{name}`");
        let help = format!("write `listener = {name:?}` or `broker = {name:?}`");
        out.error("E010", section.value(key), message, help);
        return None;
    }
    if let Some(instance) = preferred.or_else(|| named.next()) {
        if let Some(own_key) = instance.adapter.end_key {
            let message = format!("a route does not name the {own_key} listener `{name}`");
            let help = format!(
                "replace `{key} = {name:?}` with the path to serve: `{own_key} = \"/events\"`"
            );
            out.error("E031", section.value(key), message, help);
            return None;
        }
        return Some((instance.adapter.clone(), Arc::clone(&instance.name)));
    }
    match roles(scope, name)[..] {
        [] => report_unknown(scope, section, key, name, out),
        [role] if !fits(role) => {
            let role = role.as_str();
            let help = format!("write `{role} = {name:?}`");
            out.error(
                "E030",
                section.key(key),
                format!("`{name}` is a {role}, not a {key}"),
                help,
            );
        }
        _ => {}
    }
    None
}

/// Returns the names of all tables of one role, including those with errors.
fn names(scope: Scope<'_>, role: RoleKind) -> Vec<String> {
    let tables = scope.root.sections(role.as_str());
    tables
        .iter()
        .filter_map(|table| table.text("name"))
        .map(str::to_owned)
        .collect()
}

/// Returns the roles of the tables with this name.
fn roles(scope: Scope<'_>, name: &str) -> Vec<RoleKind> {
    let roles = [RoleKind::Broker, RoleKind::Listener].into_iter();
    roles
        .filter(|role| names(scope, *role).iter().any(|known| known == name))
        .collect()
}

fn report_unknown(
    scope: Scope<'_>,
    section: &Section,
    key: &str,
    name: &str,
    out: &mut Diagnostics,
) {
    let roles = [RoleKind::Broker, RoleKind::Listener].into_iter();
    let roles = roles.filter(|role| key == "socket" || key == role.as_str());
    let known: Vec<String> = roles.flat_map(|role| names(scope, role)).collect();
    let table = if key == "listener" { key } else { "broker" };
    let add = match name.contains("://") {
        true => {
            "add a `[[broker]]` with a `name` and this `url`, and write its name here".to_owned()
        }
        false => format!("add a `[[{table}]]` with `name = {name:?}`"),
    };
    let help = match nearest(name, known.iter().map(String::as_str)) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None if known.is_empty() => add,
        None => format!("use one of `{}`, or {add}", known.join("`, `")),
    };
    let name = weida_bridge::config::mask_urls(name);
    out.error(
        "E030",
        section.value(key),
        format!("there is no {key} `{name}`"),
        help,
    );
}

/// Returns a key that names an existing table: `name`, or else one that suits the end.
fn example(scope: Scope<'_>, name: Option<&str>, end: End) -> String {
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
