//! Names of tables, and references to them.

use std::collections::HashSet;

use schemars::JsonSchema;
use serde::Deserialize;
use weida_bridge::config::{Diagnostics, Section, nearest};

const MAX_NAME_BYTES: usize = 64;

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct Named {
    /// A unique name of letters, digits, `-`, `_` and `.`.
    name: String,
}

/// Returns the `name` of a `[[kind]]` table if it is well-formed and not yet in `taken`.
pub(super) fn unique_name(
    section: &Section,
    kind: &str,
    taken: &mut HashSet<String>,
    out: &mut Diagnostics,
) -> Option<String> {
    // The other keys are the caller's business, so the reader is not finished.
    section.reader().read::<Named>(out)?;
    let name = section.text("name")?;
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_allowed) {
        let help = format!("use 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-`, `_` and `.`");
        out.error(
            "E011",
            section.value("name"),
            format!("{name:?} is not a valid name"),
            help,
        );
        return None;
    }
    if !taken.insert(name.to_owned()) {
        let message = format!("{kind} `{name}` is defined twice");
        out.error(
            "E010",
            section.value("name"),
            message,
            "rename one of the two",
        );
        return None;
    }
    Some(name.to_owned())
}

/// Checks that `key` of `section`, if it is set, names one of the `[[key]]` tables.
pub(super) fn check_reference(
    section: &Section,
    key: &str,
    tables: &[Section],
    out: &mut Diagnostics,
) {
    let known: Vec<&str> = tables
        .iter()
        .filter_map(|table| table.text("name"))
        .collect();
    let Some(name) = section.text(key).filter(|name| !known.contains(name)) else {
        return;
    };
    let help = match nearest(name, known.iter().copied()) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None if known.is_empty() => format!("add a `[[{key}]]` with `name = {name:?}`"),
        None => format!("use one of `{}`", known.join("`, `")),
    };
    out.error(
        "E030",
        section.value(key),
        format!("there is no {key} `{name}`"),
        help,
    );
}

/// Warns of each of these keys that is set, because it has no effect under `condition`.
pub(super) fn warn_unused(
    section: &Section,
    keys: &[&str],
    condition: &str,
    out: &mut Diagnostics,
) {
    for key in keys.iter().filter(|key| section.has(key)) {
        let message = format!("`{key}` has no effect {condition}");
        out.warning("W015", section.key(key), message, format!("remove `{key}`"));
    }
}
