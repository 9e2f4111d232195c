//! Tests of the `compat-tests/run` script on a machine that lacks its prerequisites.

use std::process::{Command, Stdio};

/// Runs the script with an empty cache and without answering its confirmation prompt. Returns its
/// exit code, stdout and stderr.
fn run_unattended(arguments: &[&str]) -> (Option<i32>, String, String) {
    let cache = tempfile::tempdir().unwrap();
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/run"))
        .args(arguments)
        .env("XDG_CACHE_HOME", cache.path())
        .env_remove("CI")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(
        cache.path().read_dir().unwrap().count(),
        0,
        "installed without consent"
    );
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[test]
fn nothing_is_installed_without_consent() {
    let (code, table, question) = run_unattended(&["packaging"]);
    assert_eq!(code, Some(0), "{question}");
    assert!(
        question.contains("MB  PyPI") && question.contains("[y/N]"),
        "{question}"
    );
    assert!(
        table.contains("packaging    not run  not installed: python"),
        "{table}"
    );
}

#[test]
fn all_flag_fails_if_a_group_did_not_run() {
    assert_eq!(run_unattended(&["--all", "packaging"]).0, Some(1));
}

#[test]
fn unknown_group_is_rejected() {
    assert_eq!(run_unattended(&["mqqt"]).0, Some(2));
}
