//! Generates the pages in `docs/reference/configuration/`, one per table. The text above each
//! page's marker is written by hand.

use std::collections::BTreeSet;

use weida_engine::config::schema;
use weida_gateway::config::{KeyReference, TableReference, reference};
use weida_gateway::registry::adapters;

use crate::common::config::repository_path;

const MARKER: &str = "<!-- Generated from the configuration structs. BLESS=1 rewrites it. -->\n";

/// The keys that most configurations use, in the order in which their page shows them. A table
/// without an entry is short, and its struct declares the common keys first.
#[rustfmt::skip]
const COMMON_KEYS: &[(&str, &[&str])] = &[
    ("broker", &["name", "url", "username", "password", "tls", "protocol"]),
    ("route", &["name", "from", "to", "overflow", "when", "transform", "headers", "delivery"]),
    ("listener", &["name", "protocol", "bind", "auth", "tls"]),
    ("acl", &["principals", "listener", "publish", "subscribe", "deny_publish", "deny_subscribe"]),
    ("limits", &["max_message_bytes", "max_sessions", "max_connections_per_ip"]),
];

/// Returns the heading of a key, its type and default, its description, and its values.
fn entry(key: &KeyReference) -> String {
    let path = &key.path;
    if key.schema.get("x-form-of").is_some() {
        return String::new();
    }
    let name = if key.schema["x-type"] == "secret" {
        format!("`{path}_env`, `{path}_file`, `{path}`")
    } else {
        format!("`{path}`")
    };
    let default = match (path.rsplit_once('.'), &key.default) {
        (Some((table, _)), _) if key.is_required => format!("; required in `{table}`"),
        (None, _) if key.is_required => "; **required**".to_owned(),
        (_, Some(value)) => format!("; default: `{value}`"),
        (_, None) => String::new(),
    };
    let value_type = &key.value_type;
    let description = schema::description(&key.schema);
    let mut text = format!("\n### {name}\n\n*{value_type}{default}*\n\n{description}\n");
    let choices = schema::choices(&key.schema).into_iter();
    let choices = choices.filter(|(_, meaning)| !meaning.is_empty());
    for (index, (value, meaning)) in choices.enumerate() {
        let meaning = Vec::from_iter(meaning.split_whitespace()).join(" ");
        let separator = if index == 0 { "\n" } else { "" };
        text.extend([separator, &format!("- `{value}`: {meaning}\n")]);
    }
    text
}

fn section<'a>(title: &str, keys: impl IntoIterator<Item = &'a KeyReference>) -> String {
    let entries: String = keys.into_iter().map(entry).collect();
    format!("\n## {title}\n{entries}")
}

/// Returns the sections of the keys that do not depend on the protocol, the common ones first.
fn shared_sections(table: &TableReference) -> String {
    let Some((_, common)) = COMMON_KEYS.iter().find(|(path, _)| *path == table.path) else {
        return section("Keys", &table.keys);
    };
    for name in *common {
        let exists = table.keys.iter().any(|key| key.path == *name);
        assert!(exists, "`{}` has no key `{name}`", table.path);
    }
    let rank = |key: &&KeyReference| {
        let top_level = key.path.split('.').next();
        common.iter().position(|name| Some(*name) == top_level)
    };
    let (mut first, rest): (Vec<_>, Vec<_>) =
        table.keys.iter().partition(|key| rank(key).is_some());
    first.sort_by_key(rank);
    section("Common keys", first) + &section("Other keys", rest)
}

/// Returns the generated part of the page of the table at `path`.
fn table_page(tables: &[TableReference], path: &str) -> String {
    let is_shown = |table: &&TableReference| table.path == path && !table.keys.is_empty();
    let tables = Vec::from_iter(tables.iter().filter(is_shown));
    let protocol = |table: &TableReference| table.adapter.as_ref().map(|adapter| adapter.title);
    let mut page = String::new();
    // ZeroMQ's listeners and brokers have the same keys, and share a section.
    for group in tables.chunk_by(|a, b| protocol(a) == protocol(b) && a.keys == b.keys) {
        let adapters = group.iter().filter_map(|table| table.adapter.as_ref());
        let roles = Vec::from_iter(adapters.map(|adapter| adapter.role.as_str())).join("s and ");
        page += &match protocol(group[0]) {
            Some(protocol) => section(&format!("Keys for {protocol} {roles}s"), &group[0].keys),
            None => shared_sections(group[0]),
        };
    }
    page
}

/// Returns the tables, with the keys inside a route's `from` and `to` in tables of their own.
fn tables() -> Vec<TableReference> {
    let mut tables = reference(&adapters());
    let route = tables.iter_mut().find(|table| table.path == "route");
    let route = route.expect("the table of routes");
    let ends = [("route.from", "from."), ("route.to", "to.")].map(|(path, prefix)| {
        let nested = route
            .keys
            .extract_if(.., |key| key.path.starts_with(prefix));
        let keys = nested.map(|key| KeyReference {
            path: key.path[prefix.len()..].to_owned(),
            ..key
        });
        TableReference {
            path,
            adapter: None,
            keys: keys.collect(),
        }
    });
    ends.into_iter().chain(tables).collect()
}

#[test]
fn reference_pages_are_up_to_date() {
    let tables = tables();
    let paths = BTreeSet::from_iter(tables.iter().map(|table| table.path));
    let pages = paths.into_iter();
    let pages = pages.map(|path| (path.replace('.', "-"), table_page(&tables, path)));
    for (name, generated) in pages {
        let name = format!("docs/reference/configuration/{name}.md");
        let text = std::fs::read_to_string(repository_path(&name)).unwrap_or_default();
        let Some((head, written)) = text.split_once(MARKER) else {
            panic!("create {name} with a title, an example and the line {MARKER}");
        };
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(repository_path(&name), [head, MARKER, &generated].concat()).unwrap();
        } else {
            assert!(written == generated, "{name} is outdated: run with BLESS=1");
        }
    }
}
