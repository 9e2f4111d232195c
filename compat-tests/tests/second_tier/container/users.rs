//! Runs the image as an arbitrary user with a read-only root and no capabilities, and with a volume
//! that it cannot write.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use crate::container::engine::{Engine, expect_soon};

const TIMEOUT: Duration = Duration::from_secs(20);
const UNPRIVILEGED: [&str; 9] = [
    "--read-only",
    "--cap-drop",
    "all",
    "--security-opt",
    "no-new-privileges",
    "--user",
    "1234:1234",
    "--network",
    "none",
];

const FILE: &str = r##"
[gateway]
data_dir = "/var/lib/weida-gateway"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
"##;

/// Runs a container to completion, and returns its exit code and its stderr.
fn run_to_exit(engine: &Engine, extra_arguments: &[&str]) -> (Option<i32>, String) {
    let mut arguments = vec!["run", "--rm", "--no-healthcheck"];
    arguments.extend(UNPRIVILEGED);
    arguments.extend(extra_arguments);
    let output = engine.run("podman", &arguments);
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

#[test]
fn runs_as_any_user_and_reports_an_unwritable_volume() {
    let engine = Engine::new();
    engine.build_gateway();

    // Any user can write to an anonymous volume, and the health check finds the configuration of
    // `quickstart`.
    let mut arguments = vec!["run", "--detach"];
    arguments.extend(UNPRIVILEGED);
    let quickstart = [
        "weida-gateway:local",
        "quickstart",
        "--data-dir",
        "/var/lib/weida-gateway",
    ];
    arguments.extend(quickstart);
    let id = engine.run_ok("podman", &arguments);
    expect_soon("a healthy container", TIMEOUT, || {
        engine.is_healthy(id.trim()).then_some(())
    });
    engine.run_ok("podman", &["stop", "--time", "10", id.trim()]);
    assert_eq!(engine.inspect(id.trim(), "State.ExitCode"), "0");

    // Without a configuration, the gateway reports the missing file instead of starting with
    // insecure defaults.
    let (code, stderr) = run_to_exit(&engine, &["weida-gateway:local"]);
    assert_eq!(code, Some(3), "{stderr}");
    assert!(
        stderr.contains("/etc/weida-gateway/gateway.toml"),
        "{stderr}"
    );

    // With a host folder that the user cannot write, the gateway reports the owner and changes
    // nothing.
    let folder = engine.folder().join("data");
    std::fs::create_dir(&folder).unwrap();
    let file = engine.folder().join("gateway.toml");
    std::fs::write(&file, FILE).unwrap();
    let mount = |from: &Path, to: &str| format!("{}:{to}", from.display());
    let data = mount(&folder, "/var/lib/weida-gateway");
    let config = mount(&file, "/etc/weida-gateway/gateway.toml:ro");
    let volumes = [
        "--volume",
        &data,
        "--volume",
        &config,
        "weida-gateway:local",
    ];
    let before = std::fs::metadata(&folder).unwrap();
    let (code, stderr) = run_to_exit(&engine, &volumes);
    assert_eq!(code, Some(5), "{stderr}");
    for expected in [
        "/var/lib/weida-gateway",
        "uid 1234",
        "belongs to uid 0",
        "mode 755",
    ] {
        assert!(stderr.contains(expected), "no {expected:?} in {stderr}");
    }
    let after = std::fs::metadata(&folder).unwrap();
    assert_eq!((before.uid(), before.mode()), (after.uid(), after.mode()));
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 0);
}
