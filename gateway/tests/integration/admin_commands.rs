//! End-to-end tests of the CLI commands that use the admin API of a running gateway.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use weida_testkit::gateway::GatewayBuilder;
use weida_testkit::{Gateway, TIMEOUT, eventually, free_address};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A route that dead-letters every message, because nothing subscribes to its destination.
const ROUTE: &str = r#"
[[route]]
name = "up"
from = { listener = "devices", topic = "plant/#" }
to = { listener = "devices", topic = "site/{topic}" }
on_unroutable = "dead-letter"
"#;

/// Runs commands against a gateway.
struct Operator {
    builder: GatewayBuilder,
    admin: SocketAddr,
    listener: SocketAddr,
    gateway: Option<Gateway>,
}

impl Operator {
    async fn start(tables: &str) -> Self {
        let mut gateway = Self {
            builder: Gateway::builder().env("TOKEN", TOKEN).grace(Duration::ZERO),
            admin: free_address(),
            listener: free_address(),
            gateway: None,
        };
        gateway.configure(tables);
        gateway.restart().await;
        gateway
    }

    fn configure(&self, tables: &str) {
        let Self {
            admin, listener, ..
        } = self;
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[admin]
bind = "{admin}"
token_env = "TOKEN"
[[listener]]
name = "devices"
protocol = "mqtt"
bind = "{listener}"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
{tables}"##
        );
        std::fs::write(self.builder.path("gateway.toml"), text).unwrap();
    }

    async fn restart(&mut self) {
        self.kill();
        self.gateway = Some(self.builder.start().await);
        assert!(eventually(|| self.run("status --ready").0 == 0, TIMEOUT).await);
    }

    fn kill(&mut self) {
        if let Some(mut gateway) = self.gateway.take() {
            gateway.process.kill().unwrap();
        }
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = self.builder.command(arguments);
        command.env_clear().env("TOKEN", TOKEN);
        command
    }

    /// Returns the exit code of a command, and its stdout followed by its stderr.
    fn run(&self, arguments: &str) -> (i32, String) {
        let output = self.command(arguments).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat());
        (output.status.code().unwrap(), text.unwrap())
    }

    #[track_caller]
    fn assert_output(&self, arguments: &str, code: i32, phrase: &str) {
        let (actual, text) = self.run(arguments);
        assert!(actual == code && text.contains(phrase), "{actual}: {text}");
    }

    fn json(&self, arguments: &str) -> Value {
        let output = self.command(arguments).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// Connects an MQTT 3.1.1 client with the ID `sensor`.
    fn connect(&self) -> TcpStream {
        let mut client = TcpStream::connect(self.listener).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_response(
            &mut client,
            b"\x10\x12\x00\x04MQTT\x04\x02\x00\x3c\x00\x06sensor",
            [0x20, 2, 0, 0],
        );
        client
    }
}

fn assert_response(client: &mut TcpStream, packet: &[u8], expected: [u8; 4]) {
    client.write_all(packet).unwrap();
    let mut response = [0; 4];
    client.read_exact(&mut response).unwrap();
    assert_eq!(response, expected);
}

#[tokio::test]
async fn reload_prints_the_changes_or_the_errors() {
    let gateway = Operator::start("").await;
    gateway.assert_output("reload", 0, "no changes; configuration 1 remains active");
    gateway.configure(ROUTE);
    gateway.assert_output("reload", 0, "route.up.from.topic: set to \"plant/#\"");
    gateway.configure(&format!("{ROUTE}max_in_flihgt = 4"));
    let (code, text) = gateway.run("reload");
    assert_eq!(code, 3, "{text}");
    for phrase in [
        "gateway.toml:22:1: error[E003]",
        "`max_in_flight`",
        "remains active",
    ] {
        assert!(text.contains(phrase), "{text}");
    }
    gateway.assert_output("routes list", 0, "up     idle");
}

#[tokio::test]
async fn reload_prints_a_syntax_error_that_hides_the_socket_and_the_token() {
    let gateway = Operator::start("").await;
    let text = format!("[admin]\nbind = '{}'\n[[route]\n", gateway.admin);
    std::fs::write(gateway.builder.path("gateway.toml"), text).unwrap();
    gateway.assert_output("reload", 3, "gateway.toml:3:");
}

#[tokio::test]
async fn reload_prints_the_warnings_of_the_new_configuration() {
    let gateway = Operator::start("").await;
    gateway.configure(&format!("{ROUTE}idempotent = true"));
    gateway.assert_output("reload", 0, "the route carries no requests");
}

#[tokio::test]
async fn routes_show_has_the_definition_and_disabled_routes_are_listed() {
    let gateway = Operator::start(ROUTE).await;
    let definition = &gateway.json("routes show up")["definition"];
    assert_eq!(definition["from"]["topic"], "plant/#");
    assert_eq!(definition["to"]["topic"], "site/{topic}");
    assert_eq!(definition["on_unroutable"], "dead-letter");
    gateway.configure(&format!("{ROUTE}enabled = false"));
    gateway.assert_output("reload", 0, "route.up.enabled");
    gateway.assert_output("routes list", 0, "up     disabled");
    gateway.assert_output("routes pause up", 1, "route is disabled");
}

#[tokio::test]
async fn expressions_are_tested_step_by_step_and_applied_to_clients() {
    let route = ROUTE.replace("{topic}", "{json.id}");
    let gateway = Operator::start(&format!(
        "{route}when = 'json.t > 30'\ntransform = 'json.t + 0.5'"
    ))
    .await;
    let result = gateway.json(r#"routes test --running --json up -t plant/a -m {"id":"x","t":31}"#);
    let steps = result["steps"].as_array().unwrap().iter();
    let values: Vec<_> = steps.map(|step| step["value"].as_str().unwrap()).collect();
    assert_eq!(values, ["true", "\"x\"", "31.5"]);
    assert_eq!([&result["name"], &result["payload"]], ["site/x", "31.5"]);
    gateway.assert_output(
        r#"routes test up -t plant/a -m {"t":31}"#,
        1,
        "has no field",
    );

    let mut publisher = gateway.connect();
    let mut received = [0; 29];
    let subscribe = b"\x82\x0b\x00\x01\x00\x06site/#\x00";
    assert_response(&mut publisher, subscribe, [0x90, 3, 0, 1]);
    for payload in [
        r#"{"id":"x","t":29}"#,
        r#"{"id":"y","t":31}"#,
        r#"{"id":"z","t":32}"#,
    ] {
        let packet = [b"\x30\x1a\x00\x07plant/a", payload.as_bytes()].concat();
        publisher.write_all(&packet).unwrap();
    }
    publisher.read_exact(&mut received).unwrap();
    assert_eq!(
        &received,
        b"\x00\x30\x0c\x00\x06site/y31.5\x30\x0c\x00\x06site/z32.5"
    );
}

#[tokio::test]
async fn part_of_a_message_cannot_reach_a_denied_topic() {
    let route = ROUTE.replace("{topic}", "{json.id}");
    let deny = "[[acl]]\nprincipals = ['anonymous']\ndeny_publish = ['site/admin']";
    let gateway = Operator::start(&format!("{route}split = 'json'\n{deny}")).await;
    let mut client = gateway.connect();
    let mut received = [0; 21];
    let subscribe = b"\x82\x0b\x00\x01\x00\x06site/#\x00";
    assert_response(&mut client, subscribe, [0x90, 3, 0, 1]);
    let publish = b"\x30\x24\x00\x07plant/a[{\"id\":\"admin\"},{\"id\":\"y\"}]";
    client.write_all(publish).unwrap();
    client.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"\x00\x30\x12\x00\x06site/y{\"id\":\"y\"}");
}

#[tokio::test]
async fn disabled_route_shows_its_stored_messages() {
    let mut gateway = Operator::start(ROUTE).await;
    let publish = b"\x32\x0c\x00\x07plant/a\x00\x01x";
    assert_response(&mut gateway.connect(), publish, [0x40, 2, 0, 1]);
    gateway.configure(&format!("{ROUTE}enabled = false"));
    gateway.restart().await;
    gateway.assert_output("routes show up", 0, "is disabled and holds 1 messages");
}

#[tokio::test]
async fn publish_reports_the_outcome_of_a_message() {
    let gateway = Operator::start(&format!("{ROUTE}overflow = 'block'")).await;
    gateway.assert_output(
        "publish up --topic plant/a --wait 15s",
        1,
        "dead-lettered (unroutable)",
    );
    gateway.assert_output("publish up --topic office/a", 1, "plant/#");
    gateway.assert_output("publish up --topic plant/+", 1, "invalid topic");
    let mut client = gateway.connect();
    let subscribe = b"\x82\x0b\x00\x01\x00\x06site/#\x00";
    assert_response(&mut client, subscribe, [0x90, 3, 0, 1]);
    std::fs::write(gateway.builder.path("binary"), b"\xff\x00").unwrap();
    gateway.assert_output(
        "publish up -t plant/a --payload binary --wait 15s",
        0,
        "delivered",
    );
    let mut received = [0; 19];
    client.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"\x00\x30\x10\x00\x0csite/plant/a\xff\x00");

    let number = &gateway.json("sessions --json")["sessions"][0]["number"];
    let mut stream = TcpStream::connect(gateway.admin).unwrap();
    let path = format!("/api/v1/sessions/{number}/subscriptions");
    let request = format!("GET {path} HTTP/1.0\r\nauthorization: Bearer {TOKEN}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.contains(r#"[{"filter":"site/#"}]"#), "{response}");
}

#[tokio::test]
async fn publish_tells_the_spool_from_the_destination() {
    let tables = format!(
        r#"
[[broker]]
name = "down"
url = "mqtt://{}"
[[route]]
name = "up"
from = {{ listener = "devices", topic = "plant/#" }}
to = {{ broker = "down" }}
overflow = "spill"
"#,
        free_address()
    );
    let gateway = Operator::start(&tables).await;
    gateway.assert_output("publish up --topic plant/a --wait 15s", 0, "#1 spooled");
}

#[tokio::test]
async fn tap_continues_after_a_reload_and_ends_with_its_route() {
    let gateway = Operator::start(&format!("{ROUTE}overflow = 'block'")).await;
    let mut command = gateway.command("tap up --topic plant/a");
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tap = command.spawn().unwrap();
    let mut messages = BufReader::new(tap.stdout.take().unwrap()).lines();
    let mut notes = BufReader::new(tap.stderr.take().unwrap()).lines();
    let expect = |lines: &mut dyn Iterator<Item = std::io::Result<String>>, phrase| {
        let mut lines = lines.map(Result::unwrap);
        assert!(lines.any(|line| line.contains(phrase)), "{phrase}");
    };
    expect(&mut notes, "tapping up");
    let publish = b"\x32\x0c\x00\x07plant/a\x00\x01\x1b";
    let mut client = gateway.connect();
    assert_response(&mut client, publish, [0x40, 2, 0, 1]);
    for phrase in ["#1 dead-lettered", "sensor", r"\u{1b}", "site/plant/a"] {
        expect(&mut messages, phrase);
    }

    gateway.configure(&(ROUTE.replace("site/", "hall/") + "overflow = 'block'"));
    gateway.assert_output("reload", 0, "route.up");
    expect(&mut notes, "reloaded");
    expect(&mut notes, "tapping up");
    assert_response(&mut client, publish, [0x40, 2, 0, 1]);
    expect(&mut messages, "hall/plant/a");

    gateway.configure("");
    gateway.assert_output("reload", 0, "route.up");
    expect(&mut notes, "unknown route");
    assert_eq!(tap.wait().unwrap().code(), Some(1));
}

#[tokio::test]
async fn sessions_lists_and_disconnects_clients() {
    let gateway = Operator::start("").await;
    gateway.assert_output("sessions", 0, "no sessions");
    for noun in ["sessions", "bans", "sites"] {
        let listed = gateway.json(&format!("{noun} list --json"));
        assert_eq!(listed, gateway.json(&format!("{noun} --json")));
    }
    let mut client = gateway.connect();
    gateway.assert_output("sessions --listener devices", 0, "sensor     anonymous");
    gateway.assert_output("sessions list --listener device", 1, "unknown listener");
    let session = &gateway.json("sessions --format json")["sessions"][0];
    assert_eq!(session["protocol"], "mqtt");
    gateway.assert_output(
        &format!("sessions end {}", session["number"]),
        0,
        "disconnected",
    );
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), 0);
    gateway.assert_output("sessions end 1", 1, "unknown session");
}

#[tokio::test]
async fn purge_of_absent_sessions_spares_connected_clients() {
    let gateway = Operator::start(ROUTE).await;
    let ends = "devices plant/# → devices site/{topic}";
    for command in ["status", "routes list", "check"] {
        gateway.assert_output(command, 0, ends);
    }
    let _connected = gateway.connect();
    let mut tool = TcpStream::connect(gateway.listener).unwrap();
    let persistent = b"\x10\x10\x00\x04MQTT\x04\x00\x00\x3c\x00\x04tool";
    assert_response(&mut tool, persistent, [0x20, 2, 0, 0]);
    drop(tool);
    let first = || gateway.json("sessions --sort absence --json")["sessions"][0].take();
    assert!(eventually(|| first()["absent_seconds"].is_u64(), TIMEOUT).await);
    assert_eq!(first()["unproved_id"], "tool");

    gateway.assert_output("sessions --absent 30d", 0, "no sessions");
    gateway.assert_output("sessions purge", 2, "PRINCIPAL");
    gateway.assert_output(
        "sessions --listener other purge --absent 0s",
        2,
        "every listener",
    );
    for (arguments, count) in [
        ("purge --absent 30d", 0),
        ("--absent 30d purge anonymous", 0),
        ("purge user:ann --absent 0s", 0),
        ("purge --absent 0s", 1),
    ] {
        let deleted = format!("sessions deleted: {count}");
        gateway.assert_output(&format!("sessions {arguments}"), 0, &deleted);
    }
    assert_eq!(first()["unproved_id"], "sensor");
}

#[tokio::test]
async fn absent_client_is_listed_at_its_listener_also_after_a_restart() {
    let mut gateway = Operator::start("").await;
    let mut tool = TcpStream::connect(gateway.listener).unwrap();
    let persistent = b"\x10\x10\x00\x04MQTT\x04\x00\x00\x3c\x00\x04tool";
    assert_response(&mut tool, persistent, [0x20, 2, 0, 0]);
    drop(tool);
    let is_listed = |gateway: &Operator| {
        let listed = gateway.json("sessions --listener devices --absent 0s --json");
        listed["sessions"][0]["unproved_id"] == "tool"
    };
    assert!(eventually(|| is_listed(&gateway), TIMEOUT).await);

    gateway.restart().await;
    assert!(is_listed(&gateway));
}

#[tokio::test]
async fn stored_dead_letters_show_after_a_restart_and_belong_to_their_route() {
    let mut gateway = Operator::start(&format!("{ROUTE}overflow = 'block'")).await;
    assert_response(
        &mut gateway.connect(),
        b"\x32\x0c\x00\x07plant/a\x00\x01x",
        [0x40, 2, 0, 1],
    );
    gateway.restart().await;
    assert!(!gateway.run("status").1.contains("dead lettered"));
    gateway.assert_output("status", 0, "stored dead letters 1");
    gateway.assert_output(
        "routes dead discard other --id up.0",
        2,
        "belongs to the route \"up\"",
    );
    gateway.assert_output("routes dead discard up --id up.0", 0, "1 message discarded");
}

#[tokio::test]
async fn probes_and_metrics_need_no_token() {
    let gateway = Operator::start("").await;
    for (path, status) in [
        ("/metrics", 200),
        ("/livez", 200),
        ("/readyz", 200),
        ("/api/v1/status", 401),
    ] {
        let mut stream = TcpStream::connect(gateway.admin).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{path}: {response}"
        );
    }
    let url = format!("--url http://{}", gateway.admin);
    gateway.assert_output(&format!("sessions {url}"), 1, "token required");
    std::fs::write(gateway.builder.path("token"), TOKEN).unwrap();
    gateway.assert_output(
        &format!("sessions {url} --token-file token"),
        0,
        "no sessions",
    );
}
