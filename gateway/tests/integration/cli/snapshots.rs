//! Holds the texts of the commands. The expected output is in `tests/snapshots/NAME.txt`, which
//! `BLESS=1` rewrites.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::cli::{fake_admin_server, text};

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/snapshots")
}

fn assert_snapshot(name: &str, actual: &str) {
    let file = folder().join(format!("{name}.txt"));
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, actual).unwrap();
    }
    let expected = std::fs::read_to_string(&file).unwrap();
    assert!(
        actual == expected,
        "{name} differs: run with BLESS=1\n{actual}"
    );
}

/// Returns the stdout of a command, which is a pipe unless it has `columns`.
fn run(command: &str, columns: Option<usize>) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(command.split(' '))
        .current_dir(folder())
        .env_clear()
        .envs(columns.map(|columns| ("COLUMNS", columns.to_string())))
        .output()
        .unwrap();
    let printed = text(&output.stdout);
    assert!(!printed.is_empty(), "{}", text(&output.stderr));
    assert!(!printed.contains('\x1b'), "{printed:?}");
    let fits = |line: &str| columns.is_none_or(|columns| line.chars().count() <= columns);
    // A command is not wrapped, so that it can be pasted.
    let mut wrapped = printed
        .lines()
        .filter(|line| !line.contains("`weida-gateway "));
    assert!(wrapped.all(fits), "{printed}");
    printed.to_owned()
}

/// Runs a command against an admin API that returns `responses` in order.
fn run_against(responses: Vec<Value>, command: &str, columns: Option<usize>) -> String {
    let (url, server) = fake_admin_server(responses.into_iter().map(|body| (200, body)).collect());
    let printed = run(&format!("{command} --url {url}"), columns);
    server.join().unwrap();
    printed.replace(&url, "http://127.0.0.1:7480")
}

fn response(name: &str) -> Value {
    let all = std::fs::read(folder().join("responses.json")).unwrap();
    serde_json::from_slice::<Value>(&all).unwrap()[name].take()
}

#[test]
fn status_has_a_headline_then_problems_then_tables() {
    for (name, status, columns) in [
        ("status-healthy", "healthy", Some(80)),
        ("status-outage", "outage", Some(80)),
        ("status-outage-narrow", "outage", Some(50)),
        ("status-outage-piped", "outage", None),
    ] {
        let responses = vec![json!("ok"), json!({ "reasons": [] }), response(status)];
        assert_snapshot(name, &run_against(responses, "status", columns));
    }
}

#[test]
fn status_shows_the_url_and_the_remedy_of_a_broker_without_an_alarm() {
    let mut status = response("outage");
    status["brokers"][1]["url"] = json!("mqtt://cloud.example");
    status["brokers"][1]["remedy"] = json!("Start it.");
    let responses = vec![json!("ok"), json!({ "reasons": [] }), status];
    let printed = run_against(responses, "status", None);
    for expected in ["(for 5s)\n  fix: Start it.", "mqtt://cloud.example"] {
        assert!(printed.contains(expected), "{printed}");
    }
}

#[test]
fn lists_look_alike() {
    let lists = [
        ("routes list", response("outage")["routes"].take()),
        ("routes dead list up", response("deadletters")),
        ("sessions", response("sessions")),
        ("queues list", response("queues")),
        ("spool list", response("spools")),
        ("bans", response("bans")),
    ];
    let texts = lists.map(|(command, items)| {
        let printed = run_against(vec![json!({ "items": items })], command, Some(80));
        format!("$ {command}\n{printed}")
    });
    assert_snapshot("lists", &texts.join("\n"));
}

#[test]
fn route_test_shows_what_the_destination_gets_without_its_login() {
    let texts = [
        r#"alerts -t in/7 -m {"temp":35}"#,
        r#"alerts -t in/7 -m {"temp":20}"#,
        "alerts -t in/7 -m {}",
        "alerts -t other",
        "parts -t in/7 -m [1,2]",
        r#"points -t in/7 -m {"temp":35,"at":1767225600} --header unit=C"#,
        "array -t in/7 -m text",
        "lamp -t in/7 -m on --header cookie=1",
    ]
    .map(|arguments| {
        let printed = run(&format!("-c routes.toml routes test {arguments}"), None);
        assert!(
            !printed.contains("Hidden") && !printed.contains("sent"),
            "{printed}"
        );
        format!("$ routes test {arguments}\n{printed}")
    });
    assert_snapshot("routes-test", &texts.join("\n"));
}

#[test]
fn check_gives_each_route_a_line_and_makes_each_statement_once() {
    let printed = run("-c routes.toml check --allow-overcommit", None);
    // The rest depends on the machine's memory and disk.
    let (start, _) = printed.split_once("During an outage").unwrap();
    assert_snapshot("check", start);
}

#[test]
fn help_lists_shared_options_under_their_own_headings() {
    assert_snapshot("help", &run("routes list --help", None));
}
