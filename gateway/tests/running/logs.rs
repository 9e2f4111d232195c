//! What the log looks like, and that nobody waits for it.

use std::net::TcpStream;
use std::process::Stdio;

use crate::world::{Gateway, MQTT, Wire, until};

#[test]
fn gateway_6_1_a_line_is_one_flat_object() {
    let mut gateway = Gateway::run(&format!(
        "{MQTT}[telemetry.log]\nrate_limit_per_site = '1/s'"
    ));
    // Until the burst of this site is spent, and it may write again.
    until(|| {
        let mut client = gateway.client("rude");
        client.say(0, b"");
        client.hear(0xE0);
        gateway
            .lines("log")
            .iter()
            .any(|it| it["suppressed"].as_u64() > Some(0))
    });
    gateway.stop();
    let lines = gateway.lines("log");
    for line in &lines {
        let [ts, ..] = ["ts", "level", "target", "msg"].map(|key| line[key].as_str().unwrap());
        assert!(humantime::parse_rfc3339(ts).is_ok(), "{line}");
        assert_eq!(ts.len(), "2026-01-01T00:00:00.000000Z".len());
        assert!(line.as_object().unwrap().values().all(|it| !it.is_object()));
    }
    let rude = lines.iter().find(|it| it["rule"].is_string()).unwrap();
    assert!(
        rude["listener"] == "mqtt" && rude["addr"].is_string() && rude["session"].is_u64(),
        "{rude}"
    );
    assert_eq!(lines.last().unwrap()["code"], "LIF004");
}

#[test]
fn gateway_14_a_log_that_nobody_reads_holds_nothing_up() {
    let mut gateway = Gateway::new(MQTT);
    gateway.start_as(
        gateway
            .command("--log-format json --log debug run")
            .stderr(Stdio::piped()),
    );
    let mut reader = gateway.client("reader");
    reader.say(0x82, b"\0\x01\0\0\x01t\0");
    reader.hear(0x90);
    let address = gateway.address();
    // Lines at debug are never too many for their site: what is counted found no room.
    let mut visitors = 0..;
    until(|| {
        for number in visitors.by_ref().take(500) {
            let mut visitor = Wire::new(TcpStream::connect(&address).unwrap());
            assert_eq!(visitor.connect(&format!("{number:0100}")), 0);
        }
        gateway.metric("log_suppressed_total") > 0.0
    });
    let mut writer = gateway.client("writer");
    writer.publish();
    writer.hear(0x40);
    assert!(reader.hear(0x30).ends_with(b"x"));
    drop((reader, writer));
    gateway.stop();
}
