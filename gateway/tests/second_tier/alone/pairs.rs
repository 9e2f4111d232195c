//! Checks the table of delivery guarantees in `docs/reference/pairs.md` against the configuration
//! loader, and that the simulation draws the plan of every pair. That takes too much processor time for the first tier.

use std::path::Path;

use weida_engine::engine::PlanKind;

use crate::common::config::{codes, load_with};
use crate::common::tables::ENDS;

/// The row names of the table, each with a `from` table.
const SOURCES: [(&str, &str); 9] = [
    (
        "MQTT",
        r#"{ broker = "mosquitto", topic = "a/#", qos = 1 }"#,
    ),
    ("AMQP 0-9-1", r#"{ broker = "rabbit", queue = "a" }"#),
    ("AMQP 1.0", r#"{ listener = "amqp", address = "/in" }"#),
    (
        "NATS stream",
        r#"{ broker = "nats", stream = "A", consumer = "c" }"#,
    ),
    ("NATS subject", r#"{ broker = "nats", subject = "a.>" }"#),
    ("Kafka", r#"{ broker = "kafka", topic = "a" }"#),
    ("ZeroMQ", r#"{ socket = "pull" }"#),
    ("HTTP", r#"{ listener = "web" }"#),
    ("weida", r#"{ weida = "/in", pattern = "pull" }"#),
];

/// The column names of the table, each with a `to` table. Both AMQP versions share one column.
const DESTINATIONS: [(&str, &str); 9] = [
    (
        "To weida",
        r#"{ weida = "weida://hub:7443/in", pattern = "push" }"#,
    ),
    (
        "To MQTT",
        r#"{ broker = "mosquitto", topic = "b/{topic}" }"#,
    ),
    ("To AMQP", r#"{ broker = "rabbit", exchange = "b" }"#),
    ("To AMQP", r#"{ listener = "amqp", address = "/out" }"#),
    (
        "To a NATS stream",
        r#"{ broker = "nats", subject = "b.{topic}", expect_stream = "B" }"#,
    ),
    (
        "To a NATS subject",
        r#"{ broker = "nats", subject = "b.{topic}" }"#,
    ),
    ("To Kafka", r#"{ broker = "kafka", topic = "b" }"#),
    ("To ZeroMQ", r#"{ socket = "push" }"#),
    ("To HTTP", r#"{ broker = "hook", path = "/in" }"#),
];

fn cells(line: &str) -> Vec<&str> {
    line.trim_matches('|').split('|').map(str::trim).collect()
}

#[test]
fn documented_guarantees_match_the_loader() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/pairs.md");
    let page = std::fs::read_to_string(page).expect("the page exists");
    let table = page
        .lines()
        .skip_while(|line| !line.starts_with("| From |"));
    let table: Vec<_> = table
        .take_while(|line| line.starts_with('|'))
        .map(cells)
        .collect();
    let mut seen = 0;
    for (from, source) in SOURCES {
        let row = table.iter().find(|row| row[0].trim_matches('*') == from);
        let row = row.unwrap_or_else(|| panic!("no row for {from}"));
        for (to, destination) in DESTINATIONS {
            let column = table[0].iter().position(|heading| *heading == to);
            let documented = row[column.unwrap_or_else(|| panic!("no column {to}"))];
            let route = |rest: &str| {
                let text = format!("{ENDS}from = {source}\nto = {destination}\n{rest}\n");
                let found = codes(load_with(&text, &[])).into_iter();
                // Not every route needs every ACL rule.
                found
                    .filter(|code| code.starts_with('E'))
                    .collect::<Vec<_>>()
            };
            let at_most_once = "delivery = \"at-most-once\"\noverflow = \"drop-newest\"";
            assert_eq!(route(at_most_once), [""; 0], "{from}, {to}");
            let actual = match route("delivery = \"at-least-once\"") {
                found if found.is_empty() => "at least once",
                found if found.contains(&"E038") => "at most once",
                found => panic!("{from}, {to}: {found:?}"),
            };
            // On request, a route keeps what has arrived from any source, as it does for MQTT.
            let mqtt = table.iter().find(|row| row[0] == "**MQTT**").unwrap();
            assert_eq!(mqtt[column.unwrap()], actual, "{from}, {to}");
            let minimal = format!("{ENDS}from = {source}\nto = {destination}\n");
            let (config, _) = load_with(&minimal, &[]).unwrap();
            let default = config.routes[0].route.delivery().to_string();
            assert_eq!(documented, default.replace('-', " "), "{from}, {to}");
            seen += 1;
        }
    }
    assert_eq!(seen, 81);
}

/// The simulation is `adapters/weida/src/routes/path/simulation.rs`.
#[test]
fn simulation_draws_the_plan_of_every_pair_and_a_reader_has_that_plan() {
    const WRITE: &str = "{ weida = '/p' }";
    const READ: &str = "{ weida = '/p', pattern = 'subscribe' }";
    let simulated = PlanKind::simulated();
    let plans = |routes: &str| {
        let (config, _) = load_with(&format!("{ENDS}{routes}"), &[]).ok()?;
        let kinds = config
            .routes
            .iter()
            .map(|route| PlanKind::of(&route.settings));
        Some(Vec::from_iter(kinds))
    };
    let mut problems = Vec::new();
    for (_, from) in SOURCES {
        for (_, to) in DESTINATIONS {
            for keys in ["", "overflow = 'spill'", "timeout = '1m'"] {
                let case = format!("from = {from}\nto = {to}\n{keys}\n");
                let Some(direct) = plans(&case) else {
                    assert!(keys.contains("spill"), "{case}");
                    continue;
                };
                // A reader inherits `overflow`, and each message brings its writer's `timeout`.
                let reader_keys = if keys.contains("timeout") { keys } else { "" };
                let split = plans(&format!(
                    "from = {from}\nto = {WRITE}\n{keys}\n[[route]]\nname = 'reader'
                     from = {READ}\nto = {to}\n{reader_keys}\n"
                ));
                let split = split.unwrap_or_else(|| panic!("cannot split {case}"));
                if split[1] != direct[0] {
                    problems.push(format!(
                        "{case}the reader has {:?}, not {:?}",
                        split[1], direct[0]
                    ));
                }
                for kind in [direct[0], split[0]] {
                    if !simulated.contains(&kind) {
                        problems.push(format!("{case}the simulation lacks {kind:?}"));
                    }
                }
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}
