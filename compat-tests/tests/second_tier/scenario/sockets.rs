//! The gateway's ZeroMQ sockets between libzmq (through pyzmq) and weida peers.

mod flows;
mod identity;
mod proxy;
mod rejections;
mod restarts;

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weida_compat_tests::{python, script};
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, free_port};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A libzmq socket in a child process.
pub(crate) struct LibzmqSocket {
    process: Process,
    /// The endpoint that it is bound or connected to.
    endpoint: String,
    lines_read: usize,
}

impl LibzmqSocket {
    pub(crate) async fn open(description: &Value) -> Self {
        let mut process = Process::builder(python())
            .arg(script("zmq_flow.py"))
            .spawn()
            .await
            .unwrap();
        let line = format!("{description}\n");
        process.write_stdin(line.as_bytes()).unwrap();
        let Some(line) = process.wait_for_line("{", TIMEOUT).await else {
            panic!("{description}: {:?}", process.stderr());
        };
        let response: Value = serde_json::from_str(&line).unwrap();
        Self {
            endpoint: response["bound"].as_str().unwrap().to_owned(),
            process,
            lines_read: 1,
        }
    }

    /// Runs one step of the script, and returns its result.
    async fn try_step(&mut self, step: &Value) -> Result<Value, BoxError> {
        self.start_step(step);
        self.finish_step().await
    }

    async fn step(&mut self, step: &Value) -> Value {
        match self.try_step(step).await {
            Ok(done) => done,
            Err(error) => panic!("{step}: {error}"),
        }
    }

    /// Sends a step to the script without waiting for its result.
    pub(crate) fn start_step(&mut self, step: &Value) {
        let line = format!("{step}\n");
        self.process.write_stdin(line.as_bytes()).unwrap();
    }

    /// Waits for the result of the step that was started last.
    pub(crate) async fn finish_step(&mut self) -> Result<Value, BoxError> {
        let mut items = Vec::new();
        loop {
            let next_line = || async { self.process.stdout().get(self.lines_read).cloned() };
            // Wait longer than the script's own timeout, so that its error is reported.
            let line = weida_testkit::eventually_some(next_line, TIMEOUT * 2).await;
            let line = line.unwrap_or_else(|| panic!("no response: {:?}", self.process.stderr()));
            self.lines_read += 1;
            let mut response: Value = serde_json::from_str(&line).unwrap();
            if let Some(partial) = response["partial"].as_array_mut() {
                items.append(partial);
                continue;
            }
            if let Some(error) = response["error"].as_str() {
                return Err(error.into());
            }
            if let Some(last) = response["done"].as_array_mut() {
                items.append(last);
                return Ok(items.into());
            }
            return Ok(response["done"].take());
        }
    }
}

/// One CURVE key pair for each side, in Z85.
struct CurveKeys {
    json: Value,
}

impl CurveKeys {
    fn new() -> Self {
        let pair = || {
            let (secret, public) = weida_zmq::curve_keypair();
            let text = |octets: &[u8]| weida_zmq::z85::encode(octets).unwrap();
            (text(secret.as_bytes()), text(&public.0))
        };
        let (server_secret, server) = pair();
        let (client_secret, client) = pair();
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

    /// Writes a secret key to a file that only its owner can read.
    fn write(&self, folder: &Path, name: &str) {
        use std::os::unix::fs::PermissionsExt as _;
        let file = folder.join(name);
        std::fs::write(&file, self.text(name)).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
}

/// Returns the common start of every configuration.
fn base_config(admin: u16) -> String {
    format!(
        r#"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:{admin}"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["*"]
subscribe = ["*"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
"#
    )
}

/// Starts a gateway with a weida listener and these tables.
async fn gateway(tables: &str) -> Gateway {
    Gateway::run(&(base_config(free_port()) + tables)).await
}

fn folder() -> PathBuf {
    tempfile::tempdir().unwrap().keep()
}

/// Returns the endpoint of the named listener.
async fn endpoint_of(gateway: &Gateway, name: &str) -> String {
    format!("tcp://{}", gateway.address(name).await)
}

/// Starts `weida serve`, and returns the URL that it prints.
async fn serve(folder: &Path, role: &str, endpoint: &str) -> (Process, String) {
    let process = Process::builder(weida_testkit::bin("weida").unwrap())
        .args(["serve", role, "--identity"])
        .arg(folder.join("peer.pem"))
        .arg(endpoint)
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let url = process
        .wait_for_line("weida://sha256:", TIMEOUT)
        .await
        .unwrap();
    (process, url)
}
