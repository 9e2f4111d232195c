//! Tests that times and numbers keep their values up to the destination's format.

use serde_json::Value;

use crate::cli::{run_gateway, text};
use crate::common::running::recipe;

/// Checks that the Tasmota recipe, with `time` as its `batch.time`, gives a reading the timestamp
/// `nanos`.
fn assert_point(time: &str, sent: &str, received_at: &str, nanos: u64) {
    let batch = format!("time = \"{{{time}}}\", tags =");
    let config = recipe("Tasmota to InfluxDB").replace("tags =", &batch);
    let tests = format!(
        r#"[[test]]
        route = 'tasmota'
        input.topic = 'tele/plug-1/SENSOR'
        input.payload = '{{"Time": "{sent}"}}'
        input.received_at = '{received_at}'
        output = [{{ payload = 'tasmota,device=plug-1 Time="{sent}" {nanos}' }}]"#
    );
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
    std::fs::write(folder.path().join("influxdb.password"), "secret").unwrap();
    std::fs::write(folder.path().join("tests.toml"), tests).unwrap();
    let arguments = ["routes", "test", "--file", "tests.toml"];
    let output = run_gateway(folder.path(), &arguments, "");
    let has_passed = text(&output.stdout).ends_with("1 passed, 0 failed\n");
    assert!(has_passed, "{output:?}");
}

#[test]
fn tasmota_reading_in_the_repeated_hour_gets_the_instant_nearest_to_its_arrival() {
    let time = "timestamp(json.Time, 'Europe/Berlin')";
    let first = 1_792_888_200_000_000_000;
    let second = 1_792_891_800_000_000_000;
    for (received_at, nanos) in [
        ("2026-10-25T00:30:01Z", first),
        ("2026-10-25T00:59:00Z", first),
        // The device's clock is ahead.
        ("2026-10-25T01:29:00Z", second),
        ("2026-10-25T01:30:01Z", second),
    ] {
        assert_point(time, "2026-10-25T02:30:00", received_at, nanos);
    }
}

#[test]
fn fraction_read_with_percent_f_reaches_line_protocol() {
    let time = "timestamp(json.Time, '%Y-%m-%d %H:%M:%S.%f', 'UTC')";
    for (sent, nanos) in [
        ("2026-03-04 05:06:07.750000", 1_772_600_767_750_000_000),
        ("2026-03-04 05:06:07.75", 1_772_600_767_750_000_000),
        ("2026-03-04 05:06:07.000750", 1_772_600_767_000_750_000),
    ] {
        assert_point(time, sent, "2026-03-04T05:06:08Z", nanos);
    }
}

#[test]
fn whole_number_beyond_64_bits_keeps_its_digits_in_a_column() {
    let config = r#"
        [[broker]]
        name = 'in'
        url = 'mqtt://localhost'
        [[broker]]
        name = 'db'
        url = 'postgres://gateway@localhost/plant'
        [[route]]
        name = 'r'
        from = { broker = 'in', topic = 't' }
        to = { broker = 'db', table = 'readings' }
        transform = 'json.merge({"site": "north"})'"#;
    let with_columns = config.replace("'readings'", "'readings', columns.data = 'json'");
    let row = r#"{"sim":89441000301234567891,"site":"north"}"#;
    for (config, expected) in [
        (config, row.to_owned()),
        (with_columns.as_str(), format!(r#"{{"data":{row}}}"#)),
    ] {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
        let command = r#"routes test --json r -t t -m {"sim":89441000301234567891}"#;
        let output = run_gateway(folder.path(), &Vec::from_iter(command.split(' ')), "");
        let result: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(result["payload"], expected);
    }
}
