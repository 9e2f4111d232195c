//! Each of the three processes is killed once and started again, and messages cross as before: nobody has to mend anything at the
//! other two. [zmq 17.6]

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use weida_testkit::{Process, bin, free_port};

use super::{Socket, folder, head, serve};
use crate::world::Gateway;

/// The largest wait between two tries of whoever connects, and 2 s; before that a killed weida peer may be missed only after the idle
/// timeout of its connection.
const RECOVERY: Duration = Duration::from_secs(62);
const SOON: Duration = Duration::from_millis(500);

struct World {
    pattern: &'static str,
    folder: PathBuf,
    configuration: String,
    zmq_port: u16,
    /// Where `weida serve` is, for routes that dial.
    served: String,
    gateway: Gateway,
    socket: Socket,
    peer: Option<Process>,
    number: u64,
}

impl World {
    async fn start(pattern: &'static str) -> Self {
        let (folder, zmq_port) = (folder(), free_port());
        let served = format!("weida://127.0.0.1:{}/there", free_port());
        let (peer, url) = match role(pattern) {
            Some(role) => {
                let (peer, url) = serve(&folder, role, &served).await;
                (Some(peer), url)
            }
            None => (None, String::new()),
        };
        let route = match pattern {
            "sub" => r#"from = { socket = "s" }
to = { weida = "/here", pattern = "publish" }"#
                .to_owned(),
            "push" => r#"from = { weida = "/here", pattern = "pull" }
to = { socket = "s" }"#
                .to_owned(),
            "dealer" => r#"from = { weida = "/here", pattern = "reply" }
to = { socket = "s" }"#
                .to_owned(),
            "pub" => format!(
                r#"from = {{ weida = "{url}", pattern = "subscribe" }}
to = {{ socket = "s" }}"#
            ),
            "pull" => format!(
                r#"from = {{ socket = "s" }}
to = {{ weida = "{url}", pattern = "push" }}"#
            ),
            _ => format!(
                r#"from = {{ socket = "s" }}
to = {{ weida = "{url}", pattern = "request" }}"#
            ),
        };
        let here = format!("bind = \"127.0.0.1:{}\"", free_port());
        let head = head(free_port()).replace("bind = \"127.0.0.1:0\"", &here);
        let configuration = format!(
            r#"{head}
[[listen]]
name = "s"
protocol = "zmq"
bind = "tcp://127.0.0.1:{zmq_port}"
pattern = "{pattern}"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "s"
publish = [""]
subscribe = [""]
[[route]]
name = "r"
{route}
delivery = "at-most-once"
"#
        );
        let gateway = Gateway::run_in(folder.clone(), &configuration).await;
        let mut world = Self {
            socket: socket(pattern, zmq_port).await,
            pattern,
            folder,
            configuration,
            zmq_port,
            served,
            gateway,
            peer,
            number: 0,
        };
        if pattern == "sub" {
            world.peer = Some(world.subscribe().await);
        }
        world
    }

    async fn subscribe(&self) -> Process {
        Process::builder(bin("weida").unwrap())
            .args(["sub", "--identity"])
            .arg(self.folder.join("peer.pem"))
            .arg(format!("{}/here", self.gateway.weida))
            .spawn()
            .await
            .unwrap()
    }

    /// Whether a message of its own crosses from one end to the other.
    async fn crosses(&mut self) -> bool {
        self.number += 1;
        let text = format!("m{}", self.number);
        let frames = match self.pattern {
            "sub" => json!({ "frames": [["t", text]] }),
            _ => json!({ "frames": [[text]] }),
        };
        match self.pattern {
            "sub" | "pull" => {
                // A PUSH without anybody to push to waits, and gives up.
                let sent = self.socket.try_step(&frames).await.is_ok();
                let peer = self.peer.as_ref().unwrap();
                sent && peer.line(&text, SOON).await.is_some()
            }
            "pub" => {
                let peer = self.peer.as_mut().unwrap();
                peer.write_stdin(format!("t {text}\n").as_bytes()).unwrap();
                self.arrives(&text).await
            }
            "push" => {
                let _sent = self.weida("send", &text).await;
                self.arrives(&text).await
            }
            "router" => {
                let ask = json!({ "ask": [self.number, self.number + 1], "prefix": "" });
                self.socket.try_step(&ask).await.is_ok()
            }
            _ => {
                let mut asked = self.weida("request", &text).await;
                let until = Instant::now() + SOON * 4;
                while asked.is_running() && Instant::now() < until {
                    // Nothing asked yet is no failure.
                    let _answered = self.socket.try_step(&json!({ "answer": 1 })).await;
                }
                asked.line(&format!("re:{text}"), SOON).await.is_some()
            }
        }
    }

    /// Reads what comes until it is this.
    async fn arrives(&mut self, text: &str) -> bool {
        while let Ok(frames) = self.socket.try_step(&json!({ "raw": 1 })).await {
            if frames[0].as_array().unwrap().last().unwrap() == text {
                return true;
            }
        }
        false
    }

    async fn weida(&self, command: &str, stdin: &str) -> Process {
        let mut process = Process::builder(bin("weida").unwrap())
            .args([command, "--identity"])
            .arg(self.folder.join("peer.pem"))
            .arg(format!("{}/here", self.gateway.weida))
            .spawn()
            .await
            .unwrap();
        // One that could not connect is gone already.
        let _written: std::io::Result<()> = process.write_stdin(stdin.as_bytes());
        process.close_stdin();
        process
    }

    async fn recovers(&mut self, from: &str) {
        let until = Instant::now() + RECOVERY;
        while !self.crosses().await {
            let state = || self.gateway.process.stderr();
            assert!(
                Instant::now() < until,
                "{} after {from}: {:?}",
                self.pattern,
                state()
            );
        }
    }
}

/// What `weida serve` does for routes that dial.
fn role(pattern: &str) -> Option<&'static str> {
    match pattern {
        "pub" => Some("--pub"),
        "pull" => Some("--sink"),
        "router" => Some("--echo"),
        _ => None,
    }
}

async fn socket(pattern: &str, port: u16) -> Socket {
    let kind = match pattern {
        "sub" => "PUB",
        "pub" => "SUB",
        "pull" => "PUSH",
        "push" => "PULL",
        "router" => "DEALER",
        _ => "REP",
    };
    let at = format!("tcp://127.0.0.1:{port}");
    let mut description = json!({ "type": kind, "connect": [at] });
    if kind == "SUB" {
        description["subscribe"] = json!([""]);
    }
    let mut socket = Socket::open(&description).await;
    socket.step(&json!({ "patience": 500 })).await;
    socket
}

async fn everybody_is_killed_once(pattern: &'static str) {
    let mut world = World::start(pattern).await;
    world.recovers("the start").await;

    world.socket.process.kill().unwrap();
    world.socket = socket(pattern, world.zmq_port).await;
    world.recovers("killing libzmq").await;

    // Whoever sends or asks by a command is a new process each time.
    if let Some(mut peer) = world.peer.take() {
        peer.kill().unwrap();
        world.peer = Some(match role(pattern) {
            Some(role) => serve(&world.folder, role, &world.served).await.0,
            None => world.subscribe().await,
        });
        world.recovers("killing the weida peer").await;
    }

    world.gateway.process.kill().unwrap();
    world.gateway = Gateway::run_in(world.folder.clone(), &world.configuration).await;
    world.recovers("killing the gateway").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b1_survives_the_end_of_each() {
    everybody_is_killed_once("sub").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b2_survives_the_end_of_each() {
    everybody_is_killed_once("pub").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b3_survives_the_end_of_each() {
    everybody_is_killed_once("pull").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b4_survives_the_end_of_each() {
    everybody_is_killed_once("push").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b5_survives_the_end_of_each() {
    everybody_is_killed_once("router").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b6_survives_the_end_of_each() {
    everybody_is_killed_once("dealer").await;
}
