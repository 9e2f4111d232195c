//! Validates the `name` keys of configuration tables, and references to those names.

use std::collections::HashSet;

use schemars::JsonSchema;
use serde::Deserialize;
use weida_engine::config::{Diagnostics, Section, nearest};
use weida_engine::report;

const MAX_NAME_BYTES: usize = 64;
/// After this many errors, no further one suggests a name. Each compares its name with all others.
pub(crate) const MAX_SUGGESTIONS: usize = 100;

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(crate) struct Named {
    /// A unique name of letters, digits, `-`, `_` and `.`.
    name: String,
}

/// Returns the `name` of a `[[kind]]` table if it is well-formed and not yet in `taken`.
pub(crate) fn unique_name(
    section: &Section,
    kind: &str,
    taken: &mut HashSet<String>,
    out: &mut Diagnostics,
) -> Option<String> {
    // The caller reads the other keys, so the reader is not finished.
    section.reader().read::<Named>(out)?;
    let name = section.text("name")?;
    if !check_spelling(section, "name", name, out) {
        return None;
    }
    if !taken.insert(name.to_owned()) {
        report!(out, error "E010" at section.value("name"),
            "{kind} `{name}` is defined twice"; help: "rename one of the two");
        return None;
    }
    Some(name.to_owned())
}

/// Returns whether `text`, the value of `key`, is a well-formed name or ID.
pub(crate) fn check_spelling(
    section: &Section,
    key: &str,
    text: &str,
    out: &mut Diagnostics,
) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if text.is_empty() || text.len() > MAX_NAME_BYTES || !text.chars().all(is_allowed) {
        report!(out, error "E011" at section.value(key), "{text:?} is not a valid {key}";
            help: "use 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-`, `_` and `.`");
        return false;
    }
    true
}

/// Returns the names of all `[[kind]]` tables, including those with errors.
pub(crate) fn names(root: &Section, kind: &str) -> Vec<String> {
    let name = |table: &Section| table.text("name").map(str::to_owned);
    root.sections(kind).iter().filter_map(name).collect()
}

/// Checks that `key` of `section`, if it is set, is one of the `known` names of `[[key]]` tables.
pub(crate) fn check_reference(
    section: &Section,
    key: &str,
    known: &[String],
    out: &mut Diagnostics,
) {
    let is_unknown = |name: &&str| known.iter().all(|other| other != name);
    let Some(name) = section.text(key).filter(is_unknown) else {
        return;
    };
    let known = if out.error_count() < MAX_SUGGESTIONS {
        known
    } else {
        &[]
    };
    let help = match nearest(name, known.iter().map(String::as_str)) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None if known.is_empty() => format!("add a `[[{key}]]` with `name = {name:?}`"),
        None => format!("use one of `{}`", known.join("`, `")),
    };
    report!(out, error "E030" at section.value(key),
        "there is no {key} `{name}`"; help: "{help}");
}

/// Warns about each of `keys` that is set. `condition` completes the message "`KEY` has no effect
/// ...".
pub(crate) fn warn_unused(
    section: &Section,
    keys: &[&str],
    condition: &str,
    out: &mut Diagnostics,
) {
    for key in keys.iter().filter(|key| section.has(key)) {
        report!(out, warning "W015" at section.key(key),
            "`{key}` has no effect {condition}"; help: "remove `{key}`");
    }
}
