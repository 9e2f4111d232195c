//! Runs `docker/compose.yaml` with podman, using the images of `images.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use weida_testkit::{free_port, poll_blocking};

use crate::container::dockerfile::is_long;
use crate::container::engine::Engine;
use crate::container::images;

const TIMEOUT: Duration = Duration::from_secs(35);
/// The time limit for RabbitMQ to start its Erlang VM and create its tables.
const BOOT: Duration = Duration::from_secs(150);
const GATEWAY: &str = "weida_gateway_1";
const READER: &str = "weida_demo-reader_1";

/// The running services of the compose file.
struct Stack {
    engine: Engine,
    ports: [(&'static str, u16); 8],
}

impl Stack {
    /// Builds the gateway's image and `images`.
    fn new(images: &[fn(&Engine)]) -> Self {
        let engine = Engine::new();
        // The builds mostly wait for the disk, so run them in parallel.
        std::thread::scope(|scope| {
            let engine = &engine;
            scope.spawn(|| engine.build_gateway());
            for image in images {
                scope.spawn(move || image(engine));
            }
        });
        let names = [
            "WEIDA_PORT",
            "GATEWAY_MQTT_PORT",
            "ADMIN_PORT",
            "MOSQUITTO_PORT",
            "FEED_PORT",
            "RABBITMQ_PORT",
            "RABBITMQ_PAGE_PORT",
            "NATS_PORT",
        ];
        Self {
            engine,
            ports: names.map(|name| (name, free_port())),
        }
    }

    fn port(&self, name: &str) -> String {
        let found = self.ports.iter().find(|(known, _)| *known == name);
        found.unwrap().1.to_string()
    }

    fn compose(&self, arguments: &[&str]) -> bool {
        let docker = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/compose.yaml");
        let venv = std::env::var_os("WEIDA_VENV").expect("WEIDA_VENV is set by compat-tests/run");
        let mut command = Command::new(PathBuf::from(venv).join("bin/podman-compose"));
        command
            .arg("--podman-path")
            .arg(self.engine.podman())
            .arg("-f")
            .arg(docker)
            .args(["--profile", "demo"])
            .args(arguments)
            .envs(
                self.ports
                    .iter()
                    .map(|(name, port)| (name, port.to_string())),
            )
            .stdout(Stdio::null());
        let status = command.status();
        status
            .expect("podman-compose: run compat-tests/install")
            .success()
    }

    /// Polls `probe`, and panics with the gateway's log on timeout.
    fn expect_soon(&self, description: &str, probe: impl FnMut() -> Option<()>) {
        self.expect_within(TIMEOUT, description, probe);
    }

    fn expect_within(&self, time: Duration, description: &str, probe: impl FnMut() -> Option<()>) {
        if poll_blocking(time, probe).is_none() {
            let log = self.engine.logs(GATEWAY);
            panic!("{description} did not happen within {time:?}: {log}");
        }
    }

    /// Returns the value of a series from `/metrics`, which needs no token.
    fn metric(&self, series: &str) -> Option<f64> {
        use std::io::{Read as _, Write as _};
        let address = format!("127.0.0.1:{}", self.port("ADMIN_PORT"));
        let mut stream = std::net::TcpStream::connect(address).ok()?;
        let request = b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        stream.write_all(request).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let line = response.lines().find_map(|line| line.strip_prefix(series));
        line?.trim().parse().ok()
    }
}

impl Drop for Stack {
    fn drop(&mut self) {
        // This is faster than `down`, which stops each container gracefully in turn.
        for rest in ["pod rm --all --force --time 0", "network rm weida_default"] {
            let arguments: Vec<&str> = rest.split(' ').collect();
            let _: Output = self.engine.run("podman", &arguments);
        }
    }
}

/// A client process that is killed when the test ends.
pub(crate) struct Client(pub(crate) Child);

impl Client {
    /// Starts a program with its stdout in the file `output`.
    pub(crate) fn start(program: impl AsRef<OsStr>, arguments: &[&str], output: &Path) -> Self {
        let output = std::fs::File::create(output).unwrap();
        let mut command = Command::new(program);
        let started = command.args(arguments).stdout(output).spawn();
        Self(started.unwrap())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // It may have exited already.
        let _: std::io::Result<()> = self.0.kill();
        let _: std::io::Result<ExitStatus> = self.0.wait();
    }
}

pub(crate) fn python() -> PathBuf {
    PathBuf::from(std::env::var_os("WEIDA_VENV").unwrap()).join("bin/python")
}

/// The topic prefixes of `docker/demo.toml`, each with the expected content type. ZeroMQ has no
/// content type.
const PROTOCOL_PREFIXES: [(&str, &str); 4] = [
    ("over-mqtt", "text/plain"),
    ("over-amqp", "text/plain"),
    ("over-nats", "text/plain"),
    ("over-zeromq", ""),
];

/// The gateway becomes ready before any broker runs. Once the brokers are up, every message
/// published at Mosquitto arrives over every protocol, in order per topic.
#[test]
fn messages_cross_every_protocol() {
    let stack = Stack::new(&[images::mosquitto, images::nats, images::rabbitmq]);
    assert!(stack.compose(&["up", "--detach", "--no-build", "gateway"]));
    stack.expect_soon("ready", || stack.engine.is_healthy(GATEWAY).then_some(()));
    let up =
        |broker: &str| stack.metric(&format!("weida_gateway_broker_up{{broker=\"{broker}\"}}"));
    let brokers = ["mosquitto", "nats", "rabbitmq"];
    assert_eq!(brokers.map(up), [Some(0.0); 3]);

    assert!(stack.compose(&["up", "--detach", "--no-build"]));
    stack.expect_within(BOOT, "a RabbitMQ that has started", || {
        let log = stack.engine.logs("weida_rabbitmq_1");
        log.contains("Server startup complete").then_some(())
    });
    stack.expect_soon("the demo's message over every protocol", || {
        let received = stack.engine.logs(READER);
        let all = PROTOCOL_PREFIXES
            .map(|(prefix, _)| received.contains(&format!("{prefix}/plant/7/temp 21.5")));
        all.iter().all(|found| *found).then_some(())
    });
    let routes = ["clients", "rabbitmq", "nats", "feed"];
    stack.expect_soon("flowing routes", || {
        let flowing = routes.map(|to| {
            let series = format!("route=\"plant-to-{to}\",state=\"flowing\"");
            stack.metric(&format!("weida_gateway_route_state{{{series}}}"))
        });
        (flowing == [Some(1.0); 4]).then_some(())
    });
    assert_eq!(brokers.map(up), [Some(1.0); 3]);
    assert_eq!(stack.engine.inspect(GATEWAY, "RestartCount"), "0");

    assert_every_message_is_forwarded(&stack);
}

fn assert_every_message_is_forwarded(stack: &Stack) {
    const TOPICS: [&str; 4] = ["a", "b", "c", "d"];
    let messages_per_topic: usize = if is_long() { 500 } else { 25 };
    let received = stack.engine.folder().join("heard");
    let listen = "exec CONTAINER mosquitto_sub -h demo-gateway -V 5 -q 1 -t +/plant/# -F %t|%C|%p";
    let listen = listen.replace("CONTAINER", READER);
    let listen: Vec<&str> = listen.split(' ').collect();
    let _listener = Client::start(stack.engine.podman(), &listen, &received);
    // Returns the received content types and payloads by topic.
    let received = || {
        let mut all: BTreeMap<String, Vec<(String, String)>> = BTreeMap::new();
        for line in std::fs::read_to_string(&received).unwrap().lines() {
            let mut parts = line.split('|').map(str::to_owned);
            if let (Some(topic), Some(content_type), Some(text)) =
                (parts.next(), parts.next(), parts.next())
            {
                all.entry(topic).or_default().push((content_type, text));
            }
        }
        all
    };
    stack.expect_soon("a subscriber", || (!received().is_empty()).then_some(()));

    let numbers = stack.engine.folder().join("numbers");
    let lines: String = (0..messages_per_topic)
        .map(|number| format!("{number}\n"))
        .collect();
    std::fs::write(&numbers, lines).unwrap();
    for topic in TOPICS {
        let port = stack.port("MOSQUITTO_PORT");
        let topic = format!("plant/9/{topic}");
        let publish = ["-V", "5", "-p", &port, "-q", "1", "-t", &topic, "-l"];
        let content_type = ["-D", "publish", "content-type", "text/plain"];
        let mut command = Command::new("mosquitto_pub");
        let numbers = std::fs::File::open(&numbers).unwrap();
        let published = command
            .args(publish)
            .args(content_type)
            .stdin(numbers)
            .status();
        assert!(published.unwrap().success());
    }
    let flows = PROTOCOL_PREFIXES
        .iter()
        .flat_map(|protocol| TOPICS.map(|topic| (protocol, topic)));
    for ((prefix, content_type), topic) in flows {
        let full_topic = format!("{prefix}/plant/9/{topic}");
        let expected =
            (0..messages_per_topic).map(|number| ((*content_type).to_owned(), number.to_string()));
        let expected: Vec<_> = expected.collect();
        stack.expect_soon(&format!("every message at {full_topic}"), || {
            let all = received();
            (all.get(&full_topic)?.len() >= messages_per_topic).then_some(())
        });
        assert_eq!(received()[&full_topic], expected, "{full_topic}");
    }
}

/// `docker stop` under load ends the gateway in time, and every acknowledged message reaches the
/// broker.
#[test]
fn stopping_the_container_loses_no_acknowledged_message() {
    const COUNT: usize = 3000;
    let stack = Stack::new(&[images::mosquitto]);
    assert!(stack.compose(&["up", "--detach", "--no-build", "gateway", "mosquitto"]));
    let up = r#"weida_gateway_broker_up{broker="mosquitto"}"#;
    stack.expect_soon("a broker", || (stack.metric(up) == Some(1.0)).then_some(()));

    let received = stack.engine.folder().join("heard");
    let port = stack.port("MOSQUITTO_PORT");
    let subscribe = [
        "-oL",
        "mosquitto_sub",
        "-p",
        &port,
        "-t",
        "cmd/#",
        "-q",
        "1",
        "-d",
    ];
    let _reader = Client::start("stdbuf", &subscribe, &received);
    let received = || std::fs::read_to_string(&received).unwrap();
    stack.expect_soon("a subscriber", || {
        received().contains("Subscribed").then_some(())
    });

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/publish_through.py");
    let acked = stack.engine.folder().join("acked");
    let port = stack.port("GATEWAY_MQTT_PORT");
    let count = COUNT.to_string();
    let publish = [
        script.to_str().unwrap(),
        &port,
        "cmd/7",
        &count,
        "50",
        "writer",
    ];
    let mut writer = Client::start(python(), &publish, &acked);
    let acked = || std::fs::read_to_string(&acked).unwrap().lines().count();
    stack.expect_soon("the first acknowledgements", || {
        (acked() > COUNT / 10).then_some(())
    });

    stack
        .engine
        .run_ok("podman", &["stop", "--time", "10", GATEWAY]);
    let code = stack.engine.inspect(GATEWAY, "State.ExitCode");
    // The code would be 137 if the engine had to kill it.
    assert!(["0", "4"].contains(&&*code), "{code}");
    assert!(acked() < COUNT, "it was stopped in the middle");
    stack.engine.run_ok("podman", &["start", GATEWAY]);

    assert!(writer.0.wait().unwrap().success());
    assert_eq!(acked(), COUNT);
    let expected: BTreeSet<usize> = (0..COUNT).collect();
    stack.expect_soon("every message at the broker", || {
        let numbers = received();
        let numbers = numbers.lines().filter_map(|line| line.parse().ok());
        (numbers.collect::<BTreeSet<usize>>() == expected).then_some(())
    });
}
