//! The exact output of `check` for invalid files.
//!
//! Each `tests/check/NAME.toml` has its expected output in `NAME.stderr`. `BLESS=1` rewrites those
//! files; review the diff before you commit it.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

fn tests() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests")
}

/// `weida-gateway check` in a folder, without this machine's environment.
fn check(folder: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        // What this machine has decides about a warning only.
        .args(["check", "--allow-overcommit"])
        .args(arguments)
        .current_dir(folder)
        .env_clear()
        .output()
        .expect("the binary starts")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("stderr is UTF-8")
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("stdout is UTF-8")
}

fn toml_files(folder: &Path) -> Vec<String> {
    let mut files: Vec<String> = std::fs::read_dir(folder)
        .expect("the folder is readable")
        .map(|entry| {
            entry
                .expect("the folder is readable")
                .file_name()
                .into_string()
                .expect("file names are UTF-8")
        })
        .filter(|name| name.ends_with(".toml"))
        .collect();
    files.sort();
    files
}

#[test]
fn invalid_files_produce_their_expected_output() {
    let folder = tests().join("check");
    let files = toml_files(&folder);
    assert!(files.len() >= 60, "{} files", files.len());
    println!("{} invalid files", files.len());
    let mut failures = String::new();
    for name in files {
        let output = check(&folder, &["--config", &name]);
        let warning = name.starts_with('w');
        assert_eq!(
            output.status.code(),
            Some(if warning { 0 } else { 3 }),
            "{name}"
        );
        let got = stderr(&output);
        let code = name.split('-').next().unwrap().to_uppercase();
        if code.starts_with(['E', 'W']) && code.len() == 4 {
            assert!(
                got.contains(&format!("[{code}]")),
                "{name} does not show {code}:\n{got}"
            );
        }
        let golden = folder.join(name.replace(".toml", ".stderr"));
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&golden, &got).unwrap();
        }
        let wanted = std::fs::read_to_string(&golden).unwrap_or_default();
        if got != wanted {
            writeln!(failures, "--- {name}: expected\n{wanted}+++ actual\n{got}").unwrap();
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

/// Each configuration that cannot be honoured for MQTT has its file, which ends in its number. `[mqtt 14]`
#[test]
fn mqtt_14_every_refused_configuration_has_its_file() {
    let files = toml_files(&tests().join("check"));
    // R10 depends on the machine (`files.rs`), R13 on the features of the build, and R14 is no number.
    for number in [1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12, 15, 16, 17] {
        let end = format!("-R{number}.toml");
        assert!(files.iter().any(|name| name.ends_with(&end)), "R{number}");
    }
}

/// A limit per peer on a listener whose peers need not prove who they are: there is nobody to limit. The same file is good once
/// they must.
#[test]
fn s8_12_a_limit_per_peer_needs_peers_that_are_proved() {
    let name = "e024-per-peer-limit-S8-12.toml";
    let text = std::fs::read_to_string(tests().join("check").join(name)).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let found = |text: &str| {
        std::fs::write(folder.path().join("gateway.toml"), text).unwrap();
        stderr(&check(folder.path(), &["--config", "gateway.toml"])).contains("[E024]")
    };
    assert!(found(&text));
    let proved = text.replace(
        "require_client_identity = false",
        "require_client_identity = true",
    );
    assert_ne!(text, proved);
    assert!(!found(&proved));
}

/// The neighbours of the broken files: without them a check that refuses everything would pass.
#[test]
fn every_good_file_is_good_and_silent() {
    let folder = tests().join("good");
    let files = toml_files(&folder);
    assert!(files.len() >= 2);
    for name in files {
        let output = check(&folder, &["--strict", "--config", &name]);
        assert_eq!(
            (output.status.code(), stderr(&output)),
            (Some(0), String::new()),
            "{name}"
        );
        assert!(
            stdout(&output).contains(": valid; "),
            "{name}: {}",
            stdout(&output)
        );
    }
}

#[test]
fn check_prints_the_guarantee_of_each_route() {
    let output = check(&tests().join("good"), &["--config", "every-key.toml"]);
    let printed = stdout(&output);
    for line in [
        "route push: at-least-once (the source is acknowledged after the destination accepts the \
         message); ordered per key",
        "route publish: at-most-once (weida subscribers do not acknowledge); ordered per topic, \
         except to a weida peer that is not a gateway",
        "route ask: at-least-once (the source is acknowledged after the reply arrives); \
         requests are not ordered",
    ] {
        assert!(
            printed.lines().any(|printed| printed == line),
            "{line}\n{printed}"
        );
    }
    assert!(printed.contains("except across the members of a queue group"));
}

#[test]
fn json_gives_every_finding_with_its_place() {
    let folder = tests().join("check");
    let output = check(
        &folder,
        &["--format", "json", "--config", "e003-unknown-key.toml"],
    );
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(stderr(&output), "");
    let findings: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let first = findings
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["code"] == "E003")
        .unwrap();
    assert_eq!(first["severity"], "error");
    assert_eq!(first["file"], "e003-unknown-key.toml");
    assert_eq!(first["path"], "listener.mqtt.bnid");
    assert_eq!(first["help"], "did you mean `bind`?");
    assert!(first["line"].as_u64().unwrap() > 1);
    assert_eq!(first["col"], 1);
    let good = check(
        &tests().join("good"),
        &["--format", "json", "--config", "smallest.toml"],
    );
    assert_eq!((good.status.code(), stdout(&good).trim()), (Some(0), "[]"));
}

#[test]
fn strict_makes_a_warning_an_error() {
    let folder = tests().join("check");
    let name = "w010-grant-matches-nothing.toml";
    let lax = check(&folder, &["--config", name]);
    assert_eq!(lax.status.code(), Some(0));
    assert!(stderr(&lax).contains("warning[W010]"));
    let strict = check(&folder, &["--strict", "--config", name]);
    assert_eq!(strict.status.code(), Some(3));
    assert!(stderr(&strict).contains("error[W010]"));
}

#[test]
fn a_file_that_is_not_there_is_named() {
    let output = check(&tests(), &["--config", "no-such.toml"]);
    assert_eq!(output.status.code(), Some(3));
    assert!(
        stderr(&output).contains("error[E001]: cannot read /")
            && stderr(&output).contains("/no-such.toml: "),
        "{}",
        stderr(&output)
    );
}

#[test]
fn a_usage_error_exits_2() {
    for arguments in [&["--format", "yaml"][..], &["--nope"]] {
        assert_eq!(check(&tests(), arguments).status.code(), Some(2));
    }
}

/// A secret never reaches a report, in whatever form it is wrong.
#[test]
fn no_finding_repeats_a_secret() {
    let folder = tests().join("check");
    for format in ["text", "json"] {
        let output = check(
            &folder,
            &["--format", format, "--config", "e012-inline-secret.toml"],
        );
        let shown = stdout(&output) + &stderr(&output);
        assert!(shown.contains("E012"));
        let excerpt: Vec<&str> = shown
            .lines()
            .filter(|line| line.contains("horse"))
            .collect();
        assert!(excerpt.is_empty(), "{excerpt:?}");
    }
}
