//! Tests of the log format, and that a blocked log output does not block the gateway.

use std::net::TcpStream;

use crate::running::harness::{BlockingGateway, MQTT, MqttStream, wait_until};

#[test]
fn log_line_is_one_flat_json_object() {
    let mut gateway = BlockingGateway::run(&format!(
        "{MQTT}[telemetry.log]\nrate_limit_per_site = '1/s'"
    ));
    // Repeat until the call site has exceeded its rate limit and logs again.
    wait_until(|| {
        let mut client = gateway.client("rude");
        client.send(0, b"");
        client.receive(0xE0);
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
    assert_eq!(lines.last().unwrap()["code"], "LIF004");
}

#[test]
fn unread_log_does_not_block_the_gateway() {
    let mut gateway = BlockingGateway::new(MQTT);
    // The reader of the log stops after the gateway's start, but keeps the pipe open.
    let script = r#"exec "$@" 2> >(sed /LIF001/q >&2; while kill -0 $$; do sleep 0.1; done)"#;
    let arguments = "-c gateway.toml --log-format json --log debug run".split(' ');
    gateway.start_as(|builder| {
        builder
            .wrapper(["bash", "-c", script, "bash"])
            .arguments(arguments)
    });
    let mut reader = gateway.client("reader");
    reader.send(0x82, b"\0\x01\0\0\x01t\0");
    reader.receive(0x90);
    let address = gateway.address();
    // Debug lines are not rate limited, so suppressed lines mean that the log queue is full.
    let mut client_numbers = 0..;
    wait_until(|| {
        for number in client_numbers.by_ref().take(500) {
            let mut client = MqttStream::new(TcpStream::connect(&address).unwrap());
            assert_eq!(client.connect(&format!("{number:0100}")), 0);
        }
        gateway.metric("log_suppressed_total") > 0.0
    });
    let mut writer = gateway.client("writer");
    writer.publish();
    writer.receive(0x40);
    assert!(reader.receive(0x30).ends_with(b"x"));
    drop((reader, writer));
    gateway.stop();
}
