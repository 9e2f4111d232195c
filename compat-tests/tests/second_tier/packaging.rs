//! Checks the shipped files with their own tools: dpkg, systemd, promtool, Helm, mdBook and
//! actionlint.

mod package;
mod run_script;
mod snippets;
mod tools;

use std::path::Path;
use std::process::Command;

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
