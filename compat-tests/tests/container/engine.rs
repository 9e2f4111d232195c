//! podman with an image store of its own, on a machine without an init system.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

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

/// A private image store; everything in it is gone when the test ends.
pub(crate) struct Engine {
    root: tempfile::TempDir,
}

impl Engine {
    pub(crate) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        // Private networks and state, or `podman system reset` would delete those of the machine.
        let (state, networks) = (root.path().join("state"), root.path().join("networks"));
        let config = format!(
            "{CONTAINERS_CONF}tmp_dir = {state:?}\n[network]\nnetwork_config_dir = {networks:?}\n"
        );
        std::fs::write(root.path().join("containers.conf"), config).unwrap();
        Self { root }
    }

    /// A folder for files of the test.
    pub(crate) fn folder(&self) -> &Path {
        self.root.path()
    }

    fn storage(&self) -> [String; 6] {
        let at = |name: &str| self.root.path().join(name).display().to_string();
        let [root, run] = [at("storage"), at("run")];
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

    /// podman as one file, for programs that call it themselves.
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

    pub(crate) fn ok(&self, program: &str, arguments: &[&str]) -> String {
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
        let how = [
            "bud",
            "--isolation",
            "chroot",
            "--format",
            "docker",
            "--pull=never",
        ];
        let mut arguments = how.to_vec();
        arguments.extend(["--tag", tag, context.to_str().unwrap()]);
        self.ok("buildah", &arguments);
    }

    /// The gateway's image as `docker/build` makes it; `compat-tests/run` stages what is in it.
    pub(crate) fn build_gateway(&self) {
        let context = std::env::var_os("WEIDA_IMAGE_CONTEXT")
            .expect("WEIDA_IMAGE_CONTEXT is set: run the tests through compat-tests/run");
        self.build("weida-gateway:local", Path::new(&context));
    }

    /// What a container has said so far, on both ways.
    pub(crate) fn logs(&self, container: &str) -> String {
        let output = self.run("podman", &["logs", container]);
        let [out, err] =
            [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
        format!("{out}{err}")
    }

    pub(crate) fn inspect(&self, container: &str, what: &str) -> String {
        let format = format!("{{{{.{what}}}}}");
        let found = self.ok("podman", &["inspect", "--format", &format, container]);
        found.trim().to_owned()
    }

    /// Whether the image's own health check is content. Nothing runs it by itself on a machine without an init system.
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

/// What the probe finds, or nothing when the time is over.
pub(crate) fn attempt<T>(within: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    for _ in 0..within.as_millis() / 100 {
        if let Some(value) = probe() {
            return Some(value);
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "a plain thread polls another process"
        )]
        std::thread::sleep(Duration::from_millis(100));
    }
    None
}

pub(crate) fn eventually<T>(what: &str, within: Duration, probe: impl FnMut() -> Option<T>) -> T {
    attempt(within, probe).unwrap_or_else(|| panic!("{what} did not happen within {within:?}"))
}
