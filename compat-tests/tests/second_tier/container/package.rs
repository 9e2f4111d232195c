//! The Debian package, on a system that has dpkg and nothing else.

use std::path::Path;
use std::process::Command;

use crate::container::engine::Engine;
use crate::container::{dockerfile, images};

/// The image has no installed packages, so the dependencies must be forced.
const SCRIPT: &str = "
dpkg --force-depends --install /packages/*.deb
weida-gateway --config /tmp/gateway.toml init --offline --broker mqtt://localhost
test -s /lib/systemd/system/weida-gateway.service
test -s /usr/share/man/man1/weida-gateway.1.gz
test -s /usr/share/bash-completion/completions/weida-gateway
dpkg --purge weida-gateway
test ! -e /usr/bin/weida-gateway
";

#[test]
fn the_debian_package_installs_in_a_container() {
    let engine = Engine::new();
    images::dpkg(&engine);
    let packages = engine.folder().join("packages");
    std::fs::create_dir(&packages).unwrap();
    let mut deb =
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway/package/deb"));
    deb.arg(dockerfile::staged_binary())
        .arg(&packages)
        .env("XZ_LEVEL", "0");
    assert!(deb.status().unwrap().success());
    let volume = format!("--volume={}:/packages:ro", packages.display());
    let stdout = engine.run_ok(
        "podman",
        &[
            "run",
            "--network=none",
            &volume,
            "dpkg",
            "sh",
            "-exc",
            SCRIPT,
        ],
    );
    assert!(stdout.contains("/tmp/gateway.toml: valid"), "{stdout}");
}
