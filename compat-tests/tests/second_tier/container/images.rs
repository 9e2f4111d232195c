//! Builds stand-ins for the broker images of `docker/compose.yaml` from this machine's programs, so
//! that the tests need no registry.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::container::dockerfile;
use crate::container::engine::Engine;

/// A folder that becomes the root of an image.
struct ImageRoot(PathBuf);

impl ImageRoot {
    fn new(engine: &Engine, name: &str) -> Self {
        let root = Self(engine.folder().join(name).join("root"));
        std::fs::create_dir_all(root.0.join("etc")).unwrap();
        std::fs::create_dir_all(root.0.join("tmp")).unwrap();
        root.write("etc/passwd", "root:x:0:0::/:\nmosquitto:x:1883:1883::/:\n");
        root.write("etc/group", "root:x:0:\nmosquitto:x:1883:\n");
        root
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.0.join(file), text).unwrap();
    }

    /// Copies files to the same paths in the image. `flags` is passed to `cp`.
    fn copy(&self, flags: &str, files: impl IntoIterator<Item = impl AsRef<std::ffi::OsStr>>) {
        let mut copy = Command::new("cp");
        copy.args([flags, "--parents"]).args(files).arg(&self.0);
        assert!(copy.status().unwrap().success(), "{copy:?}");
    }

    /// Copies the shared libraries that `programs` need.
    fn copy_libraries(&self, programs: &[PathBuf]) {
        let mut libraries = BTreeSet::new();
        for program in programs {
            // `ldd` fails for a script, which needs no libraries.
            let needs = Command::new("ldd").arg(program).output().unwrap();
            let needs = String::from_utf8(needs.stdout).unwrap();
            let paths = needs
                .split_whitespace()
                .filter(|word| word.starts_with('/'));
            libraries.extend(paths.map(str::to_owned));
        }
        self.copy("-L", libraries);
    }

    fn build(&self, engine: &Engine, tag: &str, instructions: &str) {
        let context = self.0.parent().unwrap();
        let text = format!("FROM scratch\nCOPY root /\n{instructions}\n");
        std::fs::write(context.join("Dockerfile"), text).unwrap();
        engine.build(tag, context);
    }
}

pub(crate) fn mosquitto(engine: &Engine) {
    let programs = [
        "/usr/sbin/mosquitto",
        "/usr/bin/mosquitto_pub",
        "/usr/bin/mosquitto_sub",
    ];
    let root = ImageRoot::new(engine, "mosquitto");
    root.copy("-L", programs);
    root.copy_libraries(&programs.map(PathBuf::from));
    root.build(
        engine,
        "docker.io/library/eclipse-mosquitto:2",
        "ENV PATH=/usr/sbin:/usr/bin\n\
         CMD [\"mosquitto\", \"-c\", \"/mosquitto/config/mosquitto.conf\"]",
    );
}

pub(crate) fn nats(engine: &Engine) {
    let venv = std::env::var_os("WEIDA_VENV").expect("WEIDA_VENV is set by compat-tests/run");
    let root = ImageRoot::new(engine, "nats");
    let server = PathBuf::from(venv).join("bin/nats-server");
    std::fs::copy(server, root.0.join("nats-server")).unwrap();
    let instructions = "ENTRYPOINT [\"/nats-server\"]";
    root.build(engine, "docker.io/library/nats:2", instructions);
}

/// Builds an image with Debian's RabbitMQ, Erlang, and the tools that their scripts call.
pub(crate) fn rabbitmq(engine: &Engine) {
    let root = ImageRoot::new(engine, "rabbitmq");
    let folders = ["/usr/lib/erlang", "/usr/lib/rabbitmq"];
    root.copy("-RP", folders);
    let tools = [
        "basename", "cat", "date", "dirname", "env", "expr", "id", "mkdir", "readlink",
    ];
    let mut programs: Vec<PathBuf> = tools.map(|name| Path::new("/usr/bin").join(name)).into();
    programs.push("/bin/sh".into());
    root.copy("-L", &programs);
    programs.extend(binaries(Path::new("/usr/lib/erlang")));
    root.copy_libraries(&programs);
    root.build(
        engine,
        "docker.io/library/rabbitmq:4-management",
        // With `RUNNING_UNDER_SYSTEMD`, the start script execs the Erlang VM instead of supervising
        // it.
        "ENV PATH=/usr/lib/rabbitmq/bin:/usr/lib/erlang/bin:/usr/bin:/bin HOME=/var/lib/rabbitmq\n\
         ENV RABBITMQ_LOGS=- RUNNING_UNDER_SYSTEMD=true\n\
         CMD [\"rabbitmq-server\"]",
    );
}

/// Builds an image with dpkg, the tools that it calls, and no installed packages.
pub(crate) fn dpkg(engine: &Engine) {
    let root = ImageRoot::new(engine, "dpkg");
    let tools = ["diff", "dpkg", "dpkg-deb", "dpkg-split", "rm", "tar"];
    let mut programs: Vec<PathBuf> = tools.map(|name| Path::new("/usr/bin").join(name)).into();
    programs.extend(["/bin/sh", "/sbin/ldconfig", "/sbin/start-stop-daemon"].map(PathBuf::from));
    root.copy("-L", &programs);
    // The package depends on the gateway's libraries.
    programs.push(dockerfile::staged_binary());
    root.copy_libraries(&programs);
    for folder in ["var/lib/dpkg", "var/log"] {
        std::fs::create_dir_all(root.0.join(folder)).unwrap();
    }
    root.build(engine, "dpkg", "ENV PATH=/usr/bin:/bin:/sbin");
}

/// Returns the programs and libraries below a folder.
fn binaries(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(binaries(&path));
        } else if path.extension().is_some_and(|extension| extension == "so")
            || folder.ends_with("bin")
        {
            found.push(path);
        }
    }
    found
}
