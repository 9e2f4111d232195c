//! The Debian package, its systemd unit, the notices and the SBOM.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

fn package() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway/package")
}

fn run_ok(command: &mut Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    let output = format!(
        "{}{}",
        String::from_utf8_lossy(&stdout),
        String::from_utf8_lossy(&stderr)
    );
    assert!(status.success(), "{command:?}: {output}");
    output
}

/// Builds the package, installs it below a folder, runs the binary and purges the package.
#[test]
fn debian_package_installs_and_purges() {
    let folder = tempfile::tempdir().unwrap();
    let binary = weida_testkit::bin("weida-gateway").unwrap();
    run_ok(
        Command::new(package().join("deb"))
            .arg(binary)
            .arg(folder.path())
            .env("XZ_LEVEL", "0"),
    );
    let deb = std::fs::read_dir(folder.path())
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();

    let root = folder.path().join("root");
    for part in [
        "var/lib/dpkg/info",
        "var/lib/dpkg/updates",
        "var/lib/dpkg/triggers",
    ] {
        std::fs::create_dir_all(root.join(part)).unwrap();
    }
    std::fs::write(root.join("var/lib/dpkg/status"), "").unwrap();
    let dpkg = |arguments: &[&str]| {
        let mut dpkg = Command::new("dpkg");
        dpkg.arg(format!("--root={}", root.display()));
        // The dependencies are installed on this machine, but not in the folder.
        dpkg.args([
            "--force-depends",
            "--force-script-chrootless",
            "--log=/dev/null",
        ]);
        run_ok(dpkg.args(arguments))
    };
    dpkg(&["--install", deb.to_str().unwrap()]);
    let version = run_ok(Command::new(root.join("usr/bin/weida-gateway")).arg("--version"));
    assert!(version.starts_with("weida-gateway "), "{version}");
    for file in [
        "lib/systemd/system/weida-gateway.service",
        "usr/share/man/man1/weida-gateway.1.gz",
        "usr/share/man/man5/weida-gateway.toml.5.gz",
        "usr/share/bash-completion/completions/weida-gateway",
        "usr/share/doc/weida-gateway/copyright",
    ] {
        assert!(root.join(file).exists(), "{file}");
    }
    let copyright = root.join("usr/share/doc/weida-gateway/copyright");
    let copyright = std::fs::read_to_string(copyright).unwrap();
    assert!(copyright.contains("\nComponent: quinn "));
    dpkg(&["--purge", "weida-gateway"]);
    assert!(!root.join("usr/bin/weida-gateway").exists());
}

/// The unit must parse without warnings and have a low exposure score.
#[test]
fn systemd_accepts_the_unit() {
    let folder = tempfile::tempdir().unwrap();
    let unit = std::fs::read_to_string(package().join("weida-gateway.service")).unwrap();
    // The gateway is not installed here, so any executable replaces it.
    let file = folder.path().join("weida-gateway.service");
    std::fs::write(&file, unit.replace("/usr/bin/weida-gateway", "/bin/true")).unwrap();
    let output = run_ok(
        Command::new("systemd-analyze")
            .args(["verify", "--man=no"])
            .arg(&file),
    );
    assert!(!output.contains("weida-gateway.service"), "{output}");
    run_ok(
        Command::new("systemd-analyze")
            .args(["security", "--offline=yes", "--threshold=20"])
            .arg(&file),
    );
}

/// The SBOM lists the runtime dependencies with hashes and licenses, and no test or build
/// dependencies.
#[test]
fn sbom_lists_the_runtime_dependencies() {
    let list = Command::new(package().join("sbom")).output().unwrap();
    assert!(
        list.status.success(),
        "{}",
        String::from_utf8_lossy(&list.stderr)
    );
    let list: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
    let parts = list["components"].as_array().unwrap();
    let find = |name: &str| parts.iter().find(|component| component["name"] == name);
    for included in ["weida", "weida-mqtt", "quinn", "rustls", "aws-lc-rs"] {
        assert!(find(included).is_some(), "{included}");
    }
    for not_a_crate in ["aws-lc", "glibc", "libgcc", "rust-std", "ca-certificates"] {
        assert!(find(not_a_crate).is_some(), "{not_a_crate}");
    }
    for excluded in ["weida-testkit", "rumqttd", "proptest", "serde_derive", "cc"] {
        assert!(find(excluded).is_none(), "{excluded}");
    }
    let quinn = find("quinn").unwrap();
    assert_eq!(quinn["hashes"][0]["alg"], "SHA-256");
    assert!(quinn["licenses"][0]["expression"].is_string());
}

#[test]
fn image_has_the_notices_of_all_its_parts() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Command::new(package().join("../../docker/stage"));
    run_ok(stage.arg("/bin/true").arg(folder.path()));
    let notices = folder.path().join("licenses/THIRD-PARTY-NOTICES.txt");
    let notices = std::fs::read_to_string(notices).unwrap();
    for text in [
        // This crate has no licence file.
        "Component: async-nats ",
        // The C libraries.
        "Microsoft Corporation, Daan Leijen",
        "The OpenSSL Project",
        "Component: libc6 ",
        "Component: libgcc-s1 ",
        "Source: https://snapshot.debian.org/package/glibc/",
        "GNU LESSER GENERAL PUBLIC LICENSE",
        "Component: Rust standard library ",
        "Component: ca-certificates ",
    ] {
        assert!(notices.contains(text), "{text}");
    }
}

/// The machine's own bundle can have further authorities, such as that of a company's proxy.
#[test]
fn image_trusts_only_the_authorities_of_the_package() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Command::new(package().join("../../docker/stage"));
    run_ok(stage.arg("/bin/true").arg(folder.path()));
    let bundle = folder.path().join("etc/ssl/certs/ca-certificates.crt");
    let bundle = std::fs::read_to_string(bundle).unwrap();
    let files = run_ok(Command::new("dpkg-query").args(["--listfiles", "ca-certificates"]));
    let is_authority = |file: &&str| file.starts_with("/usr/share/ca-certificates/mozilla/");
    let authorities = files.lines().filter(is_authority).count();
    assert!(authorities > 100);
    let is_start = |line: &&str| *line == "-----BEGIN CERTIFICATE-----";
    assert_eq!(bundle.lines().filter(is_start).count(), authorities);
}

/// This machine's programs need a later glibc than the release files may.
#[test]
fn release_refuses_a_program_that_needs_a_later_glibc() {
    let mut check = Command::new("bash");
    check.args(["-c", r#". docker/arch.sh; check_portable "$1""#, "release"]);
    check.arg(weida_testkit::bin("weida").unwrap());
    let output = check.current_dir(package().join("../..")).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(errors.contains("needs GLIBC_2.3"), "{errors}");
}

#[test]
fn check_names_a_linked_crate_that_has_no_notice() {
    let notices = std::fs::read_to_string(package().join("../../THIRD-PARTY-NOTICES.txt")).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, notices.replace("Component: quinn ", "")).unwrap();
    let mut check = Command::new(package().join("crate-notices"));
    let output = check.arg("check").arg(file.path()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(errors.contains("has no notice for quinn 0."), "{errors}");
}
