//! Beside brokers of one's own: the commands of `docs/quick-start.md` and those that `init` prints, letter for letter.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use crate::engine::{Engine, attempt, eventually};
use crate::images;
use crate::stack::{Client, python};

const PATIENCE: Duration = Duration::from_secs(35);
const GATEWAY: &str = "weida-gateway";
/// Neither root nor the user of the image.
const UID: u32 = 1234;

/// A machine with `docker`, an empty folder, and a network of its own in which the usual ports are free.
struct Machine {
    engine: Engine,
    /// The network lives as long as this process.
    network: Client,
}

impl Machine {
    fn new() -> Self {
        let engine = Engine::new();
        engine.build_gateway();
        images::mosquitto(&engine);
        let at = |name: &str| engine.folder().join(name);
        for folder in ["bin", "home"] {
            std::fs::create_dir(at(folder)).unwrap();
        }
        std::os::unix::fs::chown(at("home"), Some(UID), Some(UID)).unwrap();
        std::os::unix::fs::symlink(engine.podman(), at("bin/docker")).unwrap();
        std::os::unix::fs::symlink(
            python().with_file_name("nats-server"),
            at("bin/nats-server"),
        )
        .unwrap();
        std::fs::write(at("bin/id"), format!("#!/bin/sh\necho {UID}\n")).unwrap();
        std::fs::set_permissions(at("bin/id"), Permissions::from_mode(0o755)).unwrap();
        let broker = "listener 1883\nallow_anonymous true\n";
        std::fs::write(at("mosquitto.conf"), broker).unwrap();
        let holds = "ip link set lo up && echo up && exec sleep 600";
        let network = Client::start("unshare", &["--net", "sh", "-c", holds], &at("network"));
        let machine = Self { engine, network };
        machine.hears("network", "up");
        machine
    }

    fn file(&self, name: &str) -> PathBuf {
        self.engine.folder().join(name)
    }

    /// What `nsenter` is told to run a script here.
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

    fn ok(&self, script: &str) -> String {
        let output = self.run(script);
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{script}: {said}");
        said
    }

    /// In another terminal, whose screen is the file `name`.
    fn start(&self, name: &str, command: &str) -> Client {
        let arguments = self.arguments(&format!("exec {command}"));
        Client::start(
            "nsenter",
            &arguments.each_ref().map(String::as_str),
            &self.file(name),
        )
    }

    fn screen(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap()
    }

    fn hears(&self, name: &str, text: &str) {
        self.repeats_until(":", name, text);
    }

    /// Copies wait for no subscriber, and the subscribers here do not say when they are there.
    fn repeats_until(&self, script: &str, name: &str, text: &str) {
        let began = std::time::SystemTime::now();
        let heard = attempt(PATIENCE, || {
            self.run(script);
            let heard = self.screen(name).contains(text);
            (heard || began.elapsed().is_ok_and(|it| it > PATIENCE)).then_some(heard)
        });
        assert_eq!(
            heard,
            Some(true),
            "no {text:?} in {:?}: {}",
            self.screen(name),
            self.engine.logs(GATEWAY)
        );
    }

    fn until_ok(&self, script: &str) {
        eventually(script, PATIENCE, || {
            self.run(script).status.success().then_some(())
        });
    }

    /// Steps 2 to 4: the gateway runs, a message crosses, the token opens the page. The reader goes on.
    fn gets_a_message_across(&self, [start, read, publish]: [&str; 3]) -> Client {
        self.ok(start);
        self.until_ok(&format!("docker healthcheck run {GATEWAY}"));
        let reader = self.start("reader", read);
        self.repeats_until(publish, "reader", "plant/7/temp 21.5\n");
        let asked = |page: &str, token: &str| {
            self.ok(&format!(
                r#"curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}' -H "authorization: Bearer {token}" http://127.0.0.1:7480/{page}"#
            ))
        };
        assert_eq!(asked("api/v1/topology", "$(cat admin_token)"), "200");
        assert_eq!(asked("api/v1/topology", "another"), "401");
        reader
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // From inside: that is where their addresses are.
        let _: Output = self.run("docker rm --all --force --time 0");
    }
}

/// The blocks of commands in that chapter, after the one that builds the image.
fn chapter() -> [String; 6] {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/quick-start.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, chapter) = page.split_once("**1. Write the configuration**").unwrap();
    let blocks = chapter.split("```sh\n").skip(1);
    let blocks = blocks.map(|it| it.split_once("\n```").unwrap().0.to_owned());
    blocks.collect::<Vec<_>>().try_into().unwrap()
}

/// What `init` says to run: the gateway, a reader, a publisher.
fn printed(said: &str) -> [&str; 3] {
    let commands = said.match_indices("\n  docker ").map(|(at, _)| {
        let rest = said[at..].trim_start();
        let mut ends = rest.match_indices('\n').map(|(end, _)| &rest[..end]);
        ends.find(|it| !it.ends_with('\\')).unwrap()
    });
    let commands = commands.collect::<Vec<_>>().try_into();
    commands.unwrap_or_else(|_| panic!("{said}"))
}

/// A NATS client that says this and shows what comes.
fn nats(says: &str, reads: &str) -> String {
    format!(
        r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/4222; printf "CONNECT {{}}\r\n{says}\r\nPING\r\n" >&3; exec {reads} <&3'"#
    )
}

#[test]
fn the_quick_start_joins_the_brokers_of_the_host() {
    let machine = Machine::new();
    let _mosquitto = machine.start("broker", "mosquitto -c ../mosquitto.conf");
    let _nats = machine.start("server", "nats-server");
    machine.until_ok(": </dev/tcp/127.0.0.1/1883 </dev/tcp/127.0.0.1/4222");

    let [init, start, read, publish, status, end] = chapter();
    let said = machine.ok(&init);
    assert_eq!(printed(&said), [&start, &read, &publish]);
    let _reader = machine.gets_a_message_across(printed(&said));
    assert!(machine.ok(&status).contains("mqtt-to-nats"));
    each_hears_each_once(&machine);

    // The key outlives the container.
    let show = format!("docker exec {GATEWAY} weida-gateway identity show");
    let key = machine.ok(&show);
    machine.ok(&format!("docker rm --force {GATEWAY}\n{start}"));
    machine.until_ok(&format!("docker healthcheck run {GATEWAY}"));
    assert_eq!(machine.ok(&show), key);
    machine.ok(&end);
}

fn each_hears_each_once(machine: &Machine) {
    let _mqtt = machine.start("at-mqtt", "mosquitto_sub -t '#'");
    let _nats = machine.start("at-nats", &nats("SUB plant.> 1", "cat"));
    let (sides, screens) = (
        ["mqtt", "nats", "clients"],
        ["at-mqtt", "at-nats", "reader"],
    );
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
        for screen in screens {
            machine.repeats_until(&publish(side, &text), screen, &text);
        }
    }
    // One topic keeps its order: what had gone round would come before the last round.
    for round in ["once", "last"] {
        for side in sides {
            let text = format!("{round}-{side}");
            machine.ok(&publish(side, &text));
            for screen in screens {
                machine.hears(screen, &text);
            }
        }
    }
    for heard in screens.map(|it| machine.screen(it)) {
        assert_eq!(heard.matches("once-").count(), sides.len(), "{heard}");
    }
}

/// The first row of the chapter's table, and `init` has to ask for the broker.
#[test]
fn the_quick_start_joins_a_broker_in_a_network_of_containers() {
    let machine = Machine::new();
    let network = format!("plant-{}", std::process::id());
    machine.ok(&format!(
        "docker network create {network}
         docker run -d --name old --network {network} -v $PWD/../mosquitto.conf:/mosquitto/config/mosquitto.conf eclipse-mosquitto:2"
    ));
    machine.until_ok("docker exec old mosquitto_pub -t there -n");

    let [init, ..] = chapter();
    let command = init
        .lines()
        .next()
        .unwrap()
        .replace("--network host", &format!("--network {network}"));
    let said = machine.ok(&format!(
        "{command}\nprintf 'mqtt://old\\n\\n\\n' | weida-gateway init --network {network}"
    ));
    let _reader = machine.gets_a_message_across(printed(&said));
    machine.ok("mosquitto_pub -h 127.0.0.1 -p 1884 -t published -m port -q 1");
    machine.hears("reader", "published port");
}
