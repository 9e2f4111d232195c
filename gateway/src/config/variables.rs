//! Decides where `${NAME}` is expanded, and which variables a command needs.

use weida_engine::config::{Diagnostic, Diagnostics, Section, StringKind};
use weida_engine::report;

/// The code of a variable without a usable value.
const VARIABLE_ERROR: &str = "E015";

/// The keys that hold an address, besides those that end with `url`.
const ADDRESS_KEYS: [&str; 6] = ["advertise", "bind", "connect", "endpoint", "proxy", "weida"];

/// The keys that decide where a gateway's state is.
const STATE_KEYS: [&str; 3] = ["gateway.data_dir", "store.", "cluster."];

/// Returns the kind of the string that `keys` lead to.
pub(super) fn string_kind(keys: &[&str]) -> StringKind {
    let ["route", keys @ ..] = keys else {
        return StringKind::Text;
    };
    match keys {
        ["when" | "split" | "transform"]
        | ["report", "on_change"]
        | ["reply", "transform"]
        | ["headers", "compute", _] => StringKind::Expression,
        ["to", end @ ..] | ["reply" | "dead_letter", "to", end @ ..] => match end {
            ["outcome"] | ["columns", _] => StringKind::Expression,
            _ => StringKind::Template,
        },
        ["ordering_key"] => StringKind::Template,
        _ => StringKind::Text,
    }
}

/// Reports the variables that were not expanded, after all other checks.
pub(super) fn check(root: &Section, out: &mut Diagnostics) {
    // Such text would be taken as part of a host name or path.
    for (location, value) in root.values() {
        let key = location.path().rsplit('.').next().unwrap_or_default();
        let is_address = ADDRESS_KEYS.contains(&key) || key.ends_with("url");
        if is_address && value.to_string().contains("${") {
            report!(out, error "E044" at location.clone().without_excerpt(),
                "`{key}` contains `${{`, which is not a variable";
                help: "write the variable in the file as `${{NAME}}`, with a name in capitals");
        }
    }
    root.check_variables(out);
}

/// Returns the errors for the variables in the keys that are selected by their path.
pub(super) fn errors_in(root: &Section, is_selected: impl Fn(&str) -> bool) -> Diagnostics {
    let mut out = Diagnostics::default();
    root.check_variables(&mut out);
    out.retain(|entry| is_selected(&entry.path));
    out
}

/// Removes the errors that a missing variable may have caused in the keys that a command does not
/// use. The command uses the gateway's state, and the keys that start with one of `used`.
pub(super) fn ignore_unused(used: &[&str], out: &mut Diagnostics) {
    if !out.iter().any(|entry| entry.code == VARIABLE_ERROR) {
        return;
    }
    out.retain(|entry: &Diagnostic| {
        let mut keys = STATE_KEYS.iter().chain(used);
        // An unknown key may be a misspelling of one that the command uses.
        entry.code == "E003" || keys.any(|key| entry.path.starts_with(key))
    });
}
