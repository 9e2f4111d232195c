//! Runs podman with a private image store, on a machine without an init system.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use weida_testkit::poll_blocking;

/// Engine settings that work without an init system and with low limits.
const CONTAINERS_CONF: &str = r#"
[containers]
log_driver = "k8s-file"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
"#;

/// A private image store that is removed when the test ends.
pub(crate) struct Engine {
    root: tempfile::TempDir,
}

impl Engine {
    pub(crate) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        // Private networks and state, or `podman system reset` would delete those of the machine.
        let state = root.path().join("state");
        let networks = root.path().join("networks");
        let config = format!(
            "{CONTAINERS_CONF}tmp_dir = {state:?}\n[network]\nnetwork_config_dir = {networks:?}\n"
        );
        std::fs::write(root.path().join("containers.conf"), config).unwrap();
        Self { root }
    }

    /// Returns a folder for the test's files.
    pub(crate) fn folder(&self) -> &Path {
        self.root.path()
    }

    fn storage(&self) -> [String; 6] {
        let path = |name: &str| self.root.path().join(name).display().to_string();
        let [root, run] = [path("storage"), path("run")];
        [
            "--root",
            &root,
            "--runroot",
            &run,
            "--storage-driver",
            "overlay",
        ]
        .map(str::to_owned)
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("CONTAINERS_CONF", self.root.path().join("containers.conf"))
            .args(self.storage());
        command
    }

    /// Writes a wrapper script that runs podman with this store, and returns its path.
    pub(crate) fn podman(&self) -> PathBuf {
        use std::os::unix::fs::PermissionsExt as _;
        let file = self.root.path().join("podman");
        let conf = self.root.path().join("containers.conf");
        let text = format!(
            "#!/bin/sh\nCONTAINERS_CONF={} exec podman {} \"$@\"\n",
            conf.display(),
            self.storage().join(" ")
        );
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
        file
    }

    pub(crate) fn run(&self, program: &str, arguments: &[&str]) -> Output {
        self.command(program)
            .args(arguments)
            .output()
            .unwrap_or_else(|error| {
                panic!("{program} cannot be started ({error}): run compat-tests/install")
            })
    }

    pub(crate) fn run_ok(&self, program: &str, arguments: &[&str]) -> String {
        let output = self.run(program, arguments);
        assert!(
            output.status.success(),
            "{program} {arguments:?}: {}\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(crate) fn build(&self, tag: &str, context: &Path) {
        let options = [
            "bud",
            "--isolation",
            "chroot",
            "--format",
            "docker",
            "--pull=never",
        ];
        let mut arguments = options.to_vec();
        arguments.extend(["--tag", tag, context.to_str().unwrap()]);
        self.run_ok("buildah", &arguments);
    }

    /// Builds the gateway's image from the context that `compat-tests/run` has staged.
    pub(crate) fn build_gateway(&self) {
        let context = std::env::var_os("WEIDA_IMAGE_CONTEXT")
            .expect("WEIDA_IMAGE_CONTEXT is set: run the tests through compat-tests/run");
        self.build("weida-gateway:local", Path::new(&context));
    }

    /// Returns a container's stdout and stderr so far.
    pub(crate) fn logs(&self, container: &str) -> String {
        let output = self.run("podman", &["logs", container]);
        let [out, err] = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        format!("{out}{err}")
    }

    pub(crate) fn inspect(&self, container: &str, field: &str) -> String {
        let format = format!("{{{{.{field}}}}}");
        let found = self.run_ok("podman", &["inspect", "--format", &format, container]);
        found.trim().to_owned()
    }

    /// Runs the image's health check. Without an init system, podman does not run it automatically.
    pub(crate) fn is_healthy(&self, container: &str) -> bool {
        let check = self.run("podman", &["healthcheck", "run", container]);
        check.status.success()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _: Output = self.run(
            "podman",
            &["rm", "--all", "--force", "--volumes", "--time", "1"],
        );
        // Overlay mounts keep the folder busy until the store is reset.
        let _: Output = self.run("podman", &["system", "reset", "--force"]);
    }
}

pub(crate) fn expect_soon<T>(
    description: &str,
    within: Duration,
    probe: impl FnMut() -> Option<T>,
) -> T {
    poll_blocking(within, probe)
        .unwrap_or_else(|| panic!("{description} did not happen within {within:?}"))
}
