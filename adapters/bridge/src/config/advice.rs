//! Words the diagnostics about invalid, missing and misplaced keys.

use serde_json::Value as Json;

use super::de::{Culprit, Problem};
use super::mask::{is_secret, mask_urls};
use super::reader::OWN;
use super::schema::{self, KnownKey};
use super::tree::Value;
use super::{Diagnostics, nearest};

/// The codes that [`invalid`](super::invalid) accepts are `E000` to `E099`.
fn static_code(code: &str) -> &'static str {
    static CODES: std::sync::LazyLock<Vec<String>> =
        std::sync::LazyLock::new(|| (0..100).map(|number| format!("E{number:03}")).collect());
    CODES
        .iter()
        .find(|known| *known == code)
        .map_or("E008", String::as_str)
}

/// Reports an invalid value. `schema` describes its key.
pub(super) fn report_value(
    problem: &Problem,
    culprit: &Culprit,
    schema: &Json,
    out: &mut Diagnostics,
) {
    let key = culprit
        .keys
        .last()
        .map_or_else(|| culprit.location.path(), String::as_str);
    let (code, message, help) = match problem {
        Problem::Reported | Problem::Missing(_) => return,
        Problem::Type(_)
            if culprit.location.is_override() && matches!(culprit.value, Value::Table(_)) =>
        {
            let help = format!("end the variable's name with {}", key.to_ascii_uppercase());
            ("E014", format!("`{key}` is not a table"), help)
        }
        Problem::Type(expected) => {
            let subject = if culprit.is_item { "each item of " } else { "" };
            let found = culprit.value.type_name();
            let message = format!("{subject}`{key}` must be {expected}, but is {found}");
            ("E005", message, type_help(key, culprit, schema))
        }
        Problem::Variant(variants) => {
            let text = culprit.value.scalar().unwrap_or_default();
            (
                "E008",
                format!("`{key}` cannot be {text:?}"),
                variant_help(&text, variants),
            )
        }
        Problem::Custom {
            code,
            message,
            help,
        } => {
            let message = match message.replace("$KEY", key) {
                message if !code.is_empty() || message.contains(&format!("`{key}`")) => message,
                message => format!("invalid `{key}`: {message}"),
            };
            let help = match help.as_str() {
                "" => with_description(format!("correct the value of `{key}`"), schema),
                help => help.replace("$KEY", key),
            };
            (static_code(code), message, help)
        }
    };
    out.error(code, &culprit.location, message, help);
}

fn with_description(help: String, schema: &Json) -> String {
    let description = schema::description(schema);
    match description
        .split(". ")
        .next()
        .unwrap_or_default()
        .trim_end_matches('.')
    {
        "" => help,
        sentence => format!("{help} ({sentence})"),
    }
}

/// Shows how to write the key, keeping the user's value where it can be converted.
fn type_help(key: &str, culprit: &Culprit, schema: &Json) -> String {
    match (key, &culprit.value) {
        ("bind", Value::Integer(port)) => return format!("write `bind = \"127.0.0.1:{port}\"`"),
        ("tls", Value::Bool(_)) if schema.get("required").is_none() => {
            return "remove it; the scheme of `url` decides whether TLS is used".to_owned();
        }
        _ => {}
    }
    let converted = match culprit.is_item || is_secret(key) {
        true => None,
        false => convert(&culprit.value, schema),
    };
    let is_array_of_tables = schema["type"] == "array" && schema::table(schema).is_some();
    if is_array_of_tables && matches!(culprit.value, Value::Table(_)) {
        return format!(
            "write the table's header with double brackets, or an inline table as \
             `{key} = [{{ ... }}]`"
        );
    }
    let help = format!(
        "write `{key} = {}`",
        converted.unwrap_or_else(|| schema::example(schema))
    );
    let keys: Vec<&str> = schema::properties(schema)
        .map(|(key, _)| key.as_str())
        .collect();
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
            "false" | "no" | "off" | "0" => Some("false".to_owned()),
            _ => Some("true".to_owned()),
        },
        Some("array") => convert(value, &schema["items"]).map(|item| format!("[{item}]")),
        // A value in place of a table probably belongs to one of the table's keys.
        Some("object") if schema["required"].get(1).is_none() => {
            let required = &schema["required"][0];
            let fits = |(key, inner): &(&String, &Json)| {
                let is_specific = inner["type"] == "integer" || !schema::choices(inner).is_empty();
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
    let mut longer = variants
        .iter()
        .filter(|variant| text.len() >= 3 && variant.starts_with(text));
    let completion = longer.next().copied().filter(|_| longer.next().is_none());
    let quoted: Vec<String> = variants
        .iter()
        .map(|variant| format!("{variant:?}"))
        .collect();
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
    let choices: Vec<String> = schema::choices(schema)
        .iter()
        .map(|(value, _)| value.to_string())
        .collect();
    let help = match schema["x-type"] == "secret" {
        true => format!("add `{key}_env` or `{key}_file`"),
        false => format!("add `{key} = {}`", schema::example(schema)),
    };
    match choices.len() {
        0 | 1 => with_description(help, schema),
        _ => format!("{help}; the choices are {}", choices.join(", ")),
    }
}

/// Says where `key` belongs, if it was found in `table` but is valid in another one.
///
/// `section` is the table being read, which is `table` or contains it.
pub(super) fn misplaced(
    key: &str,
    table: &str,
    section: &str,
    known: &[KnownKey],
) -> Option<String> {
    let matching: Vec<&KnownKey> = known.iter().filter(|known| known.key == key).collect();
    let top_level = |path: &str| path.split('.').next().unwrap_or_default().to_owned();
    let describe = |target: &KnownKey| match target.table.split_once('.') {
        _ if target.table.is_empty() => "the top of the file, above the first table".to_owned(),
        _ if !matching
            .iter()
            .any(|known| known.table == target.table && known.repeated) =>
        {
            format!("the table `[{}]`", target.table)
        }
        Some((outer, inner)) => format!("`{inner} = {{ ... }}` in the `[[{outer}]]` table"),
        None => format!("the `[[{}]]` table itself", target.table),
    };
    let is_own = |known: &&&KnownKey| known.protocol == Some(OWN) && known.table != table;
    let mut targets: Vec<&&KnownKey> = matching.iter().filter(is_own).collect();
    if targets.is_empty() {
        let in_section = |known: &&&KnownKey| {
            !section.is_empty() && known.table.starts_with(section) && known.protocol.is_some()
        };
        // A route's own keys are read apart from those of its `from` and `to`.
        let is_end = |known: &&&KnownKey| section == "route" && known.table != section;
        let foreign = matching
            .iter()
            .filter(in_section)
            .filter(|known| !is_end(known));
        let mut protocols: Vec<&str> = foreign.filter_map(|known| known.protocol).collect();
        protocols.dedup();
        if !protocols.is_empty() {
            return Some(format!(
                "remove it; it applies only to {}",
                protocols.join(", ")
            ));
        }
        targets = matching
            .iter()
            .filter(|known| known.table != table)
            .collect();
        let is_near = |known: &&&KnownKey| top_level(&known.table) == top_level(table);
        if targets.iter().any(is_near) {
            targets.retain(is_near);
        }
    }
    let mut places: Vec<String> = Vec::new();
    for place in targets.into_iter().map(|target| describe(target)) {
        if !places.contains(&place) {
            places.push(place);
        }
    }
    (1..=3)
        .contains(&places.len())
        .then(|| format!("move it to {}", places.join(" or ")))
}
