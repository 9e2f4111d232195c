//! Tests of `routes test` without a running gateway, with the examples of the guide.

use std::path::Path;

use serde_json::Value;
use weida_testkit::free_address;

use crate::cli::{run_gateway, text};
use crate::sparkplug;

/// Returns the guide's routes that need no other file, and its tests.
fn guide() -> (String, String) {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/expressions.md");
    let page = std::fs::read_to_string(page).unwrap();
    let blocks = page.split("```toml\n").skip(1);
    let blocks = blocks.map(|rest| rest.split_once("```").unwrap().0);
    let blocks = blocks.filter(|block| !block.contains("descriptor_file"));
    let (tests, routes): (Vec<_>, Vec<_>) = blocks.partition(|block| block.contains("[[test]]"));
    let admin = format!("[admin]\nbind = '{}'\n", free_address());
    (routes.concat() + &admin, tests.concat())
}

fn routes_test(tests: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), guide().0).unwrap();
    std::fs::write(folder.path().join("tests.toml"), tests).unwrap();
    let output = run_gateway(
        folder.path(),
        &[&["routes", "test"], arguments].concat(),
        "",
    );
    let printed = if output.stdout.is_empty() {
        &output.stderr
    } else {
        &output.stdout
    };
    (output.status.code(), text(printed).to_owned())
}

const FILE: [&str; 2] = ["--file", "tests.toml"];

#[test]
fn message_is_tested_against_the_file_if_no_gateway_runs() {
    let (code, printed) = routes_test("", &["by-site", "-t", "sensors/8", "-m", "{}", "--json"]);
    assert_eq!(code, Some(0), "{printed}");
    let result: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(result["payload"], r#"{"site":"linz"}"#);
    let (code, printed) = routes_test("", &["missing", "-t", "a"]);
    assert!(
        code == Some(1) && printed.contains("unknown route"),
        "{printed}"
    );
}

#[test]
fn tests_of_the_guide_pass() {
    let (code, printed) = routes_test(&guide().1, &FILE);
    assert!(
        code == Some(0) && printed.ends_with("3 passed, 0 failed\n"),
        "{printed}"
    );
}

#[test]
fn failing_tests_show_their_differences() {
    let tests = guide()
        .1
        .replace("95.0", "96.0")
        .replace(r#""temp": 20"#, r#""t": 20"#);
    let tests = tests.replace(r#"{ topic = "readings.7.rpm" }"#, "");
    let expected = r#"FAILED alerts: hot reading
  output 1: payload
  - {"device":"press-7","fahrenheit":96.0}
  + {"device":"press-7","fahrenheit":95.0}
FAILED alerts: test 2
  result
  - "filtered"
  + "dead-lettered"
    cannot evaluate `json.temp > 30` in `when`: the message has no field "temp"
FAILED readings: test 3
  number of outputs
  - 1
  + 2
0 passed, 3 failed
"#;
    assert_eq!(routes_test(&tests, &FILE), (Some(1), expected.to_owned()));
}

#[test]
fn test_that_checks_nothing_does_not_pass() {
    let input = "[[test]]\nroute = 'alerts'\ninput.topic = 'sensors/7'\n";
    assert_eq!(routes_test(input, &FILE).0, Some(1));
    assert_eq!(
        routes_test(&format!("{input}outputs = []"), &FILE).0,
        Some(2)
    );
    assert_eq!(routes_test("test = []", &FILE).0, Some(2));
}

/// Tests a message on the only route of a recipe in the cookbook.
fn test_recipe(title: &str, route: &str, topic: &str, payload: &[u8]) -> Value {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/cookbook.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once(&format!("## {title}\n")).unwrap();
    let (_, rest) = rest.split_once("```toml\n").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let write =
        |name: &str, content: &[u8]| std::fs::write(folder.path().join(name), content).unwrap();
    write("gateway.toml", rest.split_once("```").unwrap().0.as_bytes());
    write("sparkplug_b.desc", &sparkplug::descriptors());
    write("message", payload);
    let arguments = [
        "routes",
        "test",
        "--json",
        route,
        "-t",
        topic,
        "--payload",
        "message",
    ];
    let output = run_gateway(folder.path(), &arguments, "");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output.stderr)))
}

#[test]
fn influxdb_recipe_shows_its_line() {
    let payload = br#"{"temp": 21.5, "motor": {"state": "running"}}"#;
    let result = test_recipe(
        "Write readings to InfluxDB",
        "readings",
        "plant/press-7",
        payload,
    );
    let point = r#"readings,device=press-7 motor_state="running",temp=21.5 "#;
    assert!(
        result["payload"].as_str().unwrap().starts_with(point),
        "{result}"
    );
}

#[test]
fn sparkplug_recipe_gives_each_named_metric_a_topic() {
    let payload = sparkplug::payload(&[
        (Some("Motor/Speed"), 1450.5),
        (Some("Broken"), f32::NAN),
        (Some("Motor/#"), 1.0),
        (None, 1.0),
    ]);
    let topic = "spBv1.0/plant/DDATA/line-1/press-7";
    let result = test_recipe(
        "Sparkplug B to plain MQTT topics",
        "sparkplug",
        topic,
        &payload,
    );
    let parts = &result["parts"];
    assert_eq!(
        parts[0]["name"], "metrics/plant/line-1/press-7/Motor/Speed",
        "{result}"
    );
    assert_eq!(
        parts[0]["payload"],
        r#"{"float_value":1450.5,"name":"Motor/Speed"}"#
    );
    assert_eq!(
        parts[1]["payload"],
        r#"{"float_value":null,"name":"Broken"}"#
    );
    assert_eq!(parts[2]["result"], "refused");
    assert_eq!(parts[3]["result"], "dead-lettered");
}

#[test]
fn http_query_is_shown_without_its_fixed_text() {
    let folder = tempfile::tempdir().unwrap();
    let config = "
        [[broker]]
        name = 'in'
        url = 'mqtt://localhost'
        [[broker]]
        name = 'out'
        url = 'http://localhost/?token=secret'
        [[route]]
        name = 'r'
        from = { broker = 'in', topic = 'lamps/+' }
        to = { broker = 'out', path = '/set?key=secret&id={1}&to={json.to}&n=n{meta.n}' }";
    std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
    let test = |header: &str| {
        let command = r#"routes test --json r -t lamps/7 -m {"to":"a&b"} --header"#;
        let arguments = Vec::from_iter(command.split(' ').chain([header]));
        let output = run_gateway(folder.path(), &arguments, "");
        serde_json::from_slice::<Value>(&output.stdout)
            .unwrap_or_else(|_| panic!("{}", text(&output.stderr)))
    };
    assert_eq!(test("n=1")["name"], "/set?***&id=7&to=a%26b&***");
    assert_eq!(test("m=1")["result"], "dead-lettered");
}

#[test]
fn looked_up_part_of_a_request_is_hidden_but_a_test_file_compares_it() {
    let folder = tempfile::tempdir().unwrap();
    let config = "
        [[broker]]
        name = 'in'
        url = 'mqtt://localhost'
        [[broker]]
        name = 'out'
        url = 'http://localhost'
        [[route]]
        name = 'r'
        from = { broker = 'in', topic = '+' }
        lookup.keys.pump = 'Token1'
        to = { broker = 'out', path = '/{1}/{lookup.keys[topic]}?k={lookup.keys[topic]}' }";
    let tests = "
        [[test]]
        route = 'r'
        input.topic = 'pump'
        output = [{ topic = '/pump/Token1?k=Token1' }]";
    std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
    std::fs::write(folder.path().join("tests.toml"), tests).unwrap();
    for (command, expected) in [
        ("routes test r -t pump", "POST /pump/***?k=***"),
        ("routes test --json r -t pump", "/pump/***?k=***"),
        ("routes test --file tests.toml", "1 passed"),
    ] {
        let output = run_gateway(folder.path(), &Vec::from_iter(command.split(' ')), "");
        let printed = text(&output.stdout);
        assert!(printed.contains(expected), "{printed}");
        assert!(!printed.contains("Token1"), "{printed}");
    }
}
