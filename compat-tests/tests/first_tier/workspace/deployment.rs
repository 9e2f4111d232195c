//! Checks the files in `docker/` against the rest of the project.

use std::collections::BTreeSet;

use regex::Regex;

use crate::workspace::read;

/// Returns the series in `docs/reference/metrics.md`, which a test of the gateway generates from
/// the code.
fn exported_series() -> BTreeSet<String> {
    let mut series = BTreeSet::new();
    for row in read("docs/reference/metrics.md").lines() {
        if !row.starts_with("- `weida_gateway_") {
            continue;
        }
        let name = row.split(['`', '{']).nth(1).unwrap();
        if row.contains("` (histogram):") {
            series.extend(["_bucket", "_sum", "_count"].map(|suffix| format!("{name}{suffix}")));
        } else {
            series.insert(name.to_owned());
        }
    }
    series
}

#[test]
fn panels_and_alerts_use_exported_series() {
    let exported = exported_series();
    let series = Regex::new(r"weida_gateway_\w+").unwrap();
    for path in [
        "docker/grafana/dashboards/weida-gateway.json",
        "docker/prometheus/alerts.yml",
        "docker/prometheus/alerts_test.yml",
    ] {
        let text = read(path);
        assert!(series.is_match(&text), "{path}");
        for name in series.find_iter(&text).map(|name| name.as_str()) {
            assert!(exported.contains(name), "{path} uses {name}");
        }
    }
}

#[test]
fn images_use_the_pinned_rust_version() {
    let toolchain = read("rust-toolchain.toml");
    let version = toolchain.split('"').nth(1).unwrap();
    let dockerfile = read("docker/Dockerfile");
    assert!(dockerfile.contains(&format!("rust:{version}-slim")));
    assert!(dockerfile.contains(&format!("RUSTUP_TOOLCHAIN={version}\n")));
    assert!(read(".github/workflows/ci.yml").contains(&format!("image: rust:{version}-")));
}

/// The image is in no registry, so a pull could only fetch an unrelated image of that name.
#[test]
fn compose_never_pulls_the_gateway_image() {
    let files = [
        "docker/compose.yaml",
        "docker/compose.cluster.yaml",
        "docker/compose.fleet.yaml",
    ];
    let compose = files.map(read).concat();
    let local = Regex::new(r"image: weida-gateway:local\s+pull_policy: never").unwrap();
    assert_eq!(compose.matches("image: weida-gateway").count(), 4);
    assert_eq!(local.find_iter(&compose).count(), 4);
}

#[test]
fn workflow_runs_every_module_of_the_second_tier() {
    let has_word = |text: &str, word: &str| {
        text.split(|c: char| !c.is_alphanumeric())
            .any(|found| found == word)
    };
    let workflow = read(".github/workflows/ci.yml");
    let jobs: String = workflow
        .lines()
        .filter(|line| line.contains("second-tier"))
        .collect();
    let groups = read("compat-tests/groups.sh");
    for line in groups.lines().filter(|line| line.starts_with("group ")) {
        assert!(has_word(&jobs, line.split(' ').nth(1).unwrap()), "{line}");
    }
    let script = read("compat-tests/run");
    let runs: String = script.lines().filter(|line| line.ends_with(";;")).collect();
    let modules = read("compat-tests/tests/second_tier/main.rs");
    // The inline module has only fixtures.
    let modules = modules
        .lines()
        .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
    for module in modules {
        assert!(has_word(&runs, module), "{module}");
    }
}
