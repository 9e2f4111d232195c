//! ZeroMQ sockets of the running gateway between libzmq, through pyzmq, and weida peers. [zmq 17.6]

mod flows;
mod identity;
mod refusals;
mod restarts;

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weida_testkit::{Process, Ready, free_port};

use crate::world::{Gateway, PATIENCE, python, script};

/// One libzmq socket in a process of its own.
pub(crate) struct Socket {
    process: Process,
    /// Where it is bound or connected.
    at: String,
    answers: usize,
}

impl Socket {
    pub(crate) async fn open(description: &Value) -> Self {
        let mut process = Process::builder(python())
            .arg(script("zmq_flow.py"))
            .spawn()
            .await
            .unwrap();
        let line = format!("{description}\n");
        process.write_stdin(line.as_bytes()).unwrap();
        let Some(line) = process.line("{", PATIENCE).await else {
            panic!("{description}: {:?}", process.stderr());
        };
        let answer: Value = serde_json::from_str(&line).unwrap();
        Self {
            at: answer["bound"].as_str().unwrap().to_owned(),
            process,
            answers: 1,
        }
    }

    /// One step to its end, which may be an error.
    async fn try_step(&mut self, step: &Value) -> Result<Value, String> {
        self.begin(step);
        self.end().await
    }

    async fn step(&mut self, step: &Value) -> Value {
        match self.try_step(step).await {
            Ok(done) => done,
            Err(error) => panic!("{step}: {error}"),
        }
    }

    pub(crate) fn begin(&mut self, step: &Value) {
        let line = format!("{step}\n");
        self.process.write_stdin(line.as_bytes()).unwrap();
    }

    pub(crate) async fn end(&mut self) -> Result<Value, String> {
        let mut some = Vec::new();
        loop {
            let look = || async { self.process.stdout().get(self.answers).cloned() };
            // Longer than its own patience, so that it is heard what was missing.
            let line = weida_testkit::eventually_some(look, PATIENCE * 2).await;
            let line = line.unwrap_or_else(|| panic!("no response: {:?}", self.process.stderr()));
            self.answers += 1;
            let mut answer: Value = serde_json::from_str(&line).unwrap();
            if let Some(more) = answer["some"].as_array_mut() {
                some.append(more);
                continue;
            }
            if let Some(error) = answer["error"].as_str() {
                return Err(error.to_owned());
            }
            if let Some(last) = answer["done"].as_array_mut() {
                some.append(last);
                return Ok(some.into());
            }
            return Ok(answer["done"].take());
        }
    }
}

/// One CURVE key pair for each side, in Z85.
struct Keys {
    json: Value,
}

impl Keys {
    fn new() -> Self {
        let pair = || {
            let (secret, public) = weida_zmq::curve_keypair();
            let text = |octets: &[u8]| weida_zmq::z85::encode(octets).unwrap();
            (text(secret.as_bytes()), text(&public.0))
        };
        let ((server_secret, server), (client_secret, client)) = (pair(), pair());
        Self {
            json: json!({
                "server": server, "server_secret": server_secret,
                "client": client, "client_secret": client_secret,
            }),
        }
    }

    fn text(&self, name: &str) -> &str {
        self.json[name].as_str().unwrap()
    }

    /// Writes one of the secrets where only its owner reads it.
    fn write(&self, folder: &Path, name: &str) {
        use std::os::unix::fs::PermissionsExt as _;
        let file = folder.join(name);
        std::fs::write(&file, self.text(name)).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
}

/// What every configuration here begins with.
fn head(admin: u16) -> String {
    format!(
        r#"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:{admin}"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["*"]
subscribe = ["*"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
"#
    )
}

/// A gateway with these tables beside its weida listener.
async fn gateway(tables: &str) -> Gateway {
    Gateway::run(&(head(free_port()) + tables)).await
}

fn folder() -> PathBuf {
    tempfile::tempdir().unwrap().keep()
}

/// Where the listener of that name is bound.
async fn bound(gateway: &Gateway, name: &str) -> String {
    format!("tcp://{}", gateway.address(name).await)
}

/// `weida serve` in a process of its own, and the URL it prints.
async fn serve(folder: &Path, role: &str, at: &str) -> (Process, String) {
    let process = Process::builder(weida_testkit::bin("weida").unwrap())
        .args(["serve", role, "--identity"])
        .arg(folder.join("peer.pem"))
        .arg(at)
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let url = process.line("weida://sha256:", PATIENCE).await.unwrap();
    (process, url)
}
