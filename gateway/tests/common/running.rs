//! Test fixtures: a gateway process with its admin socket, and a minimal MQTT connection.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Deref;
use std::time::Duration;

use serde_json::Value;
pub(crate) use weida_testkit::TIMEOUT;
use weida_testkit::gateway::GatewayBuilder;
use weida_testkit::{Gateway, Signal, block_on, poll_blocking};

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

/// Returns the configuration of a recipe in the cookbook.
pub(crate) fn recipe(title: &str) -> String {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cookbook.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, section) = page.split_once(&format!("\n## {title}\n")).unwrap();
    let (_, block) = section.split_once("```toml\n").unwrap();
    block.split_once("```").unwrap().0.to_owned()
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let holds = poll_blocking(TIMEOUT, || condition().then_some(()));
    assert!(holds.is_some(), "timed out waiting for the condition");
}

/// The kit's [`Gateway`] for tests that use blocking sockets.
pub(crate) struct BlockingGateway {
    builder: GatewayBuilder,
    started: Option<Gateway>,
}

impl Deref for BlockingGateway {
    type Target = GatewayBuilder;

    fn deref(&self) -> &GatewayBuilder {
        &self.builder
    }
}

impl BlockingGateway {
    /// Creates the folder and the configuration without starting the gateway. `text` continues the
    /// `[gateway]` table.
    pub(crate) fn new(text: &str) -> Self {
        let head = "admin.bind = '127.0.0.1:0'\nstore.min_free_disk = '0B'";
        let builder = Gateway::builder()
            .config(&format!("{head}\n[gateway]\ndata_dir = 'data'\n{text}"))
            .arguments("-c gateway.toml --log-format json run".split(' '))
            .grace(Duration::ZERO);
        Self {
            builder,
            started: None,
        }
    }

    pub(crate) fn run(text: &str) -> Self {
        let mut gateway = Self::new(text);
        gateway.start();
        gateway
    }

    pub(crate) fn start(&mut self) {
        self.start_as(|builder| builder);
    }

    pub(crate) fn start_as(&mut self, adjust: impl FnOnce(GatewayBuilder) -> GatewayBuilder) {
        self.started = Some(block_on(adjust(self.builder.clone()).start()));
        wait_until(|| self.get("status")["state"] != "starting");
    }

    pub(crate) fn started(&self) -> &Gateway {
        self.started.as_ref().unwrap()
    }

    pub(crate) fn reload_with(&self, from: &str, to: &str) {
        block_on(self.started().reload_with(from, to));
    }

    pub(crate) fn terminate(&mut self) {
        self.started.as_mut().unwrap().signal(Signal::Term);
    }

    pub(crate) fn kill(&mut self) {
        self.started.as_mut().unwrap().signal(Signal::Kill);
        self.exit_code();
    }

    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        block_on(self.started.as_mut().unwrap().wait_for_exit(TIMEOUT))
    }

    pub(crate) fn stop(&mut self) {
        block_on(self.started.as_mut().unwrap().stop());
    }

    pub(crate) fn request(&self, method: &str, path: &str) -> Value {
        block_on(self.started().request(method, path))
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        self.request("GET", path)
    }

    /// Returns the sum of all series whose lines contain `text`.
    pub(crate) fn metric(&self, text: &str) -> f64 {
        block_on(self.started().sum_matching(text))
    }

    pub(crate) fn has_alarm(&self, code: &str, subject: &str) -> bool {
        block_on(self.started().has_alarm(code, subject))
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

    /// Returns the log, every line of which must be JSON.
    pub(crate) fn log(&self) -> Vec<Value> {
        let lines = self.started().process.stderr().into_iter();
        lines
            .map(|line| serde_json::from_str(&line).unwrap())
            .collect()
    }

    pub(crate) fn wait_for_log(&self, code: &str) -> Value {
        block_on(self.started().wait_for_log(code))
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

    /// Publishes a retained message with QoS 0.
    pub(crate) fn publish_retained(&mut self, topic: &str, payload: &str) {
        let length = [0, topic.len() as u8];
        self.send(
            0x31,
            &[&length, topic.as_bytes(), &[0], payload.as_bytes()].concat(),
        );
    }

    /// Subscribes with QoS 0.
    pub(crate) fn subscribe(&mut self, filter: &str) {
        let head = [0, 1, 0, 0, filter.len() as u8];
        self.send(0x82, &[&head, filter.as_bytes(), &[0]].concat());
        self.receive(0x90);
    }

    pub(crate) fn ping(&mut self) {
        self.send(0xC0, b"");
        self.receive(0xD0);
    }
}
