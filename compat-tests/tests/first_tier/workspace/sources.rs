//! Constructs that no source file may use.

use regex::Regex;

use crate::workspace::text_files;

/// Returns `file:line` for each line of Rust that contains one of `needles`, outside this file.
fn find(needles: &[&str]) -> Vec<String> {
    let needles = Vec::from_iter(needles.iter().copied().map(regex::escape));
    let pattern = Regex::new(&needles.join("|")).unwrap();
    let mut matches = Vec::new();
    for (path, text) in text_files() {
        if !path.ends_with(".rs")
            || path.ends_with("workspace/sources.rs")
            || !pattern.is_match(&text)
        {
            continue;
        }
        for (line, number) in text.lines().zip(1..) {
            if pattern.is_match(line) {
                matches.push(format!("{path}:{number}"));
            }
        }
    }
    matches
}

#[test]
fn no_test_is_ignored() {
    assert!(!find(&["#[test]"]).is_empty());
    assert_eq!(find(&["#[ignore"]), [""; 0]);
}

#[test]
fn lint_exceptions_use_expect_with_a_reason() {
    assert_eq!(find(&["#[allow(", "#![allow("]), [""; 0]);
}

/// The application that links our libraries may use another default provider, or none.
#[test]
fn libraries_do_not_use_the_default_crypto_provider() {
    let mut uses = find(&[
        "install_default(",
        "CryptoProvider::get_default(",
        " ClientConfig::builder()",
        " ServerConfig::builder()",
    ]);
    uses.retain(|location| location.starts_with("weida/") || location.starts_with("adapters/"));
    uses.retain(|location| !location.contains("tests"));
    assert_eq!(uses, [""; 0]);
}

/// All other product code sends its requests with `weida_net::http`.
#[test]
fn one_file_opens_http_connections() {
    let mut uses = find(&[
        "hyper::client",
        "hyper_util::client",
        "client::conn::",
        "client::legacy",
    ]);
    uses.retain(|location| !location.contains("tests"));
    let mut files = Vec::from_iter(uses.iter().filter_map(|place| place.split(':').next()));
    files.dedup();
    assert_eq!(files, ["adapters/net/src/http.rs"]);
}

/// The gateway fixture would silently stop waiting for subscriptions if an adapter reworded these.
#[test]
fn reasons_that_the_fixture_waits_for_exist_in_the_adapters() {
    for reason in [
        "the broker was not reached yet",
        "waiting for the broker to acknowledge the subscription",
    ] {
        let places = find(&[reason]);
        for folder in ["compat-tests/kit/", "adapters/mqtt/src/"] {
            let is_used = places.iter().any(|place| place.starts_with(folder));
            assert!(is_used, "{folder} does not have {reason:?}");
        }
    }
}
