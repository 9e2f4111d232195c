//! `docker/Dockerfile` from its first line to its last, with a Rust image that is made of this machine's own files.
//!
//! Compiling for release takes a quarter of an hour, so only the long tier does it. Else the image has a `cargo` that hands out the binary which
//! `compat-tests/run` has built, and everything around it is as in earnest.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::engine::Engine;

/// What the first stage calls instead of a compiler.
const CARGO: &str = r#"#!/bin/sh
set -e
while [ "$1" != --target ]; do shift; done
mkdir -p "target/$2/dist"
cp /binary "target/$2/dist/weida-gateway"
"#;

/// Folders of this machine that a build reads; the image has none of them.
const READS: [&str; 6] = [
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/include",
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
        "usr/local/cargo",
        "usr/local/rust/bin",
    ] {
        std::fs::create_dir_all(root.join(folder)).unwrap();
    }
    for link in ["bin", "lib", "lib64"] {
        std::os::unix::fs::symlink(format!("usr/{link}"), root.join(link)).unwrap();
    }
    let cargo = root.join("usr/local/rust/bin/cargo");
    std::fs::write(&cargo, CARGO).unwrap();
    std::fs::set_permissions(&cargo, Permissions::from_mode(0o755)).unwrap();
    let text = "FROM scratch\nCOPY root /\n\
                ENV PATH=/usr/local/rust/bin:/usr/bin CARGO_HOME=/usr/local/cargo HOME=/tmp\n";
    std::fs::write(base.join("Dockerfile"), text).unwrap();
    engine.build("docker.io/library/rust:1.95.0-slim-bookworm", &base);

    let mut mounts: Vec<String> = READS.map(|it| format!("{it}:{it}:ro")).into();
    mounts.push(match is_long() {
        true => format!("{}:/usr/local/rust:ro", toolchain().display()),
        false => format!("{}:/binary:ro", built().display()),
    });
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let file = repository.join("docker/Dockerfile");
    let how = "bud --isolation chroot --format docker --pull=never --network host --tag weida-gateway:local";
    let mut arguments: Vec<&str> = how.split(' ').collect();
    for mount in &mounts {
        arguments.extend(["--volume", mount]);
    }
    arguments.extend([
        "--file",
        file.to_str().unwrap(),
        repository.to_str().unwrap(),
    ]);
    engine.ok("buildah", &arguments);
}

/// Where the compiler lies that is in use here. It is only ever read.
fn toolchain() -> PathBuf {
    let rustc = Command::new("rustc").args(["--print", "sysroot"]).output();
    let sysroot = String::from_utf8(rustc.unwrap().stdout).unwrap();
    std::fs::canonicalize(sysroot.trim()).unwrap()
}

/// The static binary of the image.
pub(crate) fn built() -> PathBuf {
    let context = std::env::var_os("WEIDA_IMAGE_CONTEXT")
        .expect("WEIDA_IMAGE_CONTEXT is set: run the tests through compat-tests/run");
    PathBuf::from(context).join("image/weida-gateway")
}

/// Bytes of the image on the disk, and as a registry would hand it out.
pub(crate) fn sizes(engine: &Engine) -> (u64, u64) {
    let inspect = [
        "image",
        "inspect",
        "--format",
        "{{.Size}}",
        "weida-gateway:local",
    ];
    let disk = engine.ok("podman", &inspect);
    let save = format!(
        "{} save weida-gateway:local | gzip | wc -c",
        engine.podman().display()
    );
    let packed = Command::new("sh").args(["-c", &save]).output().unwrap();
    let number = |text: &str| text.trim().parse().unwrap();
    (
        number(&disk),
        number(&String::from_utf8(packed.stdout).unwrap()),
    )
}
