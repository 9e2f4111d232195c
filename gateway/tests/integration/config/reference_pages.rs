//! Generates the pages in `docs/reference/configuration/`. A large table has a page, and a small
//! one a section of a shared page. The text above each marker is written by hand.

use std::collections::BTreeSet;

use weida_engine::config::schema;
use weida_gateway::config::{KeyReference, TableReference, reference};
use weida_gateway::registry::adapters;

use crate::common::config::repository_path;

const MARKER: &str = "<!-- Generated from the configuration structs. BLESS=1 rewrites it. -->\n";

/// The page and the heading of each table that shares its page with others.
const SHARED_PAGES: &[(&str, &str)] = &[
    ("access", "[[acl]]"),
    ("access", "[[credential]]"),
    ("access", "[[peer]]"),
    ("gateway", "[gateway]"),
    ("gateway", "[limits]"),
    ("gateway", "[store]"),
    ("gateway", "[admin]"),
    ("gateway", "[telemetry]"),
    ("gateway", "[identity]"),
    ("gateway", "[link]"),
    ("gateway", "[cluster]"),
];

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

/// The tables that only hold a protocol's other keys, and need no entry of their own.
const NAMESPACES: &[&str] = &["amqp", "http", "kafka", "mqtt", "nats", "zmq"];

/// The length in bytes from which a section links to the entries of an earlier section, instead of
/// repeating them.
const MIN_LINKED_BYTES: usize = 150;

/// A protocol's section that later sections can link to.
struct WrittenSection {
    link: String,
    entries: Vec<String>,
}

/// Returns the list of a key's values with their meanings. It is empty if a value has no meaning,
/// or if the meanings are so short that they only spell out the values.
fn value_list(key: &KeyReference) -> String {
    let mut list = String::from("\n");
    let mut most_words = 0;
    for (value, meaning) in schema::choices(&key.schema) {
        let words = Vec::from_iter(meaning.split_whitespace());
        if words.is_empty() {
            return String::new();
        }
        most_words = most_words.max(words.len());
        list += &format!("- `{value}`: {}\n", words.join(" "));
    }
    if most_words > 4 { list } else { String::new() }
}

fn entry(key: &KeyReference) -> String {
    prefixed_entry("", key)
}

/// Returns the heading of a key, its type and default, its description, and its values.
fn prefixed_entry(prefix: &str, key: &KeyReference) -> String {
    let path = &key.path;
    if key.schema.get("x-form-of").is_some() {
        return String::new();
    }
    let name = if key.schema["x-type"] == "secret" {
        format!("`{prefix}{path}_env`, `{prefix}{path}_file`, `{prefix}{path}`")
    } else {
        format!("`{prefix}{path}`")
    };
    let default = match (path.rsplit_once('.'), &key.default) {
        (Some((table, _)), _) if key.is_required => format!("; required in `{table}`"),
        (None, _) if key.is_required => "; **required**".to_owned(),
        (_, Some(value)) => format!("; default: `{value}`"),
        (_, None) => String::new(),
    };
    let values = value_list(key);
    // The type starts with the values, each in backticks. The list replaces them.
    let value_type = match key.value_type.rsplit_once('`') {
        Some((_, other_types)) if !values.is_empty() => format!("keyword{other_types}"),
        _ => key.value_type.clone(),
    };
    let description = schema::description(&key.schema);
    format!("\n### {name}\n\n*{value_type}{default}*\n\n{description}\n{values}")
}

fn section<'a>(title: &str, keys: impl IntoIterator<Item = &'a KeyReference>) -> String {
    let entries: String = keys.into_iter().map(entry).collect();
    format!("\n## {title}\n{entries}")
}

/// Returns the section of the keys that `table` has for `owners`, such as "MQTT brokers". Keys that
/// an earlier section describes in the same words are only named.
fn protocol_section(
    owners: &str,
    table: &TableReference,
    written: &mut Vec<WrittenSection>,
) -> String {
    let mut keys = Vec::from_iter(&table.keys);
    keys.retain(|key| !NAMESPACES.contains(&key.path.as_str()) && !entry(key).is_empty());
    let mut text = format!("\n## Keys for {owners}\n");
    for earlier in written.iter() {
        let (repeated, own): (Vec<&KeyReference>, Vec<&KeyReference>) = keys
            .iter()
            .copied()
            .partition(|key| earlier.entries.contains(&entry(key)));
        let bytes: usize = repeated.iter().map(|key| entry(key).len()).sum();
        if bytes >= MIN_LINKED_BYTES {
            let names = Vec::from_iter(repeated.iter().map(|key| format!("`{}`", key.path)));
            text += &format!("\nAs for {}: {}.\n", earlier.link, names.join(", "));
            keys = own;
        }
    }
    let entries = Vec::from_iter(keys.into_iter().map(entry));
    text += &entries.concat();
    let path = table.path;
    let page = path.replace('.', "-");
    let anchor = owners.to_lowercase().replace('.', "").replace(' ', "-");
    let link = format!("[{owners} in `{path}`]({page}.md#keys-for-{anchor})");
    written.push(WrittenSection { link, entries });
    text
}

/// Returns the common keys of a table, if it has any, and its other keys.
fn split_keys(table: &TableReference) -> (Vec<&KeyReference>, Vec<&KeyReference>) {
    let listed = COMMON_KEYS.iter().find(|(path, _)| *path == table.path);
    let common = listed.map_or(&[][..], |(_, names)| names);
    for name in common {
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
    (first, rest)
}

/// Returns the sections of the keys that do not depend on the protocol, the common ones first.
fn shared_sections(table: &TableReference) -> String {
    let (common, rest) = split_keys(table);
    if common.is_empty() {
        section("Keys", rest)
    } else {
        section("Common keys", common) + &section("Other keys", rest)
    }
}

/// Returns the entries of a table on a shared page. Their headings start with the table's name,
/// because several tables have a key such as `bind`.
fn qualified_entries(table: &TableReference) -> String {
    let (common, rest) = split_keys(table);
    let prefix = format!("{}.", table.path);
    let entries = common.into_iter().chain(rest);
    entries.map(|key| prefixed_entry(&prefix, key)).collect()
}

/// Returns the generated part of the page of the table at `path`.
fn table_page(tables: &[TableReference], path: &str, written: &mut Vec<WrittenSection>) -> String {
    let is_shown = |table: &&TableReference| table.path == path && !table.keys.is_empty();
    let tables = Vec::from_iter(tables.iter().filter(is_shown));
    let protocol = |table: &TableReference| table.adapter.as_ref().map(|adapter| adapter.title);
    let mut page = String::new();
    // ZeroMQ's listeners and brokers have the same keys, and share a section.
    for group in tables.chunk_by(|a, b| protocol(a) == protocol(b) && a.keys == b.keys) {
        let adapters = group.iter().filter_map(|table| table.adapter.as_ref());
        let roles = Vec::from_iter(adapters.map(|adapter| adapter.role.as_str())).join("s and ");
        page += &match protocol(group[0]) {
            Some(protocol) => protocol_section(&format!("{protocol} {roles}s"), group[0], written),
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

/// Asserts that `generated` stands between the first marker after `heading` and the next table's
/// section, or the end of the page. `BLESS=1` writes it there.
fn assert_generated(page: &str, heading: &str, generated: &str) {
    let name = format!("docs/reference/configuration/{page}.md");
    let text = std::fs::read_to_string(repository_path(&name)).unwrap_or_default();
    let marker = text
        .find(heading)
        .and_then(|start| Some(start + text[start..].find(MARKER)?));
    let Some(marker) = marker else {
        panic!("give {name} the heading {heading:?}, an example and the line {MARKER}");
    };
    let (head, rest) = text.split_at(marker + MARKER.len());
    let (written, tail) = rest.split_at(rest.find("\n## `[").unwrap_or(rest.len()));
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(repository_path(&name), [head, generated, tail].concat()).unwrap();
    } else {
        assert!(written == generated, "{name} is outdated: run with BLESS=1");
    }
}

#[test]
fn reference_pages_are_up_to_date() {
    let tables = tables();
    let paths = BTreeSet::from_iter(tables.iter().map(|table| table.path));
    let mut paths = Vec::from_iter(paths);
    // The listener's page describes the keys that listeners and brokers share.
    paths.sort_by_key(|path| *path != "listener");
    let mut sections = Vec::new();
    for path in paths {
        let shared = SHARED_PAGES
            .iter()
            .find(|(_, title)| title.trim_matches(['[', ']']) == path);
        if let Some((page, title)) = shared {
            let own = tables.iter().filter(|table| table.path == path);
            let generated: String = own.map(qualified_entries).collect();
            assert_generated(page, &format!("\n## `{title}`\n"), &generated);
        } else {
            let generated = table_page(&tables, path, &mut sections);
            assert_generated(&path.replace('.', "-"), "# ", &generated);
        }
    }
}
