//! Builds the messages and help texts for invalid, missing and misplaced keys.

use std::sync::LazyLock;

use serde_json::Value as Json;

use super::de::{InvalidNode, Problem, SEPARATOR};
use super::mask::{is_secret, mask_urls};
use super::schema::{self, KnownKey};
use super::tree::Value;
use super::{Diagnostics, Section, nearest};

/// The marker in `KnownKey::protocol` for keys that belong to the table being read.
pub(super) const CURRENT_TABLE: &str = "";

/// Converts a diagnostic code to a static string. [`invalid`](super::invalid) accepts `E000` to
/// `E099`.
fn static_code(code: &str) -> &'static str {
    static CODES: LazyLock<Vec<String>> =
        LazyLock::new(|| (0..100).map(|number| format!("E{number:03}")).collect());
    let known = CODES.iter().find(|known| *known == code);
    known.map_or("E008", String::as_str)
}

/// Reports an invalid value. `schema` describes its key, and `guess` is a help text from `hints`.
pub(super) fn report_value(
    problem: &Problem,
    invalid: &InvalidNode,
    schema: &Json,
    guess: Option<&str>,
    out: &mut Diagnostics,
) {
    let key = invalid.keys.last().unwrap_or(&invalid.location.path);
    let (code, message, help) = match problem {
        Problem::Reported | Problem::Missing(_) => return,
        Problem::Type(_)
            if invalid.location.is_override() && matches!(invalid.value, Value::Table(_)) =>
        {
            let help = format!("end the variable's name with {}", key.to_ascii_uppercase());
            ("E014", format!("`{key}` is not a table"), help)
        }
        Problem::Type(expected) => {
            let subject = if invalid.is_item { "each item of " } else { "" };
            let found = invalid.value.type_name();
            let message = format!("{subject}`{key}` must be {expected}, but is {found}");
            ("E005", message, type_help(key, invalid, schema, guess))
        }
        Problem::Variant(variants) => {
            let text = invalid.value.scalar().unwrap_or_default();
            let help = variant_help(&text, variants);
            ("E008", format!("`{key}` cannot be {text:?}"), help)
        }
        Problem::Custom(text) => {
            let mut parts = text.splitn(3, SEPARATOR);
            let [message, code, help] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            let message = match message.replace("$KEY", key) {
                message if !code.is_empty() || message.contains(&format!("`{key}`")) => message,
                message => format!("invalid `{key}`: {message}"),
            };
            let help = match help {
                "" => with_description(format!("correct the value of `{key}`"), schema),
                help => help.replace("$KEY", key),
            };
            (static_code(code), message, help)
        }
    };
    out.error(code, &invalid.location, message, help);
}

fn with_description(help: String, schema: &Json) -> String {
    let description = schema::description(schema);
    let sentence = description.split(". ").next().unwrap_or_default();
    match sentence.trim_end_matches('.') {
        "" => help,
        sentence => format!("{help} ({sentence})"),
    }
}

/// Shows how to write the key, keeping the user's value where it can be converted.
fn type_help(key: &str, invalid: &InvalidNode, schema: &Json, guess: Option<&str>) -> String {
    if let ("bind", Value::Integer(port), None) = (key, &invalid.value, schema::table(schema)) {
        return format!("write `bind = \"127.0.0.1:{port}\"`");
    }
    let is_array_of_tables = schema["type"] == "array" && schema::table(schema).is_some();
    if is_array_of_tables && matches!(invalid.value, Value::Table(_)) {
        return format!(
            "write the table's header with double brackets, or an inline table as \
             `{key} = [{{ ... }}]`"
        );
    }
    let converted = if invalid.is_item || is_secret(key) {
        None
    } else {
        convert(&invalid.value, schema)
    };
    let keys = Vec::from_iter(schema::properties(schema).map(|(key, _)| key.as_str()));
    let may_be_empty = schema["type"] == "object" && schema["required"][0].is_null();
    let help = match (converted, guess, &invalid.value) {
        (Some(value), ..) => format!("write `{key} = {value}`"),
        (None, Some(guess), _) => return guess.to_owned(),
        // Suggesting an empty table could enable a feature that `false` was meant to disable.
        (.., Value::Bool(false)) if schema["type"] == "object" => "remove it".to_owned(),
        _ if may_be_empty && !keys.is_empty() => format!("write `{key} = {{}}`"),
        _ => format!("write `{key} = {}`", schema::example(schema)),
    };
    match keys.len() {
        0 | 1 => help,
        _ => format!("{help}; the keys of this table are {}", keys.join(", ")),
    }
}

/// Rewrites a value as the type that `schema` describes, in TOML syntax.
fn convert(value: &Value, schema: &Json) -> Option<String> {
    if let Value::Array(items) = value {
        return convert(&items.first()?.value, schema);
    }
    let text = mask_urls(&value.scalar()?);
    let choices = schema::choices(schema);
    if !choices.is_empty() {
        let choice = choices.iter().find(|(choice, _)| **choice == text);
        return choice.map(|(choice, _)| choice.to_string());
    }
    match schema["type"].as_str() {
        Some("string") if schema.get("x-range").is_none() => Some(format!("{text:?}")),
        Some("integer") => text.parse::<i64>().ok().map(|number| number.to_string()),
        Some("number") => text.parse::<f64>().ok().map(|number| number.to_string()),
        Some("boolean") => match text.to_ascii_lowercase().as_str() {
            "false" | "no" | "off" | "0" | "disabled" | "never" | "none" => {
                Some("false".to_owned())
            }
            _ => Some("true".to_owned()),
        },
        Some("array") => convert(value, &schema["items"]).map(|item| format!("[{item}]")),
        // A value in place of a table probably belongs to one of the table's keys.
        Some("object") if schema["required"].get(1).is_none() => {
            let required = &schema["required"][0];
            let fits = |(key, inner): &(&String, &Json)| {
                let is_number = inner["type"] == "integer" || inner["type"] == "number";
                let is_specific = is_number || !schema::choices(inner).is_empty();
                is_specific && (required.is_null() || required == *key)
            };
            let entry = |(key, inner)| Some(format!("{{ {key} = {} }}", convert(value, inner)?));
            let mut keys: Vec<_> = schema::properties(schema).filter(fits).collect();
            // A key without a default is usually a refinement of one that has a default.
            keys.sort_by_key(|(_, inner)| inner.get("default").is_none());
            keys.into_iter().find_map(entry)
        }
        _ => schema::alternatives(schema).find_map(|option| convert(value, option)),
    }
}

fn variant_help(text: &str, variants: &[&str]) -> String {
    let completes = |variant: &&str| text.len() >= 3 && variant.starts_with(text);
    let longer: Vec<_> = variants.iter().copied().filter(completes).collect();
    let completion = match longer[..] {
        [only] => Some(only),
        _ => None,
    };
    let quoted = Vec::from_iter(variants.iter().map(|variant| format!("{variant:?}")));
    let choices = format!("use one of {}", quoted.join(", "));
    match completion.or_else(|| nearest(text, variants.iter().copied())) {
        _ if text == "exactly-once" => {
            format!("{choices}; no bridge can guarantee exactly-once delivery end to end")
        }
        Some(variant) => format!("did you mean {variant:?}?"),
        None => choices,
    }
}

/// Returns the help for a required key that is absent.
pub(super) fn missing(key: &str, schema: &Json) -> String {
    let choices = schema::choices(schema).into_iter();
    let choices: Vec<String> = choices.map(|(value, _)| value.to_string()).collect();
    let help = if schema["x-type"] == "secret" {
        format!("add `{key}_env` or `{key}_file`")
    } else {
        format!("add `{key} = {}`", schema::example(schema))
    };
    match choices.len() {
        0 | 1 => with_description(help, schema),
        _ => format!("{help}; the choices are {}", choices.join(", ")),
    }
}

/// Returns a help text that names the table where `key` belongs, if it was found in `table` but is
/// valid in another one.
///
/// `section` is the table being read, which is `table` or contains it.
pub(super) fn misplaced(
    key: &str,
    table: &str,
    section: &Section,
    known: &[KnownKey],
) -> Option<String> {
    let protocol = section.protocol;
    let section = &*section.kind;
    let is_end = |table: &str| table.starts_with("route.");
    // The protocol of one end of a route does not constrain the other end.
    let protocol_at = |target: &str| {
        if is_end(section) && is_end(target) {
            None
        } else {
            protocol
        }
    };
    let matching = || known.iter().filter(|known| known.key == key);
    let elsewhere = || matching().filter(|known| known.table != table);
    let mut targets =
        Vec::from_iter(elsewhere().filter(|known| known.protocol == Some(CURRENT_TABLE)));
    if targets.is_empty() {
        let in_section = |known: &&KnownKey| match section {
            "" => false,
            // A route's own keys are read separately from those of its `from` and `to`.
            "route" => known.table == section,
            _ => known.table.starts_with(section),
        };
        let in_this_section = matching().filter(in_section);
        let mut protocols: Vec<&str> = in_this_section.filter_map(|known| known.protocol).collect();
        protocols.dedup();
        if !protocols.is_empty() {
            let protocols = protocols.join(", ");
            return Some(format!("remove it; it applies only to {protocols}"));
        }
        let fits = |known: &&KnownKey| {
            let protocols = known.protocol.zip(protocol_at(&known.table));
            protocols.is_none_or(|(theirs, ours)| theirs == ours)
        };
        targets = elsewhere().filter(fits).collect();
        let is_near = |known: &&KnownKey| known.table.split('.').next() == table.split('.').next();
        if targets.iter().any(is_near) {
            targets.retain(is_near);
        }
    }
    let mut suggestions = Vec::new();
    let mut otherwise = "";
    for KnownKey { table, .. } in targets.iter().copied() {
        let is_repeated = matching().any(|known| known.table == *table && known.repeated);
        let nest = |inner: String, key: &str| format!("{key} = {{ {inner} }}");
        let mut suggestion = match table.split_once('.') {
            _ if table.is_empty() => "the top of the file, above the first table".to_owned(),
            _ if !is_repeated => format!("the table `[{table}]`"),
            Some((outer, inner)) => {
                let inner = inner.rsplit('.').fold("...".to_owned(), nest);
                format!("`{inner}` in the `[[{outer}]]` table")
            }
            None => format!("the `[[{table}]]` table itself"),
        };
        let owners = targets.iter().filter(|known| known.table == *table);
        let owners = owners.map(|known| known.protocol.filter(|owner| *owner != CURRENT_TABLE));
        if let Some(mut owners) = owners.collect::<Option<Vec<_>>>()
            && (is_end(table) || protocol.is_none())
        {
            owners.dedup();
            suggestion = format!("{suggestion} if that uses {}", owners.join(" or "));
            otherwise = "; otherwise remove it";
        }
        if !suggestions.contains(&suggestion) {
            suggestions.push(suggestion);
        }
    }
    matches!(suggestions.len(), 1..=3)
        .then(|| format!("move it to {}{otherwise}", suggestions.join(", or to ")))
}
