//! Kills and restarts the libzmq peer, the weida peer and the gateway in turn. Messages must flow
//! again without restarting the other two.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use weida_testkit::{Gateway, Process, bin, free_port};

use super::{LibzmqSocket, base_config, folder, serve};

/// The maximum reconnect delay plus 2 s. A killed weida peer may be detected only at its
/// connection's idle timeout.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(62);
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

struct Harness {
    pattern: &'static str,
    folder: PathBuf,
    configuration: String,
    zmq_port: u16,
    /// The address of `weida serve`, for routes on which the gateway connects to the weida peer.
    serve_url: String,
    gateway: Gateway,
    socket: LibzmqSocket,
    peer: Option<Process>,
    number: u64,
}

impl Harness {
    async fn start(pattern: &'static str) -> Self {
        let folder = folder();
        let zmq_port = free_port();
        let serve_url = format!("weida://127.0.0.1:{}/there", free_port());
        let (peer, url) = match role(pattern) {
            Some(role) => {
                let (peer, url) = serve(&folder, role, &serve_url).await;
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
        let bind = format!("bind = \"127.0.0.1:{}\"", free_port());
        let base = base_config(free_port()).replace("bind = \"127.0.0.1:0\"", &bind);
        let configuration = format!(
            r#"{base}
[[listener]]
name = "s"
protocol = "zmq"
bind = "tcp://127.0.0.1:{zmq_port}"
pattern = "{pattern}"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "s"
publish = [""]
subscribe = [""]
[[route]]
name = "r"
{route}
delivery = "at-most-once"
"#
        );
        let gateway = Gateway::run_in(folder.clone(), &configuration).await;
        let mut harness = Self {
            socket: socket(pattern, zmq_port).await,
            pattern,
            folder,
            configuration,
            zmq_port,
            serve_url,
            gateway,
            peer,
            number: 0,
        };
        if pattern == "sub" {
            harness.peer = Some(harness.subscribe().await);
        }
        harness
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

    /// Sends a new message, and returns whether it reaches the other side of the route.
    async fn try_deliver(&mut self) -> bool {
        self.number += 1;
        let text = format!("m{}", self.number);
        let frames = match self.pattern {
            "sub" => json!({ "frames": [["t", text]] }),
            _ => json!({ "frames": [[text]] }),
        };
        match self.pattern {
            "sub" | "pull" => {
                // A PUSH socket without peers blocks, and then times out.
                let sent = self.socket.try_step(&frames).await.is_ok();
                let peer = self.peer.as_ref().unwrap();
                sent && peer.wait_for_line(&text, SHORT_TIMEOUT).await.is_some()
            }
            "pub" => {
                let peer = self.peer.as_mut().unwrap();
                peer.write_stdin(format!("t {text}\n").as_bytes()).unwrap();
                self.wait_for_text(&text).await
            }
            "push" => {
                let _sent = self.weida("send", &text).await;
                self.wait_for_text(&text).await
            }
            "router" => {
                let request = json!({ "ask": [self.number, self.number + 1], "prefix": "" });
                self.socket.try_step(&request).await.is_ok()
            }
            _ => {
                let mut requester = self.weida("request", &text).await;
                let until = Instant::now() + SHORT_TIMEOUT * 4;
                while requester.is_running() && Instant::now() < until {
                    // The request may not have arrived yet.
                    let _result = self.socket.try_step(&json!({ "answer": 1 })).await;
                }
                requester
                    .wait_for_line(&format!("re:{text}"), SHORT_TIMEOUT)
                    .await
                    .is_some()
            }
        }
    }

    /// Receives until `text` arrives.
    async fn wait_for_text(&mut self, text: &str) -> bool {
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
        // A process that failed to connect has already exited.
        let _written: std::io::Result<()> = process.write_stdin(stdin.as_bytes());
        process.close_stdin();
        process
    }

    async fn wait_for_recovery(&mut self, event: &str) {
        let until = Instant::now() + RECOVERY_TIMEOUT;
        while !self.try_deliver().await {
            let state = || self.gateway.process.stderr();
            assert!(
                Instant::now() < until,
                "{} after {event}: {:?}",
                self.pattern,
                state()
            );
        }
    }
}

/// Returns the mode flag of `weida serve`, for routes on which the gateway connects to the weida
/// peer.
fn role(pattern: &str) -> Option<&'static str> {
    match pattern {
        "pub" => Some("--pub"),
        "pull" => Some("--sink"),
        "router" => Some("--echo"),
        _ => None,
    }
}

async fn socket(pattern: &str, port: u16) -> LibzmqSocket {
    let kind = match pattern {
        "sub" => "PUB",
        "pub" => "SUB",
        "pull" => "PUSH",
        "push" => "PULL",
        "router" => "DEALER",
        _ => "REP",
    };
    let endpoint = format!("tcp://127.0.0.1:{port}");
    let mut description = json!({ "type": kind, "connect": [endpoint] });
    if kind == "SUB" {
        description["subscribe"] = json!([""]);
    }
    let mut socket = LibzmqSocket::open(&description).await;
    socket.step(&json!({ "timeout_ms": 500 })).await;
    socket
}

async fn kill_each_process(pattern: &'static str) {
    let mut harness = Harness::start(pattern).await;
    harness.wait_for_recovery("the start").await;

    harness.socket.process.kill().unwrap();
    harness.socket = socket(pattern, harness.zmq_port).await;
    harness.wait_for_recovery("killing libzmq").await;

    // The `send` and `request` commands are new processes each time anyway.
    if let Some(mut peer) = harness.peer.take() {
        peer.kill().unwrap();
        harness.peer = Some(match role(pattern) {
            Some(role) => serve(&harness.folder, role, &harness.serve_url).await.0,
            None => harness.subscribe().await,
        });
        harness.wait_for_recovery("killing the weida peer").await;
    }

    harness.gateway.process.kill().unwrap();
    harness.gateway = Gateway::run_in(harness.folder.clone(), &harness.configuration).await;
    harness.wait_for_recovery("killing the gateway").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sub_route_recovers_from_each_kill() {
    kill_each_process("sub").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pub_route_recovers_from_each_kill() {
    kill_each_process("pub").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_route_recovers_from_each_kill() {
    kill_each_process("pull").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn push_route_recovers_from_each_kill() {
    kill_each_process("push").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn router_route_recovers_from_each_kill() {
    kill_each_process("router").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dealer_route_recovers_from_each_kill() {
    kill_each_process("dealer").await;
}
