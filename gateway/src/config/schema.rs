//! Walks the document along the table of known keys: unknown keys, keys of later versions, types, units, bounds, words.
//!
//! After a clean walk every value has the type its key says, so that the builder asks for values and never for types.

use std::net::IpAddr;

use super::keys::{DEAD_LETTER_TO, Key, Kind, ROOT, State, TO, Word, find};
use super::report::{Report, did_you_mean, nearest};
use super::tree::{Entry, Node, Origin, Table, Value};
use super::units::{UnitError, parse_duration, parse_size, show_duration, show_size};

const LATER: &str = "not available in this version";

/// Reports everything the table of keys can tell about the document.
pub(crate) fn walk(document: &Table, report: &mut Report) {
    walk_table(document, ROOT, "", None, report);
}

fn walk_table(
    table: &Table,
    keys: &'static [Key],
    path: &str,
    protocol: Option<&str>,
    report: &mut Report,
) {
    for entry in &table.entries {
        let here = join(path, &entry.key);
        // One finding says that a protocol is not there; its keys would only repeat it.
        if protocol.is_some_and(|it| is_later(keys, it))
            && !matches!(&*entry.key, "name" | "protocol")
        {
            continue;
        }
        let Some(key) = find(keys, &entry.key) else {
            unknown(entry, keys, &here, report);
            continue;
        };
        if let State::Gone(place) = key.state {
            let message = format!("`{}` is not a key any more", key.name);
            report.error("E003", &entry.origin, &here, message, place);
            continue;
        }
        if let State::Obsolete(reason) = key.state {
            let message = format!("`{}` is obsolete and has no effect: {reason}", key.name);
            report.warn("W020", &entry.origin, &here, message, "remove it");
        }
        if let State::Later(same) = key.state {
            later(entry, key, same, &here, report);
            continue;
        }
        if let Some(protocol) = protocol
            && !key.only.is_empty()
            && !key.only.contains(&protocol)
        {
            let message = format!(
                "`{}` belongs to protocol `{}`, not `{protocol}`",
                key.name,
                key.only.join("`, `")
            );
            let help = format!("remove it, or say `protocol = \"{}\"`", key.only[0]);
            report.error("E003", &entry.origin, &here, message, help);
            continue;
        }
        check_kind(&entry.node, key, &here, report);
    }
}

/// Whether a table with these keys has that protocol in a later version only.
fn is_later(keys: &'static [Key], protocol: &str) -> bool {
    match find(keys, "protocol").map(|key| key.kind) {
        Some(Kind::Choice(words)) => words.iter().any(|it| it.later && it.word == protocol),
        _ => false,
    }
}

/// A key of a later version: fine when it asks for what happens anyway, refused by name otherwise.
fn later(entry: &Entry, key: &'static Key, same: &[&str], path: &str, report: &mut Report) {
    if same_value(&entry.node.value, same) {
        return;
    }
    if let (Kind::Table(inner), Value::Table(table)) = (key.kind, &entry.node.value)
        && !inner.is_empty()
        && key.name != "store"
        && !table.entries.is_empty()
    {
        // A table whose values may be the ones of this version is judged value by value.
        return walk_table(table, inner, path, None, report);
    }
    let help = match same {
        [] => format!("remove `{}`", key.name),
        [value, ..] => format!(
            "this version does what `{} = {}` says",
            key.name,
            literal(key, value)
        ),
    };
    report.error(
        "E004",
        &entry.origin,
        path,
        format!("`{}` is {LATER}", key.name),
        help,
    );
}

fn literal(key: &Key, value: &str) -> String {
    match key.kind {
        Kind::Bool | Kind::Int(..) | Kind::Float(..) => value.to_owned(),
        _ if matches!(value, "true" | "false") => value.to_owned(),
        _ => format!("\"{value}\""),
    }
}

fn same_value(value: &Value, same: &[&str]) -> bool {
    let text = match value {
        Value::Str(text) => text.clone(),
        Value::Int(number) => number.to_string(),
        Value::Float(number) if *number == 0.0 => "0".to_owned(),
        Value::Float(number) => number.to_string(),
        Value::Bool(flag) => flag.to_string(),
        Value::Odd(_) | Value::Array(_) | Value::Table(_) => return false,
    };
    same.iter().any(|it| *it == text)
}

fn unknown(entry: &Entry, keys: &'static [Key], path: &str, report: &mut Report) {
    let help = nearest(&entry.key, keys.iter().map(|key| key.name))
        .map_or_else(|| format!("known here: {}", list(keys)), did_you_mean);
    report.error(
        "E003",
        &entry.origin,
        path,
        format!("unknown key `{}`", entry.key),
        help,
    );
}

fn list(keys: &'static [Key]) -> String {
    let names: Vec<&str> = keys
        .iter()
        .filter(|key| matches!(key.state, State::Now))
        .map(|key| key.name)
        .collect();
    names.join(", ")
}

fn check_kind(node: &Node, key: &'static Key, path: &str, report: &mut Report) {
    let wrong = |wanted: &str, report: &mut Report| {
        let message = format!(
            "`{}` wants {wanted}, this is {}",
            key.name,
            node.value.type_name()
        );
        report.error("E005", &node.origin, path, message, example(key));
    };
    let kind = match (key.kind, &node.value) {
        (Kind::Expiry(_), Value::Str(text)) if text == "never" => return,
        (Kind::Expiry(max), _) => Kind::Duration(0, max),
        (kind, _) => kind,
    };
    match (kind, &node.value) {
        (Kind::Any, _) => check_any(node, key, path, report),
        (Kind::Str, Value::Str(_)) | (Kind::Bool, Value::Bool(_)) => {}
        (Kind::Int(min, max), Value::Int(number)) => {
            if !(min..=max).contains(number) {
                let message = format!("`{}` is {number}, outside {min}..{max}", key.name);
                report.error("E007", &node.origin, path, message, inside(key));
            }
        }
        (Kind::Float(min, max), Value::Float(_) | Value::Int(_)) => {
            let number = as_float(&node.value);
            if !(min..=max).contains(&number) {
                let message = format!("`{}` is {number}, outside {min}..{max}", key.name);
                report.error("E007", &node.origin, path, message, inside(key));
            }
        }
        (Kind::Duration(min, max), Value::Str(text)) => match parse_duration(text) {
            Ok(time) => {
                if !(u128::from(min)..=u128::from(max)).contains(&time.as_millis()) {
                    let (min, max) = (millis(min), millis(max));
                    let message = format!("`{}` is {text:?}, outside {min}..{max}", key.name);
                    report.error("E007", &node.origin, path, message, inside(key));
                }
            }
            Err(error) => unit(node, key, path, text, &error, "8s", "250ms", report),
        },
        (Kind::Size(min, max), Value::Str(text)) => match parse_size(text) {
            Ok(bytes) => {
                if !(min..=max).contains(&bytes) {
                    let (min, max) = (show_size(min), show_size(max));
                    let message = format!("`{}` is {text:?}, outside {min}..{max}", key.name);
                    report.error("E007", &node.origin, path, message, inside(key));
                }
            }
            Err(error) => unit(node, key, path, text, &error, "64KiB", "8MiB", report),
        },
        (Kind::Duration(..), Value::Int(number)) => {
            unit(
                node,
                key,
                path,
                &number.to_string(),
                &UnitError::Missing,
                "8s",
                "250ms",
                report,
            );
        }
        (Kind::Size(..), Value::Int(number)) => {
            unit(
                node,
                key,
                path,
                &number.to_string(),
                &UnitError::Missing,
                "64KiB",
                "8MiB",
                report,
            );
        }
        (Kind::Choice(words), Value::Str(text)) => word(text, words, node, key, path, report),
        (Kind::StrList, Value::Array(items)) => {
            for item in items {
                if !matches!(item.value, Value::Str(_)) {
                    let message = format!(
                        "`{}` wants strings, this is {}",
                        key.name,
                        item.value.type_name()
                    );
                    report.error("E005", &item.origin, path, message, example(key));
                }
            }
        }
        (Kind::Choices(words), Value::Array(items)) => {
            for item in items {
                if let Value::Str(text) = &item.value {
                    word(text, words, item, key, path, report);
                } else {
                    let message = format!(
                        "`{}` wants strings, this is {}",
                        key.name,
                        item.value.type_name()
                    );
                    report.error("E005", &item.origin, path, message, example(key));
                }
            }
        }
        (Kind::Addresses, Value::Bool(false)) => {}
        (Kind::Addresses, Value::Array(items)) => {
            for item in items {
                if !matches!(&item.value, Value::Str(text) if text.parse::<IpAddr>().is_ok()) {
                    let message = format!("`{}` wants IP addresses", key.name);
                    report.error("E005", &item.origin, path, message, example(key));
                }
            }
        }
        (Kind::Table(keys), Value::Table(table)) => walk_table(table, keys, path, None, report),
        (Kind::Tables(keys), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                if let Value::Table(table) = &item.value {
                    let here = join(path, &label(table, index));
                    let protocol = if matches!(path, "listen" | "broker") {
                        table.text("protocol")
                    } else {
                        None
                    };
                    walk_table(table, keys, &here, protocol, report);
                } else {
                    let message = format!(
                        "`{}` wants tables, this is {}",
                        key.name,
                        item.value.type_name()
                    );
                    report.error("E005", &item.origin, path, message, example(key));
                }
            }
        }
        (
            Kind::Str | Kind::Duration(..) | Kind::Expiry(_) | Kind::Size(..) | Kind::Choice(_),
            _,
        ) => wrong("a string", report),
        (Kind::Bool, _) => wrong("true or false", report),
        (Kind::Int(..), _) => wrong("a whole number", report),
        (Kind::Float(..), _) => wrong("a number", report),
        (Kind::StrList | Kind::Choices(_), _) => wrong("an array of strings", report),
        (Kind::Addresses, _) => wrong("`false` or an array of IP addresses", report),
        (Kind::Table(_), _) => wrong("a table", report),
        (Kind::Tables(_), _) => wrong("an array of tables (`[[...]]`)", report),
    }
}

/// How a key of that type is written.
fn example(key: &Key) -> String {
    let first = |words: &[Word]| {
        let usable = words.iter().find(|it| !it.later);
        usable.map_or("...", |it| it.word)
    };
    let name = key.name;
    match key.kind {
        Kind::Str | Kind::Any => format!("write `{name} = \"...\"`"),
        Kind::Choice(words) => format!("write `{name} = \"{}\"`", first(words)),
        Kind::Bool => format!("write `{name} = true` or `{name} = false`"),
        Kind::Int(min, _) => format!("write `{name} = {}`", min.max(1)),
        Kind::Float(min, _) => format!("write `{name} = {min:.1}`"),
        Kind::Duration(..) | Kind::Expiry(_) => format!("write `{name} = \"8s\"`"),
        Kind::Size(..) => format!("write `{name} = \"8MiB\"`"),
        Kind::StrList => format!("write `{name} = [\"...\"]`"),
        Kind::Addresses => format!("write `{name} = [\"10.0.0.7\"]`"),
        Kind::Choices(words) => format!("write `{name} = [\"{}\"]`", first(words)),
        Kind::Table(_) => format!("write `{name} = {{ key = value }}`, or a table `[{name}]`"),
        Kind::Tables(_) => format!("write `[[{name}]]` in front of each of them"),
    }
}

/// What to do about a value outside the bounds of its key.
fn inside(key: &Key) -> String {
    let inside = "choose a value inside these bounds";
    match key.default.starts_with('`') {
        true => format!("{inside}; the default is {}", key.default),
        false => inside.to_owned(),
    }
}

/// Keys whose type depends on what is written.
fn check_any(node: &Node, key: &'static Key, path: &str, report: &mut Report) {
    match (key.name, &node.value) {
        ("url" | "bind" | "frames" | "key" | "filter_subject", Value::Str(_)) => {}
        ("stream_offset", Value::Str(_) | Value::Int(0..)) => {}
        ("arguments", Value::Table(table)) => {
            for entry in &table.entries {
                let value = &entry.node.value;
                if !matches!(value, Value::Str(_) | Value::Int(_) | Value::Bool(_)) {
                    let message = format!(
                        "an argument is a string, a whole number, true or false, this is {}",
                        value.type_name()
                    );
                    let help = "write `arguments = { x-max-length = 10000 }`";
                    let path = join(path, &entry.key);
                    report.error("E005", &entry.node.origin, &path, message, help);
                }
            }
        }
        (name @ ("url" | "bind" | "frames" | "key" | "filter_subject"), Value::Array(items)) => {
            for item in items {
                if !matches!(item.value, Value::Str(_)) {
                    let message =
                        format!("`{name}` wants strings, this is {}", item.value.type_name());
                    let help = format!("write `{name} = [\"...\", \"...\"]`");
                    report.error("E005", &item.origin, path, message, help);
                }
            }
        }
        ("to", Value::Str(text)) => word(text, DEAD_LETTER_TO, node, key, path, report),
        ("to", Value::Table(table)) => walk_table(table, TO, path, None, report),
        ("meta", Value::Table(table)) => {
            for entry in &table.entries {
                if !matches!(entry.node.value, Value::Str(_)) {
                    let message = format!(
                        "an entry of `meta` is a string, this is {}",
                        entry.node.value.type_name()
                    );
                    report.error(
                        "E005",
                        &entry.node.origin,
                        &join(path, &entry.key),
                        message,
                        "write it between `\"`",
                    );
                }
            }
        }
        ("meta", other) => {
            let message = format!("`meta` wants a table, this is {}", other.type_name());
            let help = "write `meta = { name = \"value\" }`";
            report.error("E005", &node.origin, path, message, help);
        }
        (name, other) => {
            let message = format!("`{name}` wants a string, this is {}", other.type_name());
            let help = format!("write `{name} = \"...\"`");
            report.error("E005", &node.origin, path, message, help);
        }
    }
}

fn word(
    text: &str,
    words: &'static [Word],
    node: &Node,
    key: &Key,
    path: &str,
    report: &mut Report,
) {
    let known = words.iter().find(|it| it.word == text);
    let usable: Vec<&str> = words
        .iter()
        .filter(|it| !it.later)
        .map(|it| it.word)
        .collect();
    let choices = || format!("one of: {}", usable.join(", "));
    match known {
        Some(it) if it.later => {
            let message = format!("`{} = \"{text}\"` is {LATER}", key.name);
            report.error("E004", &node.origin, path, message, choices());
        }
        Some(_) => {}
        None => {
            let help = if text == "exactly-once" {
                // [mqtt R3]: QoS 2 is a promise of one hop.
                "no bridge can promise exactly-once from end to end: at-least-once, at-most-once"
                    .to_owned()
            } else {
                beginning(text, &usable)
                    .or_else(|| nearest(text, usable.iter().copied()))
                    .map_or_else(choices, |near| format!("did you mean \"{near}\"?"))
            };
            let message = format!("`{}` can't be {text:?}", key.name);
            report.error("E008", &node.origin, path, message, help);
        }
    }
}

/// The only word that begins so: `pub` for `publish`.
fn beginning<'a>(text: &str, words: &[&'a str]) -> Option<&'a str> {
    let mut found = words
        .iter()
        .copied()
        .filter(|word| text.len() >= 3 && word.starts_with(text));
    found.next().filter(|_| found.next().is_none())
}

#[expect(
    clippy::too_many_arguments,
    reason = "one place words every unit error alike"
)]
fn unit(
    node: &Node,
    key: &Key,
    path: &str,
    text: &str,
    error: &UnitError,
    first: &str,
    second: &str,
    report: &mut Report,
) {
    let message = format!("`{}` is {text:?}: {error}", key.name);
    let help = format!("write a unit: \"{first}\", \"{second}\"");
    report.error("E006", &node.origin, path, message, help);
}

fn millis(ms: u64) -> String {
    show_duration(std::time::Duration::from_millis(ms))
}

pub(crate) fn as_float(value: &Value) -> f64 {
    match value {
        Value::Float(number) => *number,
        #[expect(clippy::cast_precision_loss, reason = "bounds are far below 2^53")]
        Value::Int(number) => *number as f64,
        _ => f64::NAN,
    }
}

/// `a.b`, or `b` at the top.
pub(crate) fn join(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}

/// What an element of an array of tables is called: its name, or its number.
pub(crate) fn label(table: &Table, index: usize) -> String {
    table
        .text("name")
        .map_or_else(|| index.to_string(), str::to_owned)
}

/// Where a missing key is reported: at the table that lacks it.
pub(crate) fn missing(table_at: &Origin, path: &str, key: &str, what: &str, report: &mut Report) {
    // It is there, with a typo that was found already.
    if report.has_misspelled(path, key) {
        return;
    }
    let message = format!("`{key}` is missing");
    report.error("E009", table_at, &join(path, key), message, what.to_owned());
}
