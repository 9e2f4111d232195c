//! End-to-end tests of the `quickstart` command and its demo.

use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use weida_testkit::gateway::GatewayBuilder;
use weida_testkit::{Gateway, Process, Signal, block_on, wait_for};

/// The time limit for starting or stopping the gateway on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);
const PORTS: [&str; 6] = [
    "--mqtt",
    "127.0.0.1:0",
    "--weida",
    "127.0.0.1:0",
    "--admin",
    "127.0.0.1:0",
];

/// A `quickstart` process, whose standard output is read line by line.
struct Quickstart {
    process: Process,
    lines_read: usize,
}

impl Quickstart {
    fn start(arguments: &[&str]) -> Self {
        Self::start_with(&Gateway::builder().arguments(arguments))
    }

    fn start_with(builder: &GatewayBuilder) -> Self {
        let process = block_on(builder.process().spawn()).expect("the binary starts");
        Self {
            process,
            lines_read: 0,
        }
    }

    async fn line(&mut self) -> String {
        wait_for("a line", || self.process.stdout().len() > self.lines_read).await;
        let line = self.process.stdout().swap_remove(self.lines_read);
        self.lines_read += 1;
        line
    }

    async fn json(&mut self) -> Value {
        serde_json::from_str(&self.line().await).expect("a line of JSON")
    }

    /// Sends SIGTERM and waits for the process to exit.
    async fn stop(mut self) -> ExitStatus {
        self.signal(Signal::Term);
        self.wait().await
    }

    /// Waits for the process to exit, and returns its exit code and its stderr.
    async fn output(mut self) -> (Option<i32>, String) {
        let code = self.wait().await.code();
        let lines = self.process.stderr().into_iter();
        (code, lines.map(|line| line + "\n").collect())
    }

    fn signal(&mut self, signal: Signal) {
        self.process.signal(signal).expect("the process is running");
    }

    async fn wait(&mut self) -> ExitStatus {
        self.process
            .wait(TIMEOUT)
            .await
            .unwrap()
            .expect("the gateway ends")
    }
}

fn quickstart<'a>(folder: &'a Path, more: &[&'a str]) -> Vec<&'a str> {
    let folder = folder.to_str().expect("temporary folders are UTF-8");
    [&["quickstart", "--data-dir", folder], &PORTS[..], more].concat()
}

async fn status(url: &str, flag: &str) -> Option<i32> {
    let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(["status", "--url", url, flag])
        .output()
        .await
        .expect("the binary starts");
    output.status.code()
}

#[tokio::test]
async fn demo_sends_a_message_each_way_and_stops_cleanly() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut gateway = Quickstart::start(&quickstart(&data, &["--json", "--demo"]));
    let line = gateway.json().await;
    assert_eq!(line["schema"], 1);
    let fingerprint = line["fingerprint"].as_str().unwrap();
    assert!(
        line["weida"]
            .as_str()
            .unwrap()
            .starts_with(&format!("weida://{fingerprint}@127.0.0.1:"))
    );
    assert_ne!(line["mqtt"], "127.0.0.1:0");
    let demo = line["demo"].as_array().unwrap();
    let flows: Vec<(&str, &str, &str)> = demo
        .iter()
        .map(|flow| {
            (
                flow["sent"].as_str().unwrap(),
                flow["arrived"].as_str().unwrap(),
                flow["payload"].as_str().unwrap(),
            )
        })
        .collect();
    assert_eq!(
        flows,
        // To and from weida, to and from AMQP 1.0, to ZeroMQ.
        [
            ("plant/demo/temp", "plant.demo.temp", "21.5"),
            ("valves.7.set", "valves/7/set", "21.5"),
            ("jobs/press-7", "jobs.press-7", "21.5"),
            ("heaters.7.set", "heaters/7/set", "21.5"),
            ("prices/copper", "prices.copper", "21.5"),
        ]
    );

    let admin = line["admin"].as_str().unwrap();
    assert_eq!(
        (
            status(admin, "--ready").await,
            status(admin, "--live").await
        ),
        (Some(0), Some(0))
    );
    assert_eq!(status(admin, "--json").await, Some(0));
    let key = std::fs::metadata(data.join("identity.key")).unwrap();
    assert_eq!(
        std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777,
        0o600
    );

    assert_eq!(gateway.stop().await.code(), Some(0));
    assert_eq!(status(admin, "--ready").await, Some(7));

    // A restart in the same folder keeps the identity.
    let mut again = Quickstart::start(&quickstart(&data, &["--json"]));
    assert_eq!(again.json().await["fingerprint"], fingerprint);
    assert_eq!(again.stop().await.code(), Some(0));
}

#[tokio::test]
async fn quickstart_prints_commands_to_try() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &[]));
    let mut text = String::new();
    while !text.contains("weida send --topic") {
        text += &gateway.line().await;
        text.push('\n');
    }
    for command in [
        "weida sub --filter 'plant.#' 'weida://sha256:",
        "mosquitto_pub -h 127.0.0.1 -p ",
        "mosquitto_sub ",
    ] {
        assert!(text.contains(command), "{text}");
    }
    assert_eq!(gateway.stop().await.code(), Some(0));
}

#[tokio::test]
async fn address_flag_that_conflicts_with_an_edited_file_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--json"]));
    gateway.json().await;
    assert_eq!(gateway.stop().await.code(), Some(0));
    edit(folder.path(), &[("1MiB", "2MiB")]);
    let data = folder.path().to_str().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(["quickstart", "--data-dir", data, "--mqtt", "127.0.0.1:1"])
        .output()
        .await
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("--mqtt conflicts with") && stderr.contains("(127.0.0.1:0)"),
        "{stderr}"
    );
}

#[tokio::test]
async fn port_in_use_is_reported_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--json"]));
    gateway.json().await;
    assert_eq!(gateway.stop().await.code(), Some(0));
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap().to_string();
    let file = folder.path().join("gateway.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let (before, admin) = text.split_once("[admin]").unwrap();
    let admin = admin.replacen("127.0.0.1:0", &taken, 1);
    std::fs::write(&file, format!("{before}[admin]{admin}")).unwrap();
    let data = folder.path().to_str().unwrap();
    let file = file.to_str().unwrap();
    for (arguments, advice) in [
        (["quickstart", "--data-dir", data], "delete the file"),
        (["run", "--config", file], "another weida-gateway"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(arguments)
            .env_remove("WEIDA_GATEWAY_CONFIG")
            .kill_on_drop(true)
            .output();
        let output = timeout(TIMEOUT, output).await.expect("it ends").unwrap();
        let messages = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        assert_eq!(output.status.code(), Some(1), "{messages}");
        assert!(
            messages.contains(&taken) && messages.contains(advice),
            "{messages}"
        );
    }
}

/// Applies replacements to the generated configuration.
fn edit(folder: &Path, replacements: &[(&str, &str)]) {
    let file = folder.join("gateway.toml");
    let mut text = std::fs::read_to_string(&file).expect("the file exists");
    for (old, new) in replacements {
        assert!(text.contains(old), "no {old:?} in {text}");
        text = text.replace(old, new);
    }
    std::fs::write(file, text).expect("the file is writable");
}

/// A client of the admin API.
struct Api {
    address: String,
    /// An `Authorization` header line, or nothing.
    authorization: String,
}

impl Api {
    /// Starts `quickstart` with text output, as a user does, and with stderr piped.
    async fn start(folder: &Path, more: &[&str]) -> (Quickstart, Self) {
        let mut gateway = Quickstart::start(&quickstart(folder, more));
        loop {
            if let Some((_, address)) = gateway.line().await.split_once("http://") {
                let address = address.trim_end_matches('/').to_owned();
                return (
                    gateway,
                    Self {
                        address,
                        authorization: String::new(),
                    },
                );
            }
        }
    }

    async fn send(&self, method: &str, path: &str, headers: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address)
            .await
            .expect("the API listens");
        let request = format!(
            "{method} /api/v1/{path} HTTP/1.0\r\n{}{headers}\r\n\r\n",
            self.authorization
        );
        stream
            .write_all(request.as_bytes())
            .await
            .expect("the request is sent");
        stream
    }

    /// Returns the status code and the body.
    async fn request(&self, method: &str, path: &str, headers: &str) -> (String, Value) {
        let mut stream = self.send(method, path, headers).await;
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .await
            .expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").expect("a body");
        (
            head[9..12].to_owned(),
            serde_json::from_str(body).expect("JSON"),
        )
    }

    /// The headers that a browser sends for the dashboard.
    fn same_origin(&self) -> String {
        format!(
            "Host: {0}\r\nOrigin: http://{0}\r\nSec-Fetch-Site: same-origin",
            self.address
        )
    }

    async fn call(&self, method: &str, path: &str) -> Value {
        let (status, body) = self.request(method, path, &self.same_origin()).await;
        assert_eq!(status, "200", "{method} {path}: {body}");
        body
    }

    async fn list(&self, path: &str) -> Vec<Value> {
        let page = self.call("GET", path).await;
        page["items"].as_array().expect("a list").clone()
    }

    /// Waits until each of the routes has delivered several more messages.
    async fn wait_for_traffic(&self, routes: &[&str]) {
        let delivered = async |route: &str| {
            let route = self.call("GET", &format!("routes/{route}")).await;
            route["delivered"].as_u64().expect("a count")
        };
        for route in routes {
            let target = delivered(route).await + 2;
            let deadline = Instant::now() + TIMEOUT;
            while delivered(route).await < target {
                assert!(Instant::now() < deadline, "{route} delivers nothing");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

const TOKEN: &str = "a-token-for-the-quickstart-tests";

const ROUTES: [&str; 5] = [
    "mqtt-to-weida",
    "weida-to-mqtt",
    "mqtt-to-amqp",
    "amqp-to-mqtt",
    "mqtt-to-zmq",
];

/// Starts a demo whose MQTT and AMQP listeners disconnect silent clients after about two seconds.
async fn demo_with_short_timeouts(folder: &Path) -> (Quickstart, Api) {
    let (first, _) = Api::start(folder, &["--demo"]).await;
    assert_eq!(first.stop().await.code(), Some(0));
    // With an edited configuration, the dashboard's buttons need a token.
    let token = folder.join("token");
    std::fs::write(&token, TOKEN).expect("the token is written");
    std::fs::set_permissions(&token, std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .expect("the mode is set");
    let mqtt = "protocol = \"mqtt\"";
    let next = "[[listener]]\nname = \"zmq\"";
    edit(
        folder,
        &[
            (mqtt, &format!("keep_alive_max = \"2s\"\n{mqtt}")),
            (
                "\n[admin]\n",
                &format!("\n[admin]\ntoken_file = {token:?}\n"),
            ),
            (next, &format!("amqp = {{ idle_timeout = \"2s\" }}\n{next}")),
        ],
    );
    let (gateway, mut api) = Api::start(folder, &["--demo"]).await;
    api.authorization = format!("Authorization: Bearer {TOKEN}\r\n");
    (gateway, api)
}

/// Longer than the shortened timeouts, including MQTT's grace of half a keep-alive.
const PAST_TIMEOUTS: Duration = Duration::from_millis(3500);

#[tokio::test]
async fn demo_outlasts_idle_timeouts_and_pauses_without_drops_or_warnings() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, api) = demo_with_short_timeouts(folder.path()).await;
    // A paused route leaves its clients with nothing to send but keep-alives, and does not block
    // other routes.
    for (index, route) in ROUTES.iter().enumerate() {
        api.call("POST", &format!("routes/{route}:pause")).await;
        api.wait_for_traffic(&ROUTES[index + 1..]).await;
    }
    sleep(PAST_TIMEOUTS).await;
    for route in ROUTES {
        api.call("POST", &format!("routes/{route}:resume")).await;
    }
    api.wait_for_traffic(&ROUTES).await;
    for route in api.list("routes").await {
        assert_eq!(route["state"], "flowing", "{route}");
        assert_eq!(route["dropped"], serde_json::json!({}), "{route}");
    }
    gateway.signal(Signal::Int);
    // A client that had to reconnect would have printed a line.
    assert_eq!(gateway.output().await, (Some(0), String::new()));
}

#[tokio::test]
async fn demo_recovers_from_a_suspend_and_from_disconnected_clients() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, api) = demo_with_short_timeouts(folder.path()).await;
    for session in api.list("sessions").await {
        api.call("DELETE", &format!("sessions/{}", session["number"]))
            .await;
    }
    api.wait_for_traffic(&ROUTES).await;
    gateway.signal(Signal::Stop);
    sleep(PAST_TIMEOUTS).await;
    gateway.signal(Signal::Cont);
    api.wait_for_traffic(&ROUTES).await;
    assert_eq!(gateway.stop().await.code(), Some(0));
}

#[tokio::test]
async fn stalled_flow_is_an_error_that_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, _) = Api::start(folder.path(), &["--demo"]).await;
    edit(folder.path(), &[("prices/#", "other/#")]);
    gateway.signal(Signal::Hup);
    let (code, stderr) = gateway.output().await;
    assert_eq!(code, Some(1), "{stderr}");
    let error = "error: demo flow mqtt-to-zmq failed: no message arrived";
    assert!(stderr.contains(error), "{stderr}");
}

#[tokio::test]
async fn unreachable_nats_server_is_an_error_that_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let arguments = quickstart(folder.path(), &["--demo", "--nats", "127.0.0.1:1"]);
    let (code, stderr) = Quickstart::start(&arguments).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    let error = "demo flow mqtt-to-nats failed: receiver: NATS server 127.0.0.1:1";
    assert!(stderr.contains(error), "{stderr}");
}

#[tokio::test]
async fn ctrl_c_stops_the_demo_within_two_seconds_with_a_dashboard_open() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, api) = Api::start(folder.path(), &["--demo"]).await;
    let mut events = api.send("GET", "events", &api.same_origin()).await;
    events.read_u8().await.unwrap();
    api.call("POST", "routes/mqtt-to-amqp:pause").await;
    gateway.signal(Signal::Int);
    let exit = timeout(Duration::from_secs(2), gateway.wait()).await;
    assert_eq!(exit.expect("it exits in time").code(), Some(0));
}

#[tokio::test]
async fn signal_during_startup_exits_0() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--demo"]));
    // The file is written before the supervisor starts.
    let deadline = Instant::now() + TIMEOUT;
    while !file.exists() {
        assert!(Instant::now() < deadline, "no configuration was written");
        sleep(Duration::from_millis(1)).await;
    }
    gateway.signal(Signal::Int);
    assert_eq!(gateway.wait().await.code(), Some(0));
}

#[tokio::test]
async fn only_the_local_dashboard_of_a_demo_needs_no_token() {
    let folder = tempfile::tempdir().unwrap();
    let pause = "routes/mqtt-to-weida:pause";
    let (plain, api) = Api::start(folder.path(), &[]).await;
    assert_eq!(
        api.request("POST", pause, &api.same_origin()).await.0,
        "403"
    );
    assert_eq!(plain.stop().await.code(), Some(0));

    // The unedited configuration of the first run is regenerated for the demo.
    let (demo, api) = Api::start(folder.path(), &["--demo"]).await;
    for (headers, status) in [
        (
            "Host: localhost:7480\r\nOrigin: http://localhost:7480",
            "200",
        ),
        ("Host: [::1]:7480\r\nOrigin: http://[::1]:7480", "200"),
        ("Host: 127.0.0.1:7480\r\nOrigin: http://evil.example", "403"),
        (
            "Host: 127.0.0.1:7480\r\nOrigin: http://127.0.0.1:8000",
            "403",
        ),
        ("Host: 127.0.0.1:7480\r\nOrigin: null", "403"),
        ("Host: 127.0.0.1:7480\r\nSec-Fetch-Site: cross-site", "403"),
        // DNS rebinding: same origin, but under another name.
        (
            "Host: evil.example:7480\r\nOrigin: http://evil.example:7480",
            "403",
        ),
        ("Host: evil:7480\r\nOrigin: http://evil:7480", "403"),
    ] {
        assert_eq!(
            api.request("POST", pause, headers).await.0,
            status,
            "{headers}"
        );
    }
    for path in ["drain", "reload", "config:check"] {
        assert_eq!(
            api.request("POST", path, &api.same_origin()).await.0,
            "403",
            "{path}"
        );
    }
    assert_eq!(demo.stop().await.code(), Some(0));

    // An edited configuration may route real messages.
    edit(folder.path(), &[("[admin]", "# edited\n[admin]")]);
    let (demo, api) = Api::start(folder.path(), &["--demo"]).await;
    assert_eq!(
        api.request("POST", pause, &api.same_origin()).await.0,
        "403"
    );
    assert_eq!(demo.stop().await.code(), Some(0));

    // A configured token stays required.
    let token = "[admin]\ntoken = \"a-token-for-this-test-only\"";
    let inline = "[gateway]\nallow_inline_secrets = true";
    edit(folder.path(), &[("[admin]", token), ("[gateway]", inline)]);
    let (demo, api) = Api::start(folder.path(), &["--demo"]).await;
    assert_eq!(
        api.request("POST", pause, &api.same_origin()).await.0,
        "401"
    );
    assert_eq!(demo.stop().await.code(), Some(0));
}

#[tokio::test]
async fn second_start_leaves_a_running_gateway_alone() {
    let folder = tempfile::tempdir().unwrap();
    let (first, _) = Api::start(folder.path(), &[]).await;
    let read = || std::fs::read_to_string(folder.path().join("gateway.toml")).unwrap();
    let before = read();
    let second = Quickstart::start(&quickstart(folder.path(), &["--demo"]));
    let (code, stderr) = second.output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("another gateway is using"), "{stderr}");
    assert_eq!(read(), before);
    assert_eq!(first.stop().await.code(), Some(0));
}

/// `run` rejects the same files as `check`, and creates no data directory.
#[tokio::test]
async fn run_uses_the_same_check() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/check");
    let invoke = async |command: &str| {
        Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args([command, "--config", "many-at-once.toml"])
            .current_dir(&folder)
            .env_clear()
            .output()
            .await
            .unwrap()
    };
    let run = invoke("run").await;
    let check = invoke("check").await;
    assert_eq!(run.status.code(), Some(3));
    assert_eq!(
        (run.status.code(), run.stderr),
        (check.status.code(), check.stderr)
    );
    assert!(!folder.join("data").exists());
}

#[tokio::test]
async fn invalid_log_filter_exits_2() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--log", "loud"]));
    assert_eq!(gateway.wait().await.code(), Some(2));
}

#[tokio::test]
async fn failing_log_output_does_not_stop_the_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let full = Gateway::builder().wrapper(["sh", "-c", "exec \"$@\" 2>/dev/full", "sh"]);
    let arguments = quickstart(folder.path(), &["--json", "--demo", "--log", "trace"]);
    let mut gateway = Quickstart::start_with(&full.arguments(arguments));
    let line = gateway.json().await;
    assert_eq!(line["demo"].as_array().unwrap().len(), 5);
    let admin = line["admin"].as_str().unwrap();
    assert_eq!(status(admin, "--ready").await, Some(0));
    assert_eq!(gateway.stop().await.code(), Some(0));
}

#[tokio::test]
async fn commands_find_the_demo_from_its_working_directory_and_its_data_directory() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("weida-gateway-data");
    let mut gateway = Quickstart::start(&quickstart(&data, &["--json", "--demo"]));
    gateway.json().await;
    for directory in [folder.path(), &data] {
        for command in [
            "status",
            "routes list",
            "store status",
            "identity show",
            "reload",
        ] {
            let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
                .args(command.split(' '))
                .env_remove("WEIDA_GATEWAY_CONFIG")
                .current_dir(directory)
                .output();
            let output = output.await.unwrap();
            assert!(output.status.success(), "{command}: {output:?}");
        }
    }
    assert!(gateway.stop().await.success());
}
