//! Test fixtures: a gateway process with its admin socket, and a minimal MQTT connection.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::time::Instant;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_weida-gateway");

/// An MQTT listener that allows everything. More listener keys can be appended.
pub(crate) const MQTT: &str = r##"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
"##;

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the condition"
        );
        #[expect(clippy::disallowed_methods, reason = "the gateway is another process")]
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) struct Gateway {
    folder: tempfile::TempDir,
    child: Option<Child>,
}

impl Gateway {
    /// Creates the folder and the configuration without starting the gateway. `text` continues the
    /// `[gateway]` table.
    pub(crate) fn new(text: &str) -> Self {
        let gateway = Self {
            folder: tempfile::tempdir().unwrap(),
            child: None,
        };
        let head = "admin.bind = '127.0.0.1:0'\nstore.min_free_disk = '0B'";
        gateway.write(
            "gateway.toml",
            &format!("{head}\n[gateway]\ndata_dir = 'data'\n{text}"),
        );
        gateway
    }

    pub(crate) fn run(text: &str) -> Self {
        let mut gateway = Self::new(text);
        gateway.start();
        gateway
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.folder.path().join(file)
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        std::fs::write(self.path(file), text).unwrap();
        std::fs::set_permissions(self.path(file), std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Replaces a text in the configuration file.
    pub(crate) fn edit(&self, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.path("gateway.toml")).unwrap();
        assert!(text.contains(from), "{from} is not in {text}");
        self.write("gateway.toml", &text.replace(from, to));
    }

    /// Edits the configuration file and reloads it.
    pub(crate) fn reload_with(&self, from: &str, to: &str) {
        self.edit(from, to);
        let generation = self.get("status")["generation"].clone();
        let response = self.request("POST", "reload");
        assert_ne!(self.get("status")["generation"], generation, "{response}");
    }

    pub(crate) fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(BINARY);
        command
            .current_dir(self.folder.path())
            .args(["-c", "gateway.toml"])
            .args(arguments.split(' '))
            .stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub(crate) fn stdout_of(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn start(&mut self) {
        let log = std::fs::File::create(self.path("log")).unwrap();
        self.start_as(self.command("--log-format json run").stderr(log));
    }

    pub(crate) fn start_as(&mut self, command: &mut Command) {
        self.child = Some(command.spawn().unwrap());
        wait_until(|| {
            assert_eq!(self.child.as_mut().unwrap().try_wait().unwrap(), None);
            UnixStream::connect(self.path("data/admin.sock")).is_ok()
                && self.get("status")["state"] != "starting"
        });
    }

    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(self.child.as_ref().unwrap()), Signal::TERM).unwrap();
    }

    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        let child = self.child.as_mut().unwrap();
        wait_until(|| child.try_wait().unwrap().is_some());
        child.wait().unwrap().code()
    }

    pub(crate) fn stop(&mut self) {
        self.terminate();
        assert_eq!(self.exit_code(), Some(0));
    }

    fn body(&self, method: &str, path: &str) -> String {
        let mut stream = UnixStream::connect(self.path("data/admin.sock")).unwrap();
        let request = format!("{method} {path} HTTP/1.0\r\nhost: x\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    pub(crate) fn request(&self, method: &str, path: &str) -> Value {
        serde_json::from_str(&self.body(method, &format!("/api/v1/{path}"))).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        self.request("GET", path)
    }

    /// Returns the sum of all series whose lines contain `text`.
    pub(crate) fn metric(&self, text: &str) -> f64 {
        let page = self.body("GET", "/metrics");
        let lines = page
            .lines()
            .filter(|line| !line.starts_with('#') && line.contains(text));
        lines
            .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
            .sum()
    }

    pub(crate) fn has_alarm(&self, code: &str, subject: &str) -> bool {
        let status = self.get("status");
        let mut alarms = status["alarms"].as_array().unwrap().iter();
        alarms.any(|alarm| alarm["code"] == code && alarm["subject"] == subject)
    }

    /// Parses the complete lines of a JSON Lines file.
    pub(crate) fn json_lines(&self, file: &str) -> Vec<Value> {
        let text = std::fs::read_to_string(self.path(file)).unwrap();
        let whole = text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        whole
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Waits for the first line of the log with this code.
    #[track_caller]
    pub(crate) fn wait_for_log(&self, code: &str) -> Value {
        let find = || {
            self.json_lines("log")
                .into_iter()
                .find(|line| line["code"] == code)
        };
        wait_until(|| find().is_some());
        find().unwrap()
    }

    /// Returns the address of the first listener.
    pub(crate) fn address(&self) -> String {
        self.get("status")["listeners"][0]["address"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    pub(crate) fn dial(&self) -> MqttStream {
        MqttStream::new(TcpStream::connect(self.address()).unwrap())
    }

    pub(crate) fn client(&self, id: &str) -> MqttStream {
        let mut stream = self.dial();
        assert_eq!(stream.connect(id), 0);
        stream
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have exited already.
            let _: std::io::Result<()> = child.kill();
            let _: std::io::Result<_> = child.wait();
        }
        if std::thread::panicking()
            && let Ok(log) = std::fs::read(self.path("log"))
        {
            let _: std::io::Result<()> = std::io::stderr().write_all(&log);
        }
    }
}

/// One end of an MQTT 5.0 connection, for short packets.
pub(crate) struct MqttStream(pub(crate) TcpStream);

impl MqttStream {
    pub(crate) fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(stream)
    }

    pub(crate) fn send(&mut self, kind: u8, body: &[u8]) {
        let mut head = vec![kind];
        let mut rest = body.len();
        while rest > 0x7F {
            head.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        head.push(rest as u8);
        self.0.write_all(&[&head, body].concat()).unwrap();
    }

    #[track_caller]
    pub(crate) fn receive(&mut self, kind: u8) -> Vec<u8> {
        let mut head = [0; 2];
        self.0.read_exact(&mut head).unwrap();
        // The gateway may ping its brokers at any time.
        while head == [0xC0, 0] {
            self.send(0xD0, &[]);
            self.0.read_exact(&mut head).unwrap();
        }
        // A resent PUBLISH may have the DUP flag.
        assert_eq!(head[0] & !0x08, kind);
        let mut length = usize::from(head[1] & 0x7F);
        let mut shift = 0;
        while head[1] > 0x7F {
            self.0.read_exact(&mut head[1..]).unwrap();
            shift += 7;
            length += usize::from(head[1] & 0x7F) << shift;
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).unwrap();
        body
    }

    /// Connects with a client ID, and returns the CONNACK reason code.
    pub(crate) fn connect(&mut self, id: &str) -> u8 {
        self.log_in(0x02, &[id])
    }

    /// Connects with these flags and payload strings, starting with the client ID. Returns the
    /// CONNACK reason code.
    pub(crate) fn log_in(&mut self, flags: u8, texts: &[&str]) -> u8 {
        let mut body = [&b"\0\x04MQTT\x05"[..], &[flags, 0, 0, 0]].concat();
        for text in texts {
            body.extend([0, text.len() as u8]);
            body.extend(text.as_bytes());
        }
        self.send(0x10, &body);
        self.receive(0x20)[1]
    }

    /// Publishes to `t` with QoS 1.
    pub(crate) fn publish(&mut self) {
        self.send(0x32, b"\0\x01t\0\x01\0x");
    }

    pub(crate) fn ping(&mut self) {
        self.send(0xC0, b"");
        self.receive(0xD0);
    }
}
