//! Builds all stages of `docker/Dockerfile`, with a Rust base image made from this machine's files.
//!
//! A release build takes 15 minutes, so it runs only with `WEIDA_LONG`. Otherwise the base image
//! has a fake `cargo` that copies the binary built by `compat-tests/run`.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::container::engine::Engine;

/// The fake `cargo`.
const CARGO: &str = r#"#!/bin/sh
set -e
mkdir -p target/dist
cp /binary target/dist/weida-gateway
"#;

/// The host folders that are mounted into the build.
const HOST_MOUNTS: [&str; 8] = [
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/include",
    "/usr/share",
    "/var/lib/dpkg",
    "/etc/alternatives",
    "/etc/ssl",
];

pub(crate) fn is_long() -> bool {
    std::env::var_os("WEIDA_LONG").is_some()
}

/// Builds `weida-gateway:local`.
pub(crate) fn build(engine: &Engine) {
    let base = engine.folder().join("rust");
    let root = base.join("root");
    for folder in [
        "etc",
        "tmp",
        "source",
        "usr/local/bin",
        "usr/local/cargo",
        "usr/local/rust/bin",
    ] {
        std::fs::create_dir_all(root.join(folder)).unwrap();
    }
    for link in ["bin", "lib", "lib64"] {
        std::os::unix::fs::symlink(format!("usr/{link}"), root.join(link)).unwrap();
    }
    // The mounted folders already have what these would install.
    for installer in ["apt-get", "rustup"] {
        let link = root.join("usr/local/bin").join(installer);
        std::os::unix::fs::symlink("/usr/bin/true", link).unwrap();
    }
    let cargo = root.join("usr/local/rust/bin/cargo");
    std::fs::write(&cargo, CARGO).unwrap();
    std::fs::set_permissions(&cargo, Permissions::from_mode(0o755)).unwrap();
    let text = "FROM scratch\nCOPY root /\n\
                ENV PATH=/usr/local/rust/bin:/usr/local/bin:/usr/bin\n\
                ENV CARGO_HOME=/usr/local/cargo HOME=/tmp\n";
    std::fs::write(base.join("Dockerfile"), text).unwrap();
    engine.build("docker.io/library/rust:1.95.0-slim-bookworm", &base);

    let mut mounts: Vec<String> = HOST_MOUNTS
        .map(|folder| format!("{folder}:{folder}:ro"))
        .into();
    mounts.push(if is_long() {
        format!("{}:/usr/local/rust:ro", toolchain().display())
    } else {
        format!("{}:/binary:ro", staged_binary().display())
    });
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let file = repository.join("docker/Dockerfile");
    let command = "bud --isolation chroot --format docker --pull=never --network host --tag \
        weida-gateway:local";
    let mut arguments: Vec<&str> = command.split(' ').collect();
    for mount in &mounts {
        arguments.extend(["--volume", mount]);
    }
    arguments.extend([
        "--file",
        file.to_str().unwrap(),
        repository.to_str().unwrap(),
    ]);
    engine.run_ok("buildah", &arguments);
}

/// Returns the sysroot of the active Rust toolchain. It is mounted read-only.
fn toolchain() -> PathBuf {
    let rustc = Command::new("rustc").args(["--print", "sysroot"]).output();
    let sysroot = String::from_utf8(rustc.unwrap().stdout).unwrap();
    std::fs::canonicalize(sysroot.trim()).unwrap()
}

/// Returns the path of the program in the staged image.
pub(crate) fn staged_binary() -> PathBuf {
    let context = std::env::var_os("WEIDA_IMAGE_CONTEXT")
        .expect("WEIDA_IMAGE_CONTEXT is set: run the tests through compat-tests/run");
    PathBuf::from(context).join("image/weida-gateway")
}

/// Returns the image's size on disk, in bytes.
pub(crate) fn size(engine: &Engine) -> u64 {
    let size = engine.inspect("weida-gateway:local", "Size");
    size.parse().unwrap()
}

pub(crate) fn compressed_size(engine: &Engine) -> u64 {
    let podman = engine.podman();
    let save = format!(
        "{} save weida-gateway:local | gzip | wc -c",
        podman.display()
    );
    let output = Command::new("sh").args(["-c", &save]).output().unwrap();
    let size = String::from_utf8(output.stdout).unwrap();
    size.trim().parse().unwrap()
}
