//! `quickstart` and `run` as processes: one line a script can read, messages that cross, an end on SIGTERM. `[issue F16]`

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// How long a start with its demo, or a stop, may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(40);
const PORTS: [&str; 6] = [
    "--mqtt",
    "127.0.0.1:0",
    "--weida",
    "127.0.0.1:0",
    "--admin",
    "127.0.0.1:0",
];

/// A gateway process that dies with the test.
struct Gateway {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Gateway {
    fn start(arguments: &[&str]) -> Self {
        Self::start_with(arguments, Stdio::inherit())
    }

    fn start_with(arguments: &[&str], stderr: Stdio) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(arguments)
            .env_remove("WEIDA_GATEWAY_CONFIG")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .kill_on_drop(true)
            .spawn()
            .expect("the binary starts");
        let stdout = child.stdout.take().expect("stdout is piped");
        Self {
            child,
            lines: BufReader::new(stdout).lines(),
        }
    }

    async fn line(&mut self) -> String {
        let line = timeout(PATIENCE, self.lines.next_line())
            .await
            .expect("a line in time");
        line.expect("stdout can be read")
            .expect("a line before the end")
    }

    async fn json(&mut self) -> Value {
        serde_json::from_str(&self.line().await).expect("a line of JSON")
    }

    /// SIGTERM, then the end.
    async fn stop(mut self) -> ExitStatus {
        let pid = self.child.id().expect("it runs").to_string();
        let sent = Command::new("kill")
            .args(["-TERM", &pid])
            .status()
            .await
            .expect("kill is there");
        assert!(sent.success());
        self.wait().await
    }

    async fn wait(&mut self) -> ExitStatus {
        let ended = timeout(PATIENCE, self.child.wait())
            .await
            .expect("the gateway ends");
        ended.expect("the child is ours")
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
async fn quickstart_shows_a_message_crossing_each_way_and_stops_cleanly() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut gateway = Gateway::start(&quickstart(&data, &["--json", "--demo"]));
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
    let crossed: Vec<(&str, &str, &str)> = demo
        .iter()
        .map(|it| {
            (
                it["sent"].as_str().unwrap(),
                it["arrived"].as_str().unwrap(),
                it["payload"].as_str().unwrap(),
            )
        })
        .collect();
    assert_eq!(
        crossed,
        // To and from weida, to and from AMQP 1.0, to ZeroMQ.
        [
            ("demo/from-mqtt", "demo.from-mqtt", "21.5"),
            ("demo.from-weida", "demo/from-weida", "21.5"),
            ("jobs/press-7", "jobs.press-7", "21.5"),
            ("demo.from-amqp", "demo/from-amqp", "21.5"),
            ("demo/from-mqtt", "demo.from-mqtt", "21.5"),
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

    // The same folder is the same gateway, and its file runs without `quickstart` too.
    let mut again = Gateway::start(&quickstart(&data, &["--json"]));
    assert_eq!(again.json().await["fingerprint"], fingerprint);
    assert_eq!(again.stop().await.code(), Some(0));
}

#[tokio::test]
async fn quickstart_tells_people_what_to_try() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::start(&quickstart(folder.path(), &[]));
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
async fn quickstart_does_not_drop_an_address_in_silence() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::start(&quickstart(folder.path(), &["--json"]));
    gateway.json().await;
    assert_eq!(gateway.stop().await.code(), Some(0));
    let data = folder.path().to_str().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(["quickstart", "--data-dir", data, "--mqtt", "127.0.0.1:1"])
        .output()
        .await
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("is there already and says 127.0.0.1:0"),
        "{stderr}"
    );
}

/// Whoever comes back to a folder whose port another program has by now reads what to do about it.
#[tokio::test]
async fn a_port_that_was_taken_meanwhile_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::start(&quickstart(folder.path(), &["--json"]));
    gateway.json().await;
    assert_eq!(gateway.stop().await.code(), Some(0));
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap().to_string();
    let file = folder.path().join("gateway.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let (before, admin) = text.split_once("[admin]").unwrap();
    let admin = admin.replacen("127.0.0.1:0", &taken, 1);
    std::fs::write(&file, format!("{before}[admin]{admin}")).unwrap();
    let (data, file) = (folder.path().to_str().unwrap(), file.to_str().unwrap());
    for (arguments, advice) in [
        (["quickstart", "--data-dir", data], "delete the folder"),
        (["run", "--config", file], "another weida-gateway"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(arguments)
            .env_remove("WEIDA_GATEWAY_CONFIG")
            .kill_on_drop(true)
            .output();
        let output = timeout(PATIENCE, output).await.expect("it ends").unwrap();
        let said = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        assert_eq!(output.status.code(), Some(1), "{said}");
        assert!(said.contains(&taken) && said.contains(advice), "{said}");
    }
}

/// A page that shows losses of the demo's own making frightens whoever tries it out.
#[tokio::test]
async fn everything_that_the_demo_goes_on_sending_is_heard() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::start(&quickstart(folder.path(), &["--demo"]));
    let page = loop {
        let line = gateway.line().await;
        if let Some(page) = line.trim().strip_prefix("page ") {
            break page.trim().trim_end_matches('/').to_owned();
        }
    };
    // What each route dropped when this many jobs have come.
    let dropped_at = async |jobs: u64| loop {
        let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(["status", "--url", &page, "--json"])
            .output()
            .await
            .unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        let routes = status["detail"]["status"]["routes"].as_array().unwrap();
        let of_jobs = routes.iter().find(|it| it["name"] == "mqtt-to-amqp");
        if of_jobs.unwrap()["received"].as_u64().unwrap() >= jobs {
            let dropped = routes.iter().map(|it| it["dropped"].clone());
            break dropped.collect::<Vec<_>>();
        }
    };
    let both = async { (dropped_at(2).await, dropped_at(3).await) };
    let (before, after) = timeout(PATIENCE, both).await.expect("jobs go on");
    assert_eq!(before, after);
    assert_eq!(gateway.stop().await.code(), Some(0));
}

/// `run` refuses exactly what `check` refuses, and opens nothing.
#[tokio::test]
async fn run_uses_the_same_check() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/check");
    let answer = async |command: &str| {
        Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args([command, "--config", "many-at-once.toml"])
            .current_dir(&folder)
            .env_clear()
            .output()
            .await
            .unwrap()
    };
    let (run, check) = (answer("run").await, answer("check").await);
    assert_eq!(run.status.code(), Some(3));
    assert_eq!(
        (run.status.code(), run.stderr),
        (check.status.code(), check.stderr)
    );
    assert!(!folder.join("data").exists());
}

/// A wrong `--log` is an error of usage, found before anything starts.
#[tokio::test]
async fn a_wrong_log_filter_exits_2() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Gateway::start(&quickstart(folder.path(), &["--log", "loud"]));
    assert_eq!(gateway.wait().await.code(), Some(2));
}

/// A full disk under the log takes the lines and nothing else.
#[tokio::test]
async fn a_log_that_takes_nothing_stops_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let full = std::fs::File::options()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let arguments = quickstart(folder.path(), &["--json", "--demo", "--log", "trace"]);
    let mut gateway = Gateway::start_with(&arguments, full.into());
    let line = gateway.json().await;
    assert_eq!(line["demo"].as_array().unwrap().len(), 5);
    let admin = line["admin"].as_str().unwrap();
    assert_eq!(status(admin, "--ready").await, Some(0));
    assert_eq!(gateway.stop().await.code(), Some(0));
}
