//! Tests of the `store` command, and of a gateway whose store is damaged.

use std::net::TcpListener;
use std::path::PathBuf;

use serde_json::Value;
use weida_store::{FORMAT_VERSION, OLDEST_FORMAT_VERSION};

use crate::common::brokers::with_route_keys;
use crate::common::running::{BlockingGateway, wait_until};

const MESSAGES: u8 = 20;

/// Starts a gateway and spools numbered messages.
fn with_backlog() -> (BlockingGateway, TcpListener) {
    let (gateway, socket) = with_route_keys("overflow = 'spill'", "");
    let mut client = gateway.client("a");
    for number in 0..MESSAGES {
        let payload = format!("message-{number:02}");
        client.send(0x32, &[b"\0\x01t\0\x01\0", payload.as_bytes()].concat());
        client.receive(0x40);
    }
    (gateway, socket)
}

fn store_files(gateway: &BlockingGateway) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = std::fs::read_dir(gateway.path("data/store")).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let files = paths.into_iter().filter(|path| path.is_file());
    files
        .map(|path| (path.clone(), std::fs::read(path).unwrap()))
        .collect()
}

/// Flips a bit in each copy of `text` in the store.
pub(crate) fn flip_bit(gateway: &BlockingGateway, text: &[u8]) {
    for (path, mut bytes) in store_files(gateway) {
        while let Some(at) = bytes.windows(text.len()).position(|part| part == text) {
            bytes[at] ^= 1;
        }
        std::fs::write(path, bytes).unwrap();
    }
}

fn status(gateway: &BlockingGateway) -> Value {
    serde_json::from_str(&gateway.stdout_of("store status --json")).unwrap()
}

/// Runs a command that must fail, and returns its output.
fn failure_of(gateway: &BlockingGateway, arguments: &str) -> String {
    let output = gateway.command(arguments).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn age_of_the_oldest_message_survives_a_restart() {
    let (mut gateway, _socket) = with_backlog();
    let age = |gateway: &BlockingGateway| {
        gateway.get("routes")["items"][0]["oldest_age_seconds"]
            .as_f64()
            .unwrap()
    };
    wait_until(|| age(&gateway) > 1.5);
    gateway.kill();
    gateway.start();
    let uptime = gateway.get("status")["uptime_seconds"].as_f64().unwrap();
    assert!(age(&gateway) > uptime + 1.0);
}

#[test]
fn repair_removes_only_the_record_that_verify_finds() {
    let (mut gateway, _socket) = with_backlog();
    assert!(gateway.stdout_of("store verify").starts_with("no damage"));
    assert!(failure_of(&gateway, "store repair").contains("locked by another process"));
    gateway.stop();
    flip_bit(&gateway, b"message-07");

    let before = store_files(&gateway);
    assert!(failure_of(&gateway, "store verify").contains("damaged records: 1."));
    let dry_run = gateway.stdout_of("store repair --dry-run");
    assert!(dry_run.contains("damaged records: 1."));
    assert!(store_files(&gateway) == before);

    let repaired = gateway.stdout_of("store repair --start-empty");
    assert!(repaired.contains("lost records: 1\n"), "{repaired}");
    gateway.stdout_of("store verify");
    let status = status(&gateway);
    assert_eq!(status["spooled"], MESSAGES - 1);
    assert_eq!(status["lost_records"], 1);
}

#[test]
fn alarm_for_damage_clears_at_the_next_clean_start() {
    let (mut gateway, _socket) = with_backlog();
    gateway.stop();
    flip_bit(&gateway, b"message-07");
    gateway.start();
    assert_eq!(gateway.wait_for_log("STO004")["records"], 1);
    wait_until(|| gateway.has_alarm("store_repaired", "store"));
    gateway.stop();
    gateway.start();
    assert_eq!(gateway.metric("store_errors_total{kind=\"corrupt\"}"), 0.0);
    assert_eq!(status(&gateway)["spooled"], MESSAGES - 1);
}

#[test]
fn backup_of_a_running_gateway_replaces_an_unreadable_store() {
    let (mut gateway, _socket) = with_backlog();
    gateway.stdout_of("store backup copy");
    assert!(failure_of(&gateway, "store backup copy").contains("not empty"));
    assert!(failure_of(&gateway, "store restore copy").contains("locked by another process"));
    gateway.stop();
    for (path, bytes) in store_files(&gateway) {
        std::fs::write(path, vec![0; bytes.len()]).unwrap();
    }

    let before = store_files(&gateway);
    for command in ["run", "store repair"] {
        assert!(failure_of(&gateway, command).contains("--start-empty"));
    }
    assert!(failure_of(&gateway, "store restore data").contains("contains no store"));
    assert!(store_files(&gateway) == before);

    gateway.stdout_of("store repair --start-empty");
    assert_eq!(status(&gateway)["records"], 0);
    assert!(gateway.path("data/store/replaced-1/index-a").exists());
    gateway.stdout_of("store restore copy");
    gateway.start();
    assert_eq!(gateway.get("routes/out")["queued"], MESSAGES);
}

/// Runs `store restore -`, and returns whether it succeeded, and its stderr.
fn restore_stream(gateway: &BlockingGateway, archive: &[u8]) -> (bool, String) {
    std::fs::write(gateway.path("archive"), archive).unwrap();
    let file = std::fs::File::open(gateway.path("archive")).unwrap();
    let output = gateway
        .command("store restore -")
        .stdin(file)
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn streamed_backup_is_restored_only_if_it_is_complete() {
    let (mut gateway, _socket) = with_backlog();
    let archive = gateway.command("store backup -").output().unwrap().stdout;
    gateway.stop();
    let before = store_files(&gateway);
    for length in [0, archive.len() / 2, archive.len() - 1] {
        let (is_ok, error) = restore_stream(&gateway, &archive[..length]);
        assert!(!is_ok && error.contains("truncated"), "{error}");
        assert!(store_files(&gateway) == before);
    }
    std::fs::remove_dir_all(gateway.path("data/store")).unwrap();
    let (is_ok, notes) = restore_stream(&gateway, &archive);
    assert!(is_ok && !notes.contains("warning"), "{notes}");
    gateway.start();
    assert_eq!(gateway.get("routes/out")["queued"], MESSAGES);
}

#[test]
fn restore_warns_of_a_missing_or_different_key() {
    let (mut gateway, _socket) = with_backlog();
    let archive = gateway.command("store backup -").output().unwrap().stdout;
    gateway.stdout_of("store backup copy");
    gateway.stop();
    let assert_warns = |expected: &str| {
        let (is_ok, notes) = restore_stream(&gateway, &archive);
        assert!(is_ok && notes.contains(expected), "{notes}");
        let output = gateway.command("store restore copy").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected));
    };
    std::fs::remove_dir_all(gateway.path("data")).unwrap();
    assert_warns("identity.key is missing");
    gateway.stdout_of("identity init");
    assert_warns("identity.key differs");
}

/// Rewrites the version in both checkpoints. It follows the length and the checksum of their body.
fn set_format_version(gateway: &BlockingGateway, version: u64) {
    for path in ["data/store/index-a", "data/store/index-b"] {
        let mut bytes = std::fs::read(gateway.path(path)).unwrap();
        let length = u64::from_le_bytes(*bytes.first_chunk().unwrap());
        let body = &mut bytes[12..][..usize::try_from(length).unwrap()];
        body[0] = u8::try_from(version).unwrap();
        let checksum = crc32c::crc32c(body);
        bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
        std::fs::write(gateway.path(path), bytes).unwrap();
    }
}

#[test]
fn unknown_format_version_is_refused_and_an_older_one_is_marked_only_by_a_start() {
    let (mut gateway, _socket) = with_backlog();
    gateway.stop();
    for version in [OLDEST_FORMAT_VERSION - 1, FORMAT_VERSION + 1] {
        set_format_version(&gateway, version);
        let before = store_files(&gateway);
        for command in ["run", "store status", "store repair --start-empty"] {
            let error = failure_of(&gateway, command);
            assert!(
                error.contains(&format!("has format version {version},")),
                "{error}"
            );
            assert!(error.contains("Run the release that wrote"), "{error}");
        }
        assert!(store_files(&gateway) == before);
    }
    set_format_version(&gateway, OLDEST_FORMAT_VERSION);
    let before = store_files(&gateway);
    for command in [
        "check",
        "store status",
        "store verify",
        "store repair --dry-run",
        "store backup copy",
    ] {
        gateway.stdout_of(command);
    }
    assert!(store_files(&gateway) == before);
    gateway.start();
    let checkpoint = std::fs::read(gateway.path("data/store/index-a")).unwrap();
    assert_eq!(u64::from(checkpoint[12]), FORMAT_VERSION);
    assert_eq!(gateway.get("routes/out")["queued"], MESSAGES);
}

#[test]
fn restore_keeps_the_bans_of_both_stores() {
    let mut gateway = BlockingGateway::run(crate::common::running::MQTT);
    gateway.stdout_of("bans add client-id:earlier");
    gateway.stdout_of("store backup copy");
    gateway.stdout_of("bans remove client-id:earlier");
    gateway.stdout_of("bans add client-id:later");
    gateway.stop();
    let output = gateway.stdout_of("store restore copy");
    assert!(output.contains("ban of \"client-id:earlier\""), "{output}");
    gateway.start();
    let codes = ["earlier", "later", "other"].map(|id| gateway.dial().connect(id));
    assert_eq!(codes, [0x8A, 0x8A, 0]);
}

#[test]
fn damaged_backup_does_not_replace_the_store() {
    let (mut gateway, _socket) = with_backlog();
    gateway.stdout_of("store backup copy");
    gateway.stop();
    for entry in std::fs::read_dir(gateway.path("copy")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(10).position(|part| part == b"message-03") {
            bytes[at] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }
    let before = store_files(&gateway);
    assert!(failure_of(&gateway, "store restore copy").contains("it is damaged"));
    assert!(store_files(&gateway) == before);
}

#[test]
fn deleted_store_is_an_alarm_while_running_and_at_the_next_start() {
    let (mut gateway, _socket) = with_backlog();
    gateway.stdout_of("store backup copy");
    assert!(!gateway.has_alarm("store_missing", "store"));
    std::fs::remove_dir_all(gateway.path("data/store")).unwrap();
    gateway.wait_for_log("STO009");
    wait_until(|| gateway.has_alarm("store_missing", "store"));
    let mut client = gateway.client("a");
    client.publish();
    client.receive(0x40);
    drop(client);
    gateway.stop();
    assert_eq!(status(&gateway)["spooled"], MESSAGES + 1);

    std::fs::remove_dir_all(gateway.path("data/store")).unwrap();
    gateway.start();
    gateway.wait_for_log("STO011");
    wait_until(|| gateway.has_alarm("store_missing", "store"));
    gateway.stop();

    gateway.stdout_of("store restore copy");
    gateway.start();
    assert_eq!(gateway.metric("store_errors_total{kind=\"missing\"}"), 0.0);
    assert_eq!(gateway.get("routes/out")["queued"], MESSAGES);
}

#[test]
fn offline_commands_need_no_secrets_or_certificates() {
    let (mut gateway, _socket) = with_backlog();
    gateway.stop();
    let secrets = "username = 'u'\npassword_env = 'WEIDA_TEST_UNSET'\n\
                   tls = { cert_file = 'no.crt', key_file = 'no.key' }\nurl = 'mqtts:";
    gateway.edit("url = 'mqtt:", secrets);
    gateway.edit("[gateway]", "admin.token_file = 'no.token'\n[gateway]");
    assert!(failure_of(&gateway, "check").contains("WEIDA_TEST_UNSET"));
    assert_eq!(status(&gateway)["spooled"], MESSAGES);
    for command in [
        "store verify",
        "store backup copy",
        "store restore copy",
        "store repair",
        "identity show",
        "routes test out --topic t",
    ] {
        gateway.stdout_of(command);
    }

    let protobuf = "protobuf = { descriptor_file = 'no.pb', read = 'a.B' }\nname = 'out'";
    gateway.edit("name = 'out'", protobuf);
    assert!(failure_of(&gateway, "routes test out --topic t").contains("no.pb"));
    // A mistake in the file could select the wrong store.
    gateway.edit("store.min_free_disk", "stor.min_free_disk");
    assert!(failure_of(&gateway, "store status").contains("E003"));
}
