//! `--version --json`: what this program is, for machines. `[gateway.md 3]`

use std::ffi::OsString;

use serde_json::json;

use super::terminal;

/// Answers `--version` beside `--json`; anything else is for the usual arguments.
pub(super) fn asked(mut arguments: impl Iterator<Item = OsString>) -> Option<u8> {
    let (mut version, mut as_json) = (false, false);
    let fits = arguments.all(|argument| {
        match argument.to_str() {
            Some("--version" | "-V") => version = true,
            Some("--json") => as_json = true,
            _ => return false,
        }
        true
    });
    (fits && version && as_json).then(|| terminal::out(format!("{:#}", page())))
}

fn page() -> serde_json::Value {
    json!({
        "schema": 1,
        "version": env!("CARGO_PKG_VERSION"),
        "commit": option_env!("WEIDA_COMMIT"),
        "build_date": option_env!("WEIDA_BUILD_DATE"),
        "target": format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        "features": [],
        "protocols": {
            "weida": weida::VERSION,
            "mqtt": ["3.1.1", "5.0"],
            "amqp": ["0-9-1", "1.0"],
            "nats": ["core", "jetstream"],
            "zmtp": ["3.0", "3.1"],
        },
        "store_format": crate::kept::ROW_VERSION,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_3_version_as_json_wants_both_words_and_nothing_else() {
        let given = |words: &[&str]| asked(words.iter().map(OsString::from)).is_some();
        assert!(given(&["--version", "--json"]) && given(&["--json", "-V"]));
        assert!(!given(&["--version"]) && !given(&["--json"]) && !given(&[]));
        assert!(!given(&["status", "--json", "--version"]));
        let page = page();
        assert_eq!(page["version"], env!("CARGO_PKG_VERSION"));
        assert_eq!(page["store_format"], 1);
    }
}
