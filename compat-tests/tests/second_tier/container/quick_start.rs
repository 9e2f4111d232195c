//! Runs the commands of `docs/operations/containers.md` and those that `init` prints, verbatim,
//! against existing brokers.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use weida_testkit::poll_blocking;

use crate::container::compose::{Client, python};
use crate::container::engine::{Engine, expect_soon};
use crate::container::images;

const TIMEOUT: Duration = Duration::from_secs(35);
const GATEWAY: &str = "weida-gateway";
/// A user that is neither root nor the image's user.
const UID: u32 = 1234;

/// A simulated machine with `docker`, an empty home folder, and its own network namespace, in which
/// the default ports are free.
struct Machine {
    engine: Engine,
    /// The process that keeps the network namespace alive.
    network: Client,
}

impl Machine {
    fn new() -> Self {
        let engine = Engine::new();
        engine.build_gateway();
        images::mosquitto(&engine);
        let path = |name: &str| engine.folder().join(name);
        for folder in ["bin", "home"] {
            std::fs::create_dir(path(folder)).unwrap();
        }
        std::os::unix::fs::chown(path("home"), Some(UID), Some(UID)).unwrap();
        std::os::unix::fs::symlink(engine.podman(), path("bin/docker")).unwrap();
        std::os::unix::fs::symlink(
            python().with_file_name("nats-server"),
            path("bin/nats-server"),
        )
        .unwrap();
        std::fs::write(path("bin/id"), format!("#!/bin/sh\necho {UID}\n")).unwrap();
        std::fs::set_permissions(path("bin/id"), Permissions::from_mode(0o755)).unwrap();
        let broker = "listener 1883\nallow_anonymous true\n";
        std::fs::write(path("mosquitto.conf"), broker).unwrap();
        let keep_namespace = "ip link set lo up && echo up && exec sleep 600";
        let network = Client::start(
            "unshare",
            &["--net", "sh", "-c", keep_namespace],
            &path("network"),
        );
        let machine = Self { engine, network };
        machine.wait_for_output("network", "up");
        machine
    }

    fn file(&self, name: &str) -> PathBuf {
        self.engine.folder().join(name)
    }

    /// Returns the arguments with which `nsenter` runs `script` on this machine.
    fn arguments(&self, script: &str) -> [String; 4] {
        let folder = self.engine.folder().display();
        [
            format!("--net=/proc/{}/ns/net", self.network.0.id()),
            "bash".to_owned(),
            "-ec".to_owned(),
            format!("PATH={folder}/bin:$PATH:/usr/sbin; cd {folder}/home; exec 2>&1\n{script}"),
        ]
    }

    fn run(&self, script: &str) -> Output {
        Command::new("nsenter")
            .args(self.arguments(script))
            .output()
            .unwrap()
    }

    fn run_ok(&self, script: &str) -> String {
        let output = self.run(script);
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{script}: {stdout}");
        stdout
    }

    /// Starts a command in the background, with its output in the file `name`.
    fn start(&self, name: &str, command: &str) -> Client {
        let arguments = self.arguments(&format!("exec {command}"));
        Client::start(
            "nsenter",
            &arguments.each_ref().map(String::as_str),
            &self.file(name),
        )
    }

    fn output_of(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap()
    }

    fn wait_for_output(&self, name: &str, text: &str) {
        self.repeat_until_output(":", name, text);
    }

    /// Repeats `script` until the output `name` contains `text`. The subscribers do not report when
    /// they are ready, and earlier messages are lost.
    fn repeat_until_output(&self, script: &str, name: &str, text: &str) {
        let start = std::time::SystemTime::now();
        let found = poll_blocking(TIMEOUT, || {
            self.run(script);
            let found = self.output_of(name).contains(text);
            (found || start.elapsed().is_ok_and(|elapsed| elapsed > TIMEOUT)).then_some(found)
        });
        assert_eq!(
            found,
            Some(true),
            "no {text:?} in {:?}: {}",
            self.output_of(name),
            self.engine.logs(GATEWAY)
        );
    }

    fn retry_until_ok(&self, script: &str) {
        expect_soon(script, TIMEOUT, || {
            self.run(script).status.success().then_some(())
        });
    }

    /// Starts the gateway, sends a message through it, and checks the admin token. Returns the
    /// running subscriber.
    fn forward_one_message(&self, [start, read, publish]: [&str; 3]) -> Client {
        self.run_ok(start);
        self.retry_until_ok(&format!("docker healthcheck run {GATEWAY}"));
        let reader = self.start("reader", read);
        self.repeat_until_output(publish, "reader", "plant/7/temp 21.5\n");
        let http_status = |page: &str, token: &str| {
            self.run_ok(&format!(
                r#"curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}' -H "authorization: Bearer {token}" http://127.0.0.1:7480/{page}"#
            ))
        };
        assert_eq!(http_status("api/v1/topology", "$(cat admin_token)"), "200");
        assert_eq!(http_status("api/v1/topology", "another"), "401");
        reader
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Remove the containers from inside the namespace, which holds their addresses.
        let _: Output = self.run("docker rm --all --force --time 0");
    }
}

/// Returns the guide's command blocks that follow the image build.
fn guide_commands() -> [String; 6] {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operations/containers.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, chapter) = page.split_once("**1. Write the configuration**").unwrap();
    let blocks = chapter.split("```sh\n").skip(1);
    let blocks = blocks.map(|block| block.split_once("\n```").unwrap().0.to_owned());
    blocks.collect::<Vec<_>>().try_into().unwrap()
}

/// Returns the commands that `init` prints: one each for the gateway, a subscriber and a publisher.
fn printed_commands(stdout: &str) -> [&str; 3] {
    let commands = stdout.match_indices("\n  docker ").map(|(offset, _)| {
        let rest = stdout[offset..].trim_start();
        let mut ends = rest.match_indices('\n').map(|(end, _)| &rest[..end]);
        ends.find(|command| !command.ends_with('\\')).unwrap()
    });
    let commands = commands.collect::<Vec<_>>().try_into();
    commands.unwrap_or_else(|_| panic!("{stdout}"))
}

/// Returns a shell command for a NATS client that sends `commands` and pipes the responses to
/// `reader`.
fn nats(commands: &str, reader: &str) -> String {
    format!(
        r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/4222; printf "CONNECT {{}}\r\n{commands}\r\nPING\r\n" >&3; exec {reader} <&3'"#
    )
}

#[test]
fn quick_start_bridges_brokers_on_the_host() {
    let machine = Machine::new();
    let _mosquitto = machine.start("broker", "mosquitto -c ../mosquitto.conf");
    let _nats = machine.start("server", "nats-server");
    machine.retry_until_ok(": </dev/tcp/127.0.0.1/1883 </dev/tcp/127.0.0.1/4222");

    let [init, start, read, publish, status, end] = guide_commands();
    let stdout = machine.run_ok(&init);
    assert_eq!(printed_commands(&stdout), [&start, &read, &publish]);
    let _reader = machine.forward_one_message(printed_commands(&stdout));
    assert!(machine.run_ok(&status).contains("mqtt-to-nats"));
    assert_each_message_arrives_once(&machine);

    // The key outlives the container.
    let show = format!("docker exec {GATEWAY} weida-gateway identity show");
    let key = machine.run_ok(&show);
    machine.run_ok(&format!("docker rm --force {GATEWAY}\n{start}"));
    machine.retry_until_ok(&format!("docker healthcheck run {GATEWAY}"));
    assert_eq!(machine.run_ok(&show), key);
    machine.run_ok(&end);
}

fn assert_each_message_arrives_once(machine: &Machine) {
    let _mqtt = machine.start("at-mqtt", "mosquitto_sub -t '#'");
    let _nats = machine.start("at-nats", &nats("SUB plant.> 1", "cat"));
    let sides = ["mqtt", "nats", "clients"];
    let outputs = ["at-mqtt", "at-nats", "reader"];
    let publish = |side: &str, text: &str| match side {
        "mqtt" => format!("mosquitto_pub -t plant/1 -q 1 -m {text}"),
        "nats" => nats(
            &format!(r"PUB plant.1 {}\r\n{text}", text.len()),
            "grep -q PONG",
        ),
        _ => format!("mosquitto_pub -p 1884 -t plant/1 -q 1 -m {text}"),
    };
    for side in sides {
        let text = format!("hello-{side}");
        for output in outputs {
            machine.repeat_until_output(&publish(side, &text), output, &text);
        }
    }
    // One topic keeps its order, so a looping message would arrive before the last round.
    for round in ["once", "last"] {
        for side in sides {
            let text = format!("{round}-{side}");
            machine.run_ok(&publish(side, &text));
            for output in outputs {
                machine.wait_for_output(output, &text);
            }
        }
    }
    for output in outputs.map(|name| machine.output_of(name)) {
        assert_eq!(output.matches("once-").count(), sides.len(), "{output}");
    }
}

/// The broker runs in a container network, and `init` prompts for its URL.
#[test]
fn quick_start_bridges_a_broker_in_a_container_network() {
    let machine = Machine::new();
    let network = format!("plant-{}", std::process::id());
    machine.run_ok(&format!(
        "docker network create {network}
         docker run -d --name old --network {network} \
         -v $PWD/../mosquitto.conf:/mosquitto/config/mosquitto.conf eclipse-mosquitto:2"
    ));
    machine.retry_until_ok("docker exec old mosquitto_pub -t there -n");

    let [init, ..] = guide_commands();
    let command = init
        .lines()
        .next()
        .unwrap()
        .replace("--network host", &format!("--network {network}"));
    let stdout = machine.run_ok(&format!(
        "{command}\nprintf 'mqtt://old\\n\\n\\n' | weida-gateway init --network {network}"
    ));
    let _reader = machine.forward_one_message(printed_commands(&stdout));
    machine.run_ok("mosquitto_pub -h 127.0.0.1 -p 1884 -t published -m port -q 1");
    machine.wait_for_output("reader", "published port");
}
