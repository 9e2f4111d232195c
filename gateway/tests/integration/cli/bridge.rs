//! Tests of the `bridge` and `check --connect` commands. Another gateway's MQTT listeners act as
//! the brokers.

mod peers;

use std::net::SocketAddr;
use std::path::Path;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weida_testkit::{
    Gateway, Process, Ready, Signal, TIMEOUT, eventually_some, free_address, http_request,
};

use super::{run_gateway, text};

const BINARY: &str = env!("CARGO_BIN_EXE_weida-gateway");
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A gateway that acts as a broker. Its two listeners share their topics.
pub(super) struct Broker {
    public: SocketAddr,
    /// Requires the user `gw` with the password `s3cret`.
    pub(super) private: SocketAddr,
    admin: SocketAddr,
    folder: tempfile::TempDir,
    _process: Process,
}

impl Broker {
    pub(super) async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let public = free_address();
        let private = free_address();
        let admin = free_address();
        let file = format!(
            r##"
credential = [{{ file = "users" }}]
admin = {{ bind = "{admin}", token_file = "token" }}
[[listener]]
name = "public"
protocol = "mqtt"
bind = "{public}"
auth = ["anonymous"]
[[listener]]
name = "private"
protocol = "mqtt"
bind = "{private}"
auth = ["password"]
[[acl]]
principals = ["anonymous", "user:gw"]
publish = ["#"]
subscribe = ["#"]
"##
        );
        std::fs::write(folder.path().join("gateway.toml"), file).unwrap();
        let token = folder.path().join("token");
        std::fs::write(&token, TOKEN).unwrap();
        std::fs::set_permissions(token, std::os::unix::fs::PermissionsExt::from_mode(0o600))
            .unwrap();
        run_gateway(
            folder.path(),
            &["passwd", "--file", "users", "set", "gw"],
            "s3cret\n",
        );
        let process = Process::builder(BINARY)
            .arg("run")
            .current_dir(folder.path())
            .ready(Ready::Line("ready".to_owned()))
            .ready_within(TIMEOUT);
        Self {
            public,
            private,
            admin,
            _process: process.spawn().await.unwrap(),
            folder,
        }
    }

    /// Waits until a client has this many subscriptions.
    async fn wait_for_filters(&self, count: u64) {
        let has_subscribed = || async {
            let response = http_request(self.admin, "GET", "/api/v1/sessions", Some(TOKEN)).await;
            let page: serde_json::Value = serde_json::from_str(&response.unwrap().1).unwrap();
            let mut sessions = page["items"].as_array().unwrap().iter();
            sessions
                .any(|session| session["filters"] == count)
                .then_some(())
        };
        assert!(eventually_some(has_subscribed, TIMEOUT).await.is_some());
    }

    /// Connects an anonymous MQTT 3.1.1 client.
    async fn client(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.public).await.unwrap();
        send(&mut stream, 0x10, b"\x00\x04MQTT\x04\x02\x00\x00\x00\x00").await;
        assert_eq!(receive(&mut stream).await, b"\x00\x00");
        stream
    }
}

async fn send(stream: &mut TcpStream, kind: u8, body: &[u8]) {
    let header = [kind, body.len().try_into().unwrap()];
    stream.write_all(&[&header, body].concat()).await.unwrap();
}

/// Returns the body of the next packet, which must be shorter than 128 bytes.
async fn receive(stream: &mut TcpStream) -> Vec<u8> {
    let header = timeout(TIMEOUT, stream.read_u16()).await.unwrap().unwrap();
    let mut body = vec![0; usize::from(header & 0x7f)];
    stream.read_exact(&mut body).await.unwrap();
    body
}

async fn start_bridge(state: &Path, arguments: &str) -> Process {
    let process = Process::builder(BINARY)
        .arg("bridge")
        .args(arguments.split(' '))
        .env("XDG_STATE_HOME", state)
        .env("WEIDA_FROM_PASSWORD", "s3cret")
        .ready(Ready::Line("is running".to_owned()))
        .ready_within(TIMEOUT);
    process.spawn().await.unwrap()
}

async fn assert_prints(process: &Process, text: &str) {
    let line = process.wait_for_line(text, TIMEOUT).await;
    assert!(
        line.is_some(),
        "{text}: {:?} {:?}",
        process.stdout(),
        process.stderr()
    );
}

#[cfg(feature = "file")]
#[tokio::test(flavor = "multi_thread")]
async fn bridge_writes_files() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let arguments = format!(
        "--from mqtt://{} --topic in/+ --to file://{} --to-topic {{1}}.jsonl",
        broker.public,
        state.path().display()
    );
    let _bridge = start_bridge(state.path(), &arguments).await;
    broker.wait_for_filters(1).await;
    let mut publisher = broker.client().await;
    send(&mut publisher, 0x30, b"\x00\x04in/a21.5").await;
    let read = || async {
        let text = std::fs::read_to_string(state.path().join("a.jsonl")).ok();
        text.filter(|text| text.ends_with("\"payload\":21.5}\n"))
    };
    assert!(eventually_some(read, TIMEOUT).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_forwards_messages_and_resumes_its_session_after_a_restart() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let url = format!("mqtt://gw@{}", broker.private);
    let arguments = format!("--from {url} --topic in/a --topic in/b --to {url} --to-topic out/x");
    let mut publisher = broker.client().await;
    let mut subscriber = broker.client().await;
    send(&mut subscriber, 0x82, b"\x00\x01\x00\x05out/#\x00").await;
    receive(&mut subscriber).await;

    // The second message is published while no bridge is running.
    for topic in ["in/a", "in/b"] {
        let publish = [b"\x00\x04", topic.as_bytes(), b"\x00\x0121.5"].concat();
        if topic == "in/b" {
            send(&mut publisher, 0x32, &publish).await;
        }
        let mut bridge = start_bridge(state.path(), &arguments).await;
        if topic == "in/a" {
            assert_prints(
                &bridge,
                "received 0, delivered 0 (0.0/s), queued 0, dropped 0",
            )
            .await;
            broker.wait_for_filters(2).await;
            send(&mut publisher, 0x32, &publish).await;
        }
        assert_eq!(receive(&mut subscriber).await, b"\x00\x05out/x21.5");
        bridge.signal(Signal::Int).unwrap();
        assert!(bridge.wait(TIMEOUT).await.unwrap().unwrap().success());
        assert_prints(&bridge, "stopped: received 1, delivered 1").await;
        assert_prints(&bridge, "and queues new messages for it").await;
        assert_prints(&bridge, "to end it: mosquitto_sub -h 127.0.0.1 -p ").await;
        assert!(
            ![bridge.stdout(), bridge.stderr()]
                .concat()
                .concat()
                .contains("s3cret")
        );
    }
    let folders = std::fs::read_dir(state.path().join("weida-gateway"));
    assert_eq!(folders.unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_with_a_new_address_names_the_earlier_backlog() {
    let source = Broker::start().await;
    let destination = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let arguments = |to: &str| {
        format!(
            "--from mqtt://{} --topic in --to mqtt://{to}",
            source.public
        )
    };
    let mut first = start_bridge(state.path(), &arguments("127.0.0.1:1")).await;
    source.wait_for_filters(1).await;
    let mut publisher = source.client().await;
    send(&mut publisher, 0x32, b"\x00\x02in\x00\x0121.5").await;
    let folders = std::fs::read_dir(state.path().join("weida-gateway"));
    let earlier = folders.unwrap().next().unwrap().unwrap().path();
    let file = earlier.join("gateway.toml");
    let is_spooled = || async {
        let mut status = std::process::Command::new(BINARY);
        status.arg("--config").arg(&file);
        let status = status.args(["store", "status", "--json"]).output().unwrap();
        text(&status.stdout)
            .contains("\"spooled\": 1")
            .then_some(())
    };
    eventually_some(is_spooled, TIMEOUT).await.unwrap();
    first.signal(Signal::Int).unwrap();
    first.wait(TIMEOUT).await.unwrap().unwrap();

    let moved = arguments(&destination.public.to_string());
    let mut second = start_bridge(state.path(), &moved).await;
    let flag = format!("--data-dir {}", earlier.display());
    assert_prints(&second, "has left 1 undelivered message in").await;
    assert_prints(&second, &flag).await;
    second.signal(Signal::Int).unwrap();
    second.wait(TIMEOUT).await.unwrap().unwrap();

    let mut subscriber = destination.client().await;
    send(&mut subscriber, 0x82, b"\x00\x01\x00\x02in\x00").await;
    receive(&mut subscriber).await;
    let _third = start_bridge(state.path(), &format!("{moved} {flag}")).await;
    assert_eq!(receive(&mut subscriber).await, b"\x00\x02in21.5");
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_file_continues_the_session_of_the_bridge() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let url = format!("mqtt://gw@{}", broker.private);
    let arguments = format!("--from {url} --topic in --to {url} --to-topic out");
    let mut bridge = start_bridge(state.path(), &arguments).await;
    broker.wait_for_filters(1).await;
    bridge.signal(Signal::Int).unwrap();
    bridge.wait(TIMEOUT).await.unwrap().unwrap();
    let mut client = broker.client().await;
    send(&mut client, 0x82, b"\x00\x01\x00\x03out\x00").await;
    receive(&mut client).await;
    send(&mut client, 0x32, b"\x00\x02in\x00\x0121.5").await;
    receive(&mut client).await;

    let printed = std::process::Command::new(BINARY)
        .args(format!("bridge --print --admin 127.0.0.1:0 {arguments}").split(' '))
        .env("XDG_STATE_HOME", state.path())
        .env("WEIDA_FROM_PASSWORD", "s3cret")
        .output();
    let gateway = Gateway::builder().config(text(&printed.unwrap().stdout));
    let _gateway = gateway.env("WEIDA_FROM_PASSWORD", "s3cret").start().await;
    assert_eq!(receive(&mut client).await, b"\x00\x03out21.5");
}

#[tokio::test(flavor = "multi_thread")]
async fn remedy_of_a_bridge_can_be_pasted() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let url = format!("mqtt://{}", broker.public);
    let arguments = format!("--from {url} --topic +/a --to {url} --to-topic out/{{json.id}}");
    let bridge = start_bridge(&state.path().join("a b"), &arguments).await;
    broker.wait_for_filters(1).await;
    let mut client = broker.client().await;
    send(&mut client, 0x32, b"\x00\x03x/a\x00\x0121.5").await;

    let line = bridge
        .wait_for_line("routes dead list", TIMEOUT)
        .await
        .unwrap();
    let command = line.split('`').find(|part| part.contains("dead list"));
    let pasted = std::process::Command::new("/bin/sh")
        .args(["-c", command.unwrap()])
        .env("PATH", Path::new(BINARY).parent().unwrap())
        .output()
        .unwrap();
    assert!(text(&pasted.stdout).contains("x/a"), "{line}: {pasted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bridges_run_concurrently_and_report_why_a_broker_is_disconnected() {
    let state = tempfile::tempdir().unwrap();
    let arguments =
        |topic| format!("--from mqtt://127.0.0.1:1 --topic {topic} --to nats://127.0.0.1:1");
    let first = start_bridge(state.path(), &arguments("a")).await;
    let mut second = start_bridge(state.path(), &arguments("b")).await;
    assert_prints(
        &first,
        "dropped 0; mqtt://127.0.0.1:1: the server cannot be reached",
    )
    .await;
    second.signal(Signal::Hup).unwrap();
    assert!(second.wait(TIMEOUT).await.unwrap().unwrap().success());

    let duplicate = std::process::Command::new(BINARY)
        .arg("bridge")
        .args(arguments("a").split(' '))
        .env("XDG_STATE_HOME", state.path())
        .output();
    assert!(text(&duplicate.unwrap().stderr).contains("another bridge"));
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_under_systemd_keeps_the_state_that_it_has_elsewhere() {
    let home = tempfile::tempdir().unwrap();
    let service = tempfile::tempdir().unwrap();
    let arguments =
        |topic| format!("--from mqtt://127.0.0.1:1 --topic {topic} --to nats://127.0.0.1:1");
    let mut first = start_bridge(home.path(), &arguments("old")).await;
    first.signal(Signal::Int).unwrap();
    first.wait(TIMEOUT).await.unwrap().unwrap();
    for (topic, folders) in [("old", 0), ("new", 1)] {
        let process = Process::builder(BINARY)
            .arg("bridge")
            .args(arguments(topic).split(' '))
            .env("XDG_STATE_HOME", home.path())
            .env("STATE_DIRECTORY", service.path())
            .ready(Ready::Line("is running".to_owned()))
            .ready_within(TIMEOUT);
        let _bridge = process.spawn().await.unwrap();
        let found = std::fs::read_dir(service.path()).unwrap().count();
        assert_eq!(found, folders, "{topic}");
    }
}

/// A read-only volume cannot have the socket.
#[tokio::test(flavor = "multi_thread")]
async fn bridge_in_the_image_listens_on_loopback_and_is_healthy_without_its_admin_socket() {
    let volume = tempfile::tempdir().unwrap();
    let runtime = tempfile::tempdir().unwrap();
    let process = Process::builder(BINARY)
        .args("bridge --from mqtt://127.0.0.1:1 --topic a --to nats://127.0.0.1:1".split(' '))
        .env("WEIDA_GATEWAY_IMAGE", "image")
        .env("RUNTIME_DIRECTORY", runtime.path())
        .env("STATE_DIRECTORY", volume.path())
        .ready(Ready::Line("is running".to_owned()))
        .ready_within(TIMEOUT);
    let bridge = process.spawn().await.unwrap();
    let folder = std::fs::read_dir(volume.path()).unwrap().next().unwrap();
    let folder = folder.unwrap().path();
    let token = folder.join("admin_token");
    assert_prints(&bridge, &format!("Token in   {}", token.display())).await;
    let address = std::fs::read_to_string(runtime.path().join("weida-gateway.address")).unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    std::fs::remove_file(folder.join("admin.sock")).unwrap();
    let check = std::process::Command::new(BINARY)
        .args(["status", "--ready"])
        .env("WEIDA_GATEWAY_IMAGE", "image")
        .env("RUNTIME_DIRECTORY", runtime.path())
        .output()
        .unwrap();
    assert!(check.status.success(), "{check:?}");
}

/// Replaces `KEY` with a fingerprint that no peer has.
fn with_key(arguments: &str) -> String {
    arguments.replace("KEY", &format!("sha256:{}", "ab".repeat(32)))
}

#[test]
fn printed_file_passes_check() {
    let folder = tempfile::tempdir().unwrap();
    let sources = [
        "mqtt://a --topic plant/# --topic site/+",
        "amqp://localhost/prod --from-queue orders",
        "amqp://localhost --topic plant.#",
        "amqp10://a --from-queue /queues/orders",
        "nats://a --topic plant.>",
        "nats://a --from-stream PLANT",
        "tcp://a:5556",
        "weida://KEY@a/plant",
        "weida://KEY@[::1]:1/plant --topic a.# --topic b.*",
        "/orders",
    ];
    let sinks = [
        "mqtts://b --to-topic site/{topic}",
        "amqp://localhost:1",
        "amqp://localhost:1 --to-queue readings",
        "amqp10://b --to-queue /queues/readings",
        "nats://b --to-stream PLANT",
        "tcp://b:5556",
        "weida://KEY@b/readings --to-topic site.{topic}",
        "/plant",
        "/plant --weida 0.0.0.0:7000",
    ];
    let from = sources.map(|source| format!("--from {source} --to mqtt://b"));
    let to = sinks.map(|sink| format!("--from mqtt://a --topic plant/# --to {sink}"));
    for arguments in from.iter().chain(&to) {
        let arguments = with_key(arguments);
        let words: Vec<_> = ["bridge", "--print"]
            .into_iter()
            .chain(arguments.split(' '))
            .collect();
        let printed = run_gateway(folder.path(), &words, "");
        assert!(
            printed.status.success(),
            "{arguments}: {}",
            text(&printed.stderr)
        );
        std::fs::write(folder.path().join("gateway.toml"), printed.stdout).unwrap();
        let checked = run_gateway(folder.path(), &["check", "--strict"], "");
        assert!(
            checked.status.success(),
            "{arguments}: {}",
            text(&checked.stderr)
        );
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}

#[test]
fn errors_name_the_flag_and_never_the_password() {
    let folder = tempfile::tempdir().unwrap();
    for (arguments, code, expected) in [
        ("--from mqtt://a --to nats://b", 2, "needs --topic"),
        ("--from tcp://a:1883 --to nats://b", 2, "use `mqtt://a`"),
        ("--from tls://a:8883 --to nats://b", 2, "use `mqtts://a`"),
        (
            "--from nats://a --topic a,b --to mqtt://b",
            0,
            "repeat --topic",
        ),
        (
            "--from amqp10://a --from-queue q --to mqtt://b",
            0,
            "queue = \"q\"",
        ),
        (
            "--from amqp10://a --from-queue /q --to mqtt://b",
            0,
            "address = \"/q\"",
        ),
        (
            "--from http://u:s3cret@a --to nats://b",
            2,
            "--from ...@a: the gateway does not read from an HTTP server",
        ),
        (
            "--from mqtt://a --topic a --to https://u@b/in/a@b?k=1 --to-topic /{topic}",
            0,
            "url = \"https://b/in/a@b?k=1\"\nusername = \"u\"",
        ),
        (
            "--from mqtt://a --topic a --to https://b/s3cret --to-queue q",
            2,
            "does not apply to the HTTP server at https://b/***",
        ),
        (
            "--from mqtt://a --topic a --to mqtt://b --to-queue q",
            2,
            "use --to-topic",
        ),
        (
            "--from mqtt://a --topic a/#/b --to nats://b",
            3,
            "error: --topic: ",
        ),
        (
            "--from mqtt://a --topic a --to nats://b --to-topic {x}",
            3,
            "error: --to-topic: ",
        ),
        (
            "--from mqtt://a --topic plant.> --to nats://b",
            0,
            "warning: --topic: ",
        ),
        (
            "--from mqtt://a --topic a --to nats://u@b",
            3,
            "--allow-plaintext-password",
        ),
        (
            "--from mqtt://a --topic a --to tls://u@b",
            0,
            "from WEIDA_TO_PASSWORD",
        ),
        (
            "--from mqtt://u:s3cret@a --topic a --to nats://b",
            2,
            "put it in the variable WEIDA_FROM_PASSWORD",
        ),
        (
            "--from /a --to https://u:s3cret@b/in",
            2,
            "put it in the variable WEIDA_TO_PASSWORD",
        ),
        (
            "--from /a --to tls://u@b",
            0,
            "principals = [\"peer:sha256:",
        ),
        (
            "--from /a --to https://b/hook?key=1",
            0,
            "principals = [\"peer:sha256:",
        ),
        (
            "--from weida://KEY@a/b --to /b",
            0,
            "principals = [\"peer:sha256:",
        ),
        (
            "--from /a --to amqps://b/prod",
            0,
            "principals = [\"anonymous",
        ),
        ("--from /a --to weida://b/in", 2, "lacks the fingerprint"),
        ("--from /a --to weida://sha256:ab@b/in", 2, "64 digits"),
        (
            "--from /a --to weida://u:s3cret@b/in",
            2,
            "invalid weida URL",
        ),
        ("--from weida://KEY@a --to /b", 2, "HOST[:PORT]/PATH"),
        ("--from /a --to plant", 2, "or `/PATH`"),
        ("--from /a --to /b --to-queue q", 2, "--to-queue does not"),
        ("--from /a --to /b --from-user u", 2, "--from-user does not"),
        ("--from /a --to /{topic}", 3, "error: --to: "),
        ("--from /a --to nats://u@b", 3, "error: --to"),
        (
            "--from weida://KEY@a/b --topic a.#.b --to nats://b",
            3,
            "error: --topic: ",
        ),
        (
            "--from tcp://a:1 --to nats://b --weida 127.0.0.1:1",
            2,
            "--weida needs a path",
        ),
    ] {
        let arguments = with_key(arguments);
        let output = std::process::Command::new(BINARY)
            .args(["bridge", "--print"])
            .args(arguments.split(' '))
            .env("XDG_STATE_HOME", folder.path())
            .env("WEIDA_TO_PASSWORD", "s3cret")
            .output()
            .unwrap();
        let messages = [text(&output.stdout), text(&output.stderr)].concat();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {messages}");
        assert!(
            messages.contains(expected) && !messages.contains("s3cret"),
            "{messages}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_connect_reports_every_broker_and_fails_if_one_fails() {
    let broker = Broker::start().await;
    let folder = tempfile::tempdir().unwrap();
    let table = |name, address| format!("[[broker]]\nname = '{name}'\nurl = 'mqtt://{address}'\n");
    let file = table("closed", broker.private) + &table("open", broker.public);
    std::fs::write(folder.path().join("gateway.toml"), file).unwrap();
    let output = run_gateway(folder.path(), &["check", "--connect"], "");
    assert_eq!(output.status.code(), Some(6));
    assert!(text(&output.stdout).contains("broker open: connected"));
    assert!(text(&output.stderr).contains("error: broker closed: "));
}

#[tokio::test(flavor = "multi_thread")]
async fn check_diff_uses_the_configured_token() {
    let broker = Broker::start().await;
    let url = format!("http://{}", broker.admin);
    let output = run_gateway(broker.folder.path(), &["check", "--diff", &url], "");
    assert!(
        text(&output.stdout).contains("no changes"),
        "{}",
        text(&output.stderr)
    );
}
