//! Tests of the log format.

use crate::common::running::{BlockingGateway, MQTT, wait_until};

#[test]
fn log_line_is_one_flat_json_object() {
    let mut gateway = BlockingGateway::run(MQTT);
    // Repeat until the call site has exceeded its rate limit and logs again.
    wait_until(|| {
        // The clients do not wait for each other, or a busy machine would stay below the limit.
        let mut clients = Vec::from_iter((0..50).map(|_| gateway.dial()));
        for client in &mut clients {
            // A CONNECT without a client ID.
            client.send(0x10, b"\0\x04MQTT\x05\x02\0\0\0\0\0");
        }
        for client in &mut clients {
            assert_eq!(client.receive(0x20)[1], 0);
            client.send(0, b"");
        }
        for client in &mut clients {
            client.receive(0xE0);
        }
        gateway
            .log()
            .iter()
            .any(|line| line["suppressed"].as_u64() > Some(0))
    });
    gateway.stop();
    let lines = gateway.log();
    for line in &lines {
        let [ts, ..] = ["ts", "level", "target", "msg"].map(|key| line[key].as_str().unwrap());
        assert!(humantime::parse_rfc3339(ts).is_ok(), "{line}");
        assert_eq!(ts.len(), "2026-01-01T00:00:00.000000Z".len());
        assert!(
            line.as_object()
                .unwrap()
                .values()
                .all(|value| !value.is_object())
        );
    }
    let violation = lines.iter().find(|line| line["rule"].is_string()).unwrap();
    assert!(
        violation["listener"] == "mqtt"
            && violation["addr"].is_string()
            && violation["session"].is_u64(),
        "{violation}"
    );
}

#[test]
fn only_an_unoptimized_build_warns_once_at_its_start() {
    let mut gateway = BlockingGateway::run(MQTT);
    gateway.stop();
    let log = gateway.log();
    let warnings = log.iter().filter(|line| line["code"] == "LIF015");
    let expected = if cfg!(debug_assertions) { 1 } else { 0 };
    assert_eq!(warnings.count(), expected, "{log:?}");
}

#[test]
fn refused_anonymous_session_is_logged_once_and_raises_no_alarm() {
    let gateway = BlockingGateway::run(&format!("{MQTT}anonymous_sessions = false"));
    for id in [b"a", b"b"] {
        // MQTT 3.1.1 without flags: a persistent session, and no login.
        let mut client = gateway.dial();
        client.send(0x10, &[&b"\0\x04MQTT\x04\0\0\0\0\x01"[..], id].concat());
        assert_eq!(client.receive(0x20)[1], 0);
    }
    assert_eq!(gateway.get("status")["alarms"], serde_json::json!([]));
    let count = || {
        let lines = gateway.log().into_iter().map(|line| line.to_string());
        lines
            .filter(|line| line.contains("anonymous_sessions"))
            .count()
    };
    wait_until(|| count() > 0);
    assert_eq!(count(), 1);
}
