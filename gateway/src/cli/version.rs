//! `--version --json`: the build information for scripts.

use std::ffi::OsString;

use serde_json::json;

use super::{Exit, terminal};

/// Prints the build information and returns the exit code, if the arguments are exactly `--version`
/// and `--json`. Otherwise returns `None`.
pub(super) fn handle(mut arguments: impl Iterator<Item = OsString>) -> Option<Exit> {
    let mut version = false;
    let mut as_json = false;
    let only_known = arguments.all(|argument| {
        match argument.to_str() {
            Some("--version" | "-V") => version = true,
            Some("--json") => as_json = true,
            _ => return false,
        }
        true
    });
    (only_known && version && as_json).then(|| terminal::out(format!("{:#}", build_info())))
}

fn build_info() -> serde_json::Value {
    json!({
        "schema": 1,
        "version": env!("CARGO_PKG_VERSION"),
        "commit": option_env!("WEIDA_COMMIT"),
        "build_date": option_env!("WEIDA_BUILD_DATE"),
        "target": format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        "features": [],
        "protocols": crate::registry::protocol_versions(),
        "store_format": weida_store::FORMAT_VERSION,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_version_needs_both_flags_and_no_others() {
        let is_handled = |words: &[&str]| handle(words.iter().map(OsString::from)).is_some();
        assert!(is_handled(&["--version", "--json"]) && is_handled(&["--json", "-V"]));
        assert!(!is_handled(&["--version"]) && !is_handled(&["--json"]) && !is_handled(&[]));
        assert!(!is_handled(&["status", "--json", "--version"]));
        let build_info = build_info();
        assert_eq!(build_info["version"], env!("CARGO_PKG_VERSION"));
        assert_eq!(build_info["store_format"], 6);
    }
}
