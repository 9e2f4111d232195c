//! `compat-tests/install` in a mount namespace with an empty `/usr/sbin` and a fake `apt-get`.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

/// Records whether a service could start, for this installation and for any other, then runs
/// `$END`.
const APT_GET: &str = r#"#!/bin/sh
/usr/sbin/policy-rc.d; ours=$?
env -i /usr/sbin/policy-rc.d; echo "ours=$ours others=$?" >"$LOG"
eval "$END"
"#;

#[test]
fn services_are_blocked_only_while_packages_are_installed() {
    let folder = tempfile::tempdir().unwrap();
    let apt_get = folder.path().join("apt-get");
    std::fs::write(&apt_get, APT_GET).unwrap();
    std::fs::set_permissions(&apt_get, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!(
        "{}:{}",
        folder.path().display(),
        std::env::var("PATH").unwrap()
    );
    let script = r#"mount -t tmpfs none /usr/sbin && { "$0" --yes mqtt; ls /usr/sbin; }"#;
    let log = folder.path().join("log");

    for end in ["exit 0", "exit 100", "kill -TERM $PPID"] {
        let output = Command::new("unshare")
            .args(["--mount", "sh", "-c", script])
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/install"))
            .envs([("PATH", &*path), ("END", end)])
            .env("LOG", &log)
            .output()
            .unwrap();
        assert_eq!(
            std::fs::read_to_string(&log).unwrap(),
            "ours=101 others=0\n",
            "{end}"
        );
        assert!(output.stdout.is_empty(), "left in /usr/sbin: {output:?}");
        std::fs::remove_file(&log).unwrap();
    }
}
