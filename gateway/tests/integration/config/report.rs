//! Tests of the keys of `report`, and of the two routes that `report.every` stands for.

use super::equivalence::{DESTINATIONS, SOURCES, direct_and_split};
use crate::common::config::{assert_valid, codes, diagnostics, load_with};

const EVERY: &str = "report.every = '1m'";

fn route(to: &str, keys: &str) -> String {
    format!(
        "[[broker]]\nname = 'in'\nurl = 'mqtt://in'\n[[broker]]\nname = 'out'\nurl = 'mqtt://out'
        [[route]]\nname = 'r'\nfrom = {{ broker = 'in', topic = 'plant/#' }}\nto = {{ {to} }}\n{keys}"
    )
}

#[test]
fn keys_that_do_not_fit_are_named() {
    for (keys, path) in [
        ("report.deadband = 1", "report.deadband"),
        (
            "report = { on_change = 'payload', deadband = 1 }",
            "report.deadband",
        ),
        (
            "report = { min_interval = '1s', max_interval = '1m' }",
            "report.max_interval",
        ),
        (
            "report = { on_change = 'json', deadband = -1 }",
            "report.deadband",
        ),
        (
            "report = { on_change = 'json', deadband = nan }",
            "report.deadband",
        ),
        (
            "report = { on_change = 'json', min_interval = '1m', max_interval = '1s' }",
            "report.max_interval",
        ),
        (
            "report = { every = '1m', on_change = 'json' }",
            "report.on_change",
        ),
        (
            "report = { every = '1m', min_interval = '1s' }",
            "report.min_interval",
        ),
        ("report.every = '10ms'", "report.every"),
        ("report.max_topics = 5", "report"),
        ("report.every = '1m'\n[store]\nengine = 'memory'", "report"),
        ("report.on_change = 'last'\nwhen = 'last'", "when"),
        ("report.every = '1m'\ntransform = 'nope'", "transform"),
    ] {
        let problems = load_with(&route("broker = 'out'", keys), &[]).expect_err(keys);
        let is_named = problems.iter().any(|problem| problem.path.ends_with(path));
        assert!(
            is_named && problems.error_count() == 1,
            "{}",
            problems.to_text(false)
        );
    }
}

#[test]
fn summaries_can_go_from_every_source_to_every_destination() {
    for source in SOURCES.into_iter().filter(|source| source.0 != "timer") {
        for destination in DESTINATIONS {
            for text in direct_and_split(source, destination, EVERY) {
                let problems = diagnostics(load_with(&text, &[]));
                assert!(
                    !problems.has_errors(),
                    "{text}\n{}",
                    problems.to_text(false)
                );
            }
        }
    }
}

#[test]
fn only_the_route_of_the_summaries_has_the_destination() {
    let keys = format!(
        "{EVERY}\nwhen = 'is_json'\ntransform = 'json.mean'
        dead_letter.to = {{ broker = 'out', topic = 'dead' }}"
    );
    let config = assert_valid(load_with(&route("broker = 'out'", &keys), &[]));
    let [readings, summaries, dead_letters] = &config.routes[..] else {
        panic!("{} routes", config.routes.len());
    };
    assert_eq!(summaries.route.name.as_str(), "r.summary");
    assert!(readings.filters() && !readings.transforms());
    assert!(summaries.transforms() && !summaries.filters());
    for route in [readings, summaries] {
        assert_eq!(route.ends().count(), 1);
        assert_eq!(
            route.dead_letter_route.as_ref(),
            Some(&dead_letters.route.id)
        );
    }
}

#[test]
fn summaries_must_not_pass_for_readings_or_share_the_state_of_another_route() {
    assert_eq!(
        codes(load_with(&route("broker = 'in'", EVERY), &[])),
        ["E039"]
    );
    for id in ["r.summary", "r.totals"] {
        let other = format!(
            "{EVERY}\n[[route]]\nname = 'other'\nid = '{id}'
            from = {{ broker = 'in', topic = 'other' }}\nto.broker = 'out'"
        );
        assert_eq!(
            codes(load_with(&route("broker = 'out'", &other), &[])),
            ["E010"]
        );
    }
}
