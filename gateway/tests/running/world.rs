//! A gateway in a folder of its own, asked at its Unix socket, and MQTT spoken by hand.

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

pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_weida-gateway");

/// A listener that lets everybody do everything; more of its keys may follow.
pub(crate) const MQTT: &str = r##"
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
subscribe = ["#"]
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
"##;

#[track_caller]
pub(crate) fn until(mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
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
    /// Not started yet. The text begins within `[gateway]`.
    pub(crate) fn new(text: &str) -> Self {
        let this = Self {
            folder: tempfile::tempdir().unwrap(),
            child: None,
        };
        let head = "admin.bind = '127.0.0.1:0'\nstore.min_free_disk = '0B'";
        this.write(
            "gateway.toml",
            &format!("{head}\n[gateway]\ndata_dir = 'data'\n{text}"),
        );
        this
    }

    pub(crate) fn run(text: &str) -> Self {
        let mut this = Self::new(text);
        this.start();
        this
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
        let answer = self.ask("POST", "reload");
        assert_ne!(self.get("status")["generation"], generation, "{answer}");
    }

    pub(crate) fn command(&self, words: &str) -> Command {
        let mut command = Command::new(BINARY);
        command
            .current_dir(self.folder.path())
            .args(["-c", "gateway.toml"])
            .args(words.split(' '))
            .stdin(Stdio::null());
        command
    }

    /// What a command prints that goes well.
    pub(crate) fn says(&self, words: &str) -> String {
        let output = self.command(words).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn start(&mut self) {
        let log = std::fs::File::create(self.path("log")).unwrap();
        self.start_as(self.command("--log-format json run").stderr(log));
    }

    pub(crate) fn start_as(&mut self, command: &mut Command) {
        self.child = Some(command.spawn().unwrap());
        until(|| {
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
        until(|| child.try_wait().unwrap().is_some());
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
        let answer = std::io::read_to_string(stream).unwrap();
        answer.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    pub(crate) fn ask(&self, method: &str, page: &str) -> Value {
        serde_json::from_str(&self.body(method, &format!("/api/v1/{page}"))).unwrap()
    }

    pub(crate) fn get(&self, page: &str) -> Value {
        self.ask("GET", page)
    }

    /// All series together whose lines have this text.
    pub(crate) fn metric(&self, text: &str) -> f64 {
        let page = self.body("GET", "/metrics");
        let lines = page
            .lines()
            .filter(|it| !it.starts_with('#') && it.contains(text));
        lines
            .map(|it| it.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
            .sum()
    }

    pub(crate) fn has_alarm(&self, code: &str, subject: &str) -> bool {
        let status = self.get("status");
        let mut alarms = status["alarms"].as_array().unwrap().iter();
        alarms.any(|it| it["code"] == code && it["subject"] == subject)
    }

    /// The whole lines of a file, each of which is JSON.
    pub(crate) fn lines(&self, file: &str) -> Vec<Value> {
        let text = std::fs::read_to_string(self.path(file)).unwrap();
        let whole = text.split_inclusive('\n').filter(|it| it.ends_with('\n'));
        whole.map(|it| serde_json::from_str(it).unwrap()).collect()
    }

    /// Waits for the first line of the log with this code.
    #[track_caller]
    pub(crate) fn logged(&self, code: &str) -> Value {
        let find = || self.lines("log").into_iter().find(|it| it["code"] == code);
        until(|| find().is_some());
        find().unwrap()
    }

    /// Of its first listener.
    pub(crate) fn address(&self) -> String {
        self.get("status")["listeners"][0]["address"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    pub(crate) fn dial(&self) -> Wire {
        Wire::new(TcpStream::connect(self.address()).unwrap())
    }

    pub(crate) fn client(&self, id: &str) -> Wire {
        let mut wire = self.dial();
        assert_eq!(wire.connect(id), 0);
        wire
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have ended by itself.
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

/// One end of a connection; its packets are those of MQTT 5.0, and short.
pub(crate) struct Wire(pub(crate) TcpStream);

impl Wire {
    pub(crate) fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(stream)
    }

    pub(crate) fn say(&mut self, kind: u8, body: &[u8]) {
        let (mut head, mut rest) = (vec![kind], body.len());
        while rest > 0x7F {
            head.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        head.push(rest as u8);
        self.0.write_all(&[&head, body].concat()).unwrap();
    }

    #[track_caller]
    pub(crate) fn hear(&mut self, kind: u8) -> Vec<u8> {
        let mut head = [0; 2];
        self.0.read_exact(&mut head).unwrap();
        // The gateway pings its brokers when it likes.
        while head == [0xC0, 0] {
            self.say(0xD0, &[]);
            self.0.read_exact(&mut head).unwrap();
        }
        // A resent PUBLISH may have the DUP flag.
        assert_eq!(head[0] & !0x08, kind);
        let mut length = usize::from(head[1] & 0x7F);
        if head[1] > 0x7F {
            self.0.read_exact(&mut head[1..]).unwrap();
            length += usize::from(head[1]) << 7;
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).unwrap();
        body
    }

    /// The reason code of the answer.
    pub(crate) fn connect(&mut self, id: &str) -> u8 {
        self.log_in(0x02, &[id])
    }

    /// The same with these flags, and the ClientID and what follows it.
    pub(crate) fn log_in(&mut self, flags: u8, texts: &[&str]) -> u8 {
        let mut body = [&b"\0\x04MQTT\x05"[..], &[flags, 0, 0, 0]].concat();
        for text in texts {
            body.extend([0, text.len() as u8]);
            body.extend(text.as_bytes());
        }
        self.say(0x10, &body);
        self.hear(0x20)[1]
    }

    /// To `t`, with QoS 1.
    pub(crate) fn publish(&mut self) {
        self.say(0x32, b"\0\x01t\0\x01\0x");
    }

    pub(crate) fn ping(&mut self) {
        self.say(0xC0, b"");
        self.hear(0xD0);
    }
}
