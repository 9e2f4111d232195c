//! What comes with the gateway for Prometheus and Grafana names only series that there are.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Every word of a text that names a series of the gateway.
fn series(text: &str) -> BTreeSet<String> {
    let is_word = |it: char| it.is_ascii_alphanumeric() || it == '_';
    let words = text.split(|it| !is_word(it));
    let words = words.filter(|word| word.starts_with("weida_gateway_"));
    words.map(str::to_owned).collect()
}

/// The series of the reference page, which is made of the names in the code; a histogram is three.
fn known() -> BTreeSet<String> {
    let page = std::fs::read_to_string(root().join("docs/metrics.md")).unwrap();
    let rows = page
        .lines()
        .filter(|line| line.starts_with("| `weida_gateway_"));
    rows.flat_map(|row| {
        let name = row.split('`').nth(1).unwrap();
        match row.contains("| histogram |") {
            true => ["_bucket", "_sum", "_count"]
                .map(|part| format!("{name}{part}"))
                .to_vec(),
            false => vec![name.to_owned()],
        }
    })
    .collect()
}

#[test]
fn panels_and_alerts_name_series_that_there_are() {
    let known = known();
    for file in [
        "grafana/dashboards/weida-gateway.json",
        "prometheus/alerts.yml",
        "prometheus/alerts_test.yml",
    ] {
        let text = std::fs::read_to_string(root().join("docker").join(file)).unwrap();
        let mut named = series(&text);
        assert!(!named.is_empty(), "{file}");
        named.retain(|name| !known.contains(name));
        assert!(named.is_empty(), "{file} names {named:?}");
    }
}

/// A panel asks a source and stands somewhere of its own.
#[test]
fn panels_have_questions_and_places() {
    let file = root().join("docker/grafana/dashboards/weida-gateway.json");
    let dashboard: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    let mut taken = BTreeSet::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        let title = panel["title"].as_str().unwrap();
        let targets = panel["targets"].as_array().unwrap();
        assert!(
            targets
                .iter()
                .all(|it| it["expr"].as_str().is_some_and(|it| !it.is_empty())),
            "{title}"
        );
        let side = |key: &str| panel["gridPos"][key].as_u64().unwrap();
        for x in side("x")..side("x") + side("w") {
            for y in side("y")..side("y") + side("h") {
                assert!(
                    x < 24 && taken.insert((x, y)),
                    "{title} stands on another panel"
                );
            }
        }
    }
}

/// Every alert has its line where somebody looks who was woken by it.
#[test]
fn every_alert_is_explained() {
    let rules = std::fs::read_to_string(root().join("docker/prometheus/alerts.yml")).unwrap();
    let page = std::fs::read_to_string(root().join("docs/troubleshooting.md")).unwrap();
    let alerts: Vec<&str> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    assert!(alerts.len() >= 10);
    for alert in alerts {
        assert!(page.contains(&format!("`{alert}`")), "{alert}");
    }
}
