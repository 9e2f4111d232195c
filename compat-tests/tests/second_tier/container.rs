//! Tests of the container image, alone and together with brokers.
//!
//! `compat-tests/run` stages the build context (`docker/build --binary`) and passes it in
//! `WEIDA_IMAGE_CONTEXT`.

mod compose;
mod dockerfile;
mod engine;
mod images;
mod install;
mod package;
mod quick_start;
mod users;

use std::time::Duration;

use crate::container::engine::{Engine, expect_soon};

/// The most that the image may have beside the gateway's program, in bytes.
const MAX_BASE_SIZE: u64 = 6 << 20;
/// The most that the image of an optimized build may have, on disk and compressed.
const MAX_SIZES: (u64, u64) = (64 << 20, 26 << 20);

/// glibc loads the modules for lookups that it does not have built in, and the image has none.
#[test]
fn image_resolves_names_without_further_modules() {
    let engine = Engine::new();
    engine.build_gateway();
    let command = "run --rm --no-healthcheck --network none --add-host plant.test:127.0.0.1 \
        --workdir /tmp weida-gateway:local init --weida-only --broker mqtt://plant.test:1";
    let output = engine.run("podman", &Vec::from_iter(command.split(' ')));
    let report = [output.stdout, output.stderr].concat();
    let report = String::from_utf8_lossy(&report);
    assert!(report.contains("refused"), "{report}");
}

/// Builds `docker/Dockerfile`, and runs it unprivileged with a read-only root and no capabilities.
/// The container must become ready, pass its health check and stop within the drain timeout.
#[test]
fn image_runs_quickstart() {
    let engine = Engine::new();
    dockerfile::build(&engine);
    if dockerfile::is_long() {
        let disk = dockerfile::size(&engine);
        let packed = dockerfile::compressed_size(&engine);
        println!("{disk} bytes on the disk, {packed} compressed");
        assert!(disk <= MAX_SIZES.0, "{disk} bytes on the disk");
        assert!(packed <= MAX_SIZES.1, "{packed} bytes compressed");
    } else {
        let program = dockerfile::staged_binary().metadata().unwrap().len();
        let base = dockerfile::size(&engine) - program;
        assert!(base <= MAX_BASE_SIZE, "{base} bytes beside the program");
    }

    let data = engine.folder().join("data");
    std::fs::create_dir(&data).unwrap();
    std::os::unix::fs::chown(&data, Some(65532), Some(65532)).unwrap();
    let volume = format!("{}:/var/lib/weida-gateway", data.display());
    let id = engine.run_ok(
        "podman",
        &[
            "run",
            "--detach",
            "--no-healthcheck",
            "--network",
            "host",
            "--read-only",
            "--cap-drop",
            "all",
            "--security-opt",
            "no-new-privileges",
            "--volume",
            &volume,
            "weida-gateway:local",
            "quickstart",
            "--data-dir",
            "/var/lib/weida-gateway",
            "--mqtt",
            "127.0.0.1:0",
            "--weida",
            "127.0.0.1:0",
            "--admin",
            "127.0.0.1:0",
            "--json",
        ],
    );
    let id = id.trim();

    let line = expect_soon("the ready line", Duration::from_secs(20), || {
        let output = engine.run("podman", &["logs", id]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines()
            .find(|line| line.starts_with('{'))
            .map(str::to_owned)
    });
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    let address = ready["weida"].as_str().unwrap_or_default();
    assert!(
        address.starts_with("weida://sha256:"),
        "no dialable address in {line}"
    );
    assert!(
        data.join("identity.key").is_file(),
        "the key is kept in the volume"
    );

    let admin = ready["admin"].as_str().unwrap();
    let probe = engine.run(
        "podman",
        &[
            "exec",
            id,
            "/weida-gateway",
            "status",
            "--ready",
            "--url",
            admin,
        ],
    );
    assert_eq!(
        probe.status.code(),
        Some(0),
        "{}",
        String::from_utf8_lossy(&probe.stderr)
    );

    engine.run_ok("podman", &["stop", "--time", "10", id]);
    let code = engine.run_ok(
        "podman",
        &["inspect", "--format", "{{.State.ExitCode}}", id],
    );
    assert_eq!(
        code.trim(),
        "0",
        "the gateway stops within its drain timeout"
    );
}
