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
    assert_eq!(files, ["adapters/shared/net/src/http.rs"]);
}

/// Returns the path and the code of each source file of the product, without comments and tests.
fn product_files() -> Vec<(String, String)> {
    let mut files = text_files();
    files.retain(|(path, _)| {
        let is_test = path.starts_with("compat-tests/") || path.contains("tests");
        path.ends_with(".rs") && path.contains("/src/") && !is_test
    });
    for (_, text) in &mut files {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
        *text = Vec::from_iter(lines).join("\n");
    }
    files
}

/// A reader of its own would treat a byte order mark or invalid bytes differently. Use `read_text`,
/// `read_secret` or `read_pem` of `weida_engine::config::files`, or `weida_core::text_file`.
#[test]
fn text_files_are_decoded_in_one_place() {
    const EXEMPT: &[&str] = &[
        // These read what the kernel, the gateway itself or a socket has written.
        "gateway/src/allocator.rs",
        "gateway/src/cli/bridge.rs",
        "gateway/src/cli/demo/",
        "gateway/src/cli/serving.rs",
        "gateway/src/cluster/copy.rs",
        "gateway/src/config/machine",
        "gateway/src/process/host.rs",
        "gateway/src/route/saved_values.rs",
        "gateway/src/storage/",
        // These copy or hash a file, or read a binary one.
        "gateway/src/config/last_run.rs",
        "gateway/src/plan/expressions.rs",
        "gateway/src/process/files.rs",
        // These pass the bytes to a parser that decodes them.
        "adapters/nats/src/config/broker.rs",
        "adapters/shared/net/src/check.rs",
        "gateway/login/src/config.rs",
        "gateway/login/src/jwt.rs",
        "gateway/src/process/identity.rs",
    ];
    let reads_text = Regex::new(r"read_to_string|\.read_line\(|pem_file_iter|pem_reader").unwrap();
    let reads_bytes = Regex::new(r"fs::read\(|read_small\(|read_if_available\(").unwrap();
    let mut offenders = Vec::new();
    for (path, code) in product_files() {
        if EXEMPT.iter().any(|exempt| path.starts_with(exempt)) {
            continue;
        }
        let decodes = code.contains("text_file::");
        for line in code.lines().filter(|line| !line.contains("\"/proc/")) {
            if reads_text.is_match(line) || !decodes && reads_bytes.is_match(line) {
                offenders.push(format!("{path}: {}", line.trim()));
            }
        }
    }
    assert_eq!(offenders, [""; 0]);
}

/// All other code calls `weida_engine::config::parse_duration`, which refuses `5M`.
#[test]
fn one_file_parses_durations() {
    let parses = Regex::new(r"humantime::(\{[^}]*)?(parse_duration|Duration)\b").unwrap();
    let mut files = product_files();
    files.retain(|(_, code)| parses.is_match(code));
    let paths = Vec::from_iter(files.into_iter().map(|(path, _)| path));
    assert_eq!(paths, ["adapters/shared/engine/src/config/units.rs"]);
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
