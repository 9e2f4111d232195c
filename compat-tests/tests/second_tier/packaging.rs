//! Checks the shipped files with their own tools: dpkg, systemd, promtool, Helm, mdBook,
//! actionlint and an OpenAPI validator.

mod admin_api;
mod package;
mod run_script;
mod snippets;
mod tools;

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

#[test]
fn alert_rules_pass_promtool() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/prometheus");
    for arguments in [
        ["check", "rules", "alerts.yml"],
        ["check", "config", "prometheus.yml"],
        ["test", "rules", "alerts_test.yml"],
    ] {
        let output = Command::new("promtool")
            .args(arguments)
            .current_dir(&folder)
            .output();
        let output = output.expect("promtool: run compat-tests/install");
        assert!(
            output.status.success(),
            "{arguments:?}: {}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

#[test]
fn dashboard_shows_a_single_first_loss() {
    let dashboard = include_str!("../../../docker/grafana/dashboards/weida-gateway.json");
    let dashboard: Value = serde_json::from_str(dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let checks: Vec<_> = panels
        .filter_map(|panel| panel["targets"][0]["expr"].as_str())
        .filter(|query| query.contains("route_dropped_total"))
        .flat_map(|query| {
            let query = format!("sum({}) or vector(0)", query.replace("$instance", "a"));
            [("9m", 0), ("630s", 1), ("19m", 0)].map(|(time, lost)| {
                let samples = json!([{ "labels": "{}", "value": lost }]);
                json!({ "expr": query, "eval_time": time, "exp_samples": samples })
            })
        })
        .collect();
    assert!(!checks.is_empty());
    // The series appears after ten minutes, and already has the value 1.
    let series = r#"weida_gateway_route_dropped_total{instance="a",route="r",cause="loop"}"#;
    let input = json!([{ "series": series, "values": "_x40 1x40" }]);
    let test = json!({ "interval": "15s", "input_series": input, "promql_expr_test": checks });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({ "tests": [test] }).to_string()).unwrap();
    let mut promtool = Command::new("promtool");
    let output = promtool.args(["test", "rules"]).arg(file.path()).output();
    let output = output.expect("promtool: run compat-tests/install");
    assert!(output.status.success(), "{output:?}");
}
