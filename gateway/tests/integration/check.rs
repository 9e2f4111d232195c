//! Tests of `weida-gateway check`, including its exact output for invalid files.
//!
//! Each `tests/check/NAME.toml` has its expected output in `NAME.stderr`. `BLESS=1` rewrites those
//! files; review the diff before you commit it.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

fn tests_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests")
}

/// Runs `weida-gateway check` in `folder` with an empty environment.
fn check(folder: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        // The result must not depend on this machine's memory.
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
    let folder = tests_dir().join("check");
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
        let actual = stderr(&output);
        let code = name.split('-').next().unwrap().to_uppercase();
        if code.starts_with(['E', 'W']) && code.len() == 4 {
            assert!(
                actual.contains(&format!("[{code}]")),
                "{name} does not show {code}:\n{actual}"
            );
        }
        let golden = folder.join(name.replace(".toml", ".stderr"));
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&golden, &actual).unwrap();
        }
        let expected = std::fs::read_to_string(&golden).unwrap_or_default();
        if actual != expected {
            writeln!(
                failures,
                "--- {name}: expected\n{expected}+++ actual\n{actual}"
            )
            .unwrap();
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

/// A per-peer limit has no effect if peers are anonymous. The same file is valid once they must
/// authenticate.
#[test]
fn per_peer_limit_requires_authenticated_peers() {
    let name = "e024-per-peer-limit.toml";
    let text = std::fs::read_to_string(tests_dir().join("check").join(name)).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let reports_e024 = |text: &str| {
        std::fs::write(folder.path().join("gateway.toml"), text).unwrap();
        stderr(&check(folder.path(), &["--config", "gateway.toml"])).contains("[E024]")
    };
    assert!(reports_e024(&text));
    let authenticated = text.replace(
        "require_client_identity = false",
        "require_client_identity = true",
    );
    assert_ne!(text, authenticated);
    assert!(!reports_e024(&authenticated));
}

/// Without this test, a `check` that rejects everything would pass.
#[test]
fn valid_files_produce_no_diagnostics() {
    let folder = tests_dir().join("good");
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
    let output = check(&tests_dir().join("good"), &["--config", "every-key.toml"]);
    let printed = stdout(&output);
    for (route, statement) in [
        (
            "push",
            "the source is acknowledged after the destination accepts the message",
        ),
        ("push", "ordered per key"),
        (
            "publish",
            "at-most-once (weida subscribers do not acknowledge)",
        ),
        (
            "publish",
            "ordered per topic, except at a receiver built on the published `weida` crate",
        ),
        ("ask", "the source is acknowledged after the reply arrives"),
        ("ask", "requests are not ordered"),
    ] {
        let mut lines = printed.lines().filter_map(|line| line.split_once(": "));
        let (routes, _) = lines.find(|(_, text)| *text == statement).expect(statement);
        assert!(
            routes.split([' ', ',']).any(|name| name == route),
            "{statement}\n{printed}"
        );
    }
    assert!(printed.contains("except across the members of a queue group"));
}

#[test]
fn check_says_that_only_the_published_crate_needs_per_key_ordering() {
    let folder = tempfile::tempdir().unwrap();
    let key = "ab".repeat(32);
    let advice = ", except at a receiver built on the published `weida` crate (only that needs \
                  `ordering = \"per-key\"`, which costs a round trip per message)";
    for (keys, exception) in [("", advice), ("ordering = 'per-key'", "")] {
        let config = format!(
            "broker = [{{ name = 'plant', url = 'mqtt://localhost' }}]
             [[route]]
             name = 'r'
             from = {{ broker = 'plant', topic = 'a/#' }}
             to.weida = 'weida://sha256:{key}@hub/in'
             {keys}"
        );
        std::fs::write(folder.path().join("push.toml"), config).unwrap();
        let output = check(folder.path(), &["--config", "push.toml"]);
        let expected = format!("  ordered per topic{exception}\n");
        assert!(stdout(&output).contains(&expected), "{output:?}");
    }
}

#[test]
fn check_says_where_messages_wait_and_how_many_bytes_fit() {
    let folder = tempfile::tempdir().unwrap();
    let topic = "from = { broker = 'plant', topic = 'a/#' }";
    let web = "[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:8080'
        auth = ['anonymous']\n[[acl]]\nprincipals = ['anonymous']\npublish = ['#']";
    for (from, keys, expected) in [
        // The temporary folder may be on a disk or on tmpfs.
        (topic, "", "(up to 9.2 MiB for all routes)"),
        ("from.listener = 'web'", web, "wait in the spool"),
        (
            "from.listener = 'web'\noverflow = 'block'",
            web,
            "requests get the status 503",
        ),
        (topic, "overflow = 'block'", "may discard them"),
        (
            "from = { broker = 'rabbit', queue = 'in' }",
            "",
            "wait at the source",
        ),
    ] {
        let config = format!(
            "broker = [{{ name = 'plant', url = 'mqtt://localhost' }},
                       {{ name = 'rabbit', url = 'amqp://localhost' }}]
             store.max_bytes = '10MiB'
             [[route]]
             name = 'r'
             to = {{ broker = 'rabbit', queue = 'out' }}
             {from}
             {keys}"
        );
        std::fs::write(folder.path().join("outage.toml"), config).unwrap();
        let output = check(folder.path(), &["--config", "outage.toml"]);
        assert!(stdout(&output).contains(expected), "{output:?}");
    }
}

#[test]
fn check_names_the_time_limit_and_the_key_that_lifts_it() {
    let folder = tempfile::tempdir().unwrap();
    let minute =
        "expire after a minute, unless they are retained; `overflow = \"spill\"` keeps them";
    let topic = "from = { broker = 'plant', topic = 'a/#' }";
    for (from, keys, expected) in [
        (topic, "", Some(minute)),
        (
            "from = { broker = 'nats', subject = 'a.>' }",
            "",
            Some(minute),
        ),
        (topic, "retain = 'strip'", Some("after a minute; `overflow")),
        (topic, "overflow = 'spill'", None),
        (topic, "timeout = '20s'", Some("waits at most 20s")),
        ("from = { broker = 'rabbit', queue = 'in' }", "", None),
    ] {
        let config = format!(
            "broker = [{{ name = 'plant', url = 'mqtt://localhost' }},
                       {{ name = 'cloud', url = 'mqtt://cloud' }},
                       {{ name = 'nats', url = 'nats://localhost' }},
                       {{ name = 'rabbit', url = 'amqp://localhost' }}]
             [[route]]
             name = 'r'
             to.broker = 'cloud'
             {from}
             {keys}"
        );
        std::fs::write(folder.path().join("limit.toml"), config).unwrap();
        let output = check(folder.path(), &["--config", "limit.toml"]);
        let printed = stdout(&output);
        assert!(
            printed.contains(expected.unwrap_or(": valid; ")),
            "{output:?}"
        );
        assert_eq!(
            printed.contains("minute"),
            expected.is_some_and(|text| text.contains("minute")),
            "{printed}"
        );
    }
}

#[test]
fn check_shows_the_whole_path_of_a_webhook_without_its_query() {
    let folder = tempfile::tempdir().unwrap();
    let config = r#"broker = [{ name = "hook", url = "http://localhost" },
                              { name = "plant", url = "mqtt://localhost" }]
        [[route]]
        name = "r"
        from = { broker = "plant", topic = "a/#" }
        to = { broker = "hook", path = "/{json.ok ? 'a' : 'b'}/x?site=7" }"#;
    std::fs::write(folder.path().join("hook.toml"), config).unwrap();
    let output = check(folder.path(), &["--config", "hook.toml"]);
    let ends = "plant a/# → hook /{json.ok ? 'a' : 'b'}/x\n";
    assert!(stdout(&output).contains(ends), "{output:?}");
}

#[test]
fn check_states_the_order_and_the_loss_of_an_amqp_1_0_route() {
    let folder = tempfile::tempdir().unwrap();
    for (to, may_discard) in [("queue", false), ("address", true)] {
        let config = format!(
            "broker = [{{ name = 'bus', protocol = 'amqp10', url = 'amqp://localhost' }}]
             [[route]]
             name = 'r'
             from = {{ broker = 'bus', queue = 'in' }}
             to = {{ broker = 'bus', {to} = 'out' }}"
        );
        std::fs::write(folder.path().join("bus.toml"), config).unwrap();
        let output = check(folder.path(), &["--config", "bus.toml"]);
        let printed = stdout(&output);
        assert!(printed.contains("ordered per message group"), "{output:?}");
        assert_eq!(printed.contains("accept and discard"), may_discard);
    }
}

#[test]
fn json_output_has_the_location_of_each_diagnostic() {
    let folder = tests_dir().join("check");
    let output = check(
        &folder,
        &["--format", "json", "--config", "e003-unknown-key.toml"],
    );
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(stderr(&output), "");
    let diagnostics: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let first = diagnostics
        .as_array()
        .unwrap()
        .iter()
        .find(|diagnostic| diagnostic["code"] == "E003")
        .unwrap();
    assert_eq!(first["severity"], "error");
    assert_eq!(first["file"], "e003-unknown-key.toml");
    assert_eq!(first["path"], "listener.mqtt.bnid");
    assert_eq!(first["help"], "did you mean `bind`?");
    assert!(first["line"].as_u64().unwrap() > 1);
    assert_eq!(first["col"], 1);
    let good = check(
        &tests_dir().join("good"),
        &["--format", "json", "--config", "smallest.toml"],
    );
    assert_eq!((good.status.code(), stdout(&good).trim()), (Some(0), "[]"));
}

#[test]
fn strict_makes_a_warning_an_error() {
    let folder = tests_dir().join("check");
    let name = "w010-acl-matches-nothing.toml";
    let lax = check(&folder, &["--config", name]);
    assert_eq!(lax.status.code(), Some(0));
    assert!(stderr(&lax).contains("warning[W010]"));
    let strict = check(&folder, &["--strict", "--config", name]);
    assert_eq!(strict.status.code(), Some(3));
    assert!(stderr(&strict).contains("error[W010]"));
}

#[test]
fn missing_file_is_named_in_the_error() {
    let output = check(&tests_dir(), &["--config", "no-such.toml"]);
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
        assert_eq!(check(&tests_dir(), arguments).status.code(), Some(2));
    }
}

#[test]
fn diagnostics_never_contain_a_secret() {
    let folder = tests_dir().join("check");
    for format in ["text", "json"] {
        let output = check(
            &folder,
            &["--format", format, "--config", "e012-inline-secret.toml"],
        );
        let printed = stdout(&output) + &stderr(&output);
        assert!(printed.contains("E012"));
        let excerpt: Vec<&str> = printed
            .lines()
            .filter(|line| line.contains("horse"))
            .collect();
        assert!(excerpt.is_empty(), "{excerpt:?}");
    }
}

#[test]
fn rule_for_a_path_needs_a_principal_of_a_weida_listener() {
    let folder = tempfile::tempdir().unwrap();
    for (needs_key, principal, warns) in [
        (true, "anonymous", true),
        (true, "peer:*", false),
        (false, "anonymous", false),
        (false, "peer:*", true),
    ] {
        let config = format!(
            "listener = [
               {{ name = 'm', protocol = 'mqtt', bind = '127.0.0.1:1', auth = ['anonymous'] }},
               {{ name = 'w', protocol = 'weida', bind = '127.0.0.1:2', \
                  require_client_identity = {needs_key} }},
             ]
             acl = [{{ principals = ['{principal}'], subscribe = ['/plant'] }}]
             route = [{{ name = 'r', from = {{ listener = 'm', topic = '#' }}, to.weida = '/plant' }}]"
        );
        std::fs::write(folder.path().join("acl.toml"), config).unwrap();
        let output = check(folder.path(), &["--config", "acl.toml"]);
        let printed = stderr(&output);
        assert!(output.status.success(), "{printed}");
        assert_eq!(printed.contains("W010"), warns, "{principal}: {printed}");
    }
}

#[test]
fn reader_of_a_path_needs_no_pattern_and_no_word_about_peers() {
    let folder = tempfile::tempdir().unwrap();
    let check_with = |writer_keys: &str| {
        let config = format!(
            "broker = [{{ name = 'plant', url = 'mqtt://localhost' }}]
             [[route]]
             name = 'out'
             from.weida = '/plant'
             to = {{ broker = 'plant', topic = 'copy/{{topic}}' }}
             [[route]]
             name = 'in'
             from = {{ broker = 'plant', topic = 'a/#' }}
             to.weida = '/plant'
             {writer_keys}"
        );
        std::fs::write(folder.path().join("path.toml"), config).unwrap();
        check(folder.path(), &["--config", "path.toml"])
    };
    let printed = stdout(&check_with(""));
    assert!(printed.contains("through /plant"), "{printed}");
    assert!(!printed.contains("crate"), "{printed}");
    let without_writer = check_with("enabled = false");
    let warning = stderr(&without_writer);
    assert!(without_writer.status.success(), "{warning}");
    assert!(warning.contains("no route writes to /plant"), "{warning}");
}
