//! The page for people in a real browser: every end is drawn, what moves is seen to move, what is lost is seen to be lost, nothing is
//! asked of anybody else, and nobody is kept out by a keyboard, a small screen or weak eyes. [gateway 5]

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use weida_testkit::{Process, Ready, bin, free_port};

const PATIENCE: Duration = Duration::from_secs(30);
/// The browser draws with the processor, and other tests may have left it warm.
const BROWSER: Duration = Duration::from_secs(150);
const TOKEN: &str = "a-token-for-the-dashboard-test";

/// A plant with a broker that was there before, clients of the gateway's own, and a publisher that is switched off.
fn configuration(admin: u16, broker: u16, nobody: u16) -> String {
    format!(
        r##"
[gateway]
name = "plant-7"
data_dir = "data"
allow_inline_secrets = true

[admin]
bind = "127.0.0.1:{admin}"
token = "{TOKEN}"

[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"

[[listen]]
name = "devices"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]

[[broker]]
name = "mosquitto"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{broker}"

[[broker]]
name = "market-feed"
protocol = "zmq"
url = "tcp://127.0.0.1:{nobody}"
pattern = "sub"

[[route]]
name = "readings"
from = {{ broker = "mosquitto", filter = "plant/#", qos = 1 }}
to = {{ weida = "/readings", pattern = "publish" }}
delivery = "at-most-once"

[[route]]
name = "to-archive"
from = {{ broker = "mosquitto", filter = "archive/#", qos = 1 }}
to = {{ weida = "/archive", pattern = "publish" }}
on_unroutable = "drop"

[[route]]
name = "to-devices"
from = {{ broker = "mosquitto", filter = "cmd/#", qos = 1 }}
to = {{ listen = "devices", topic = "{{topic}}", qos = 0 }}
delivery = "at-most-once"

[[route]]
name = "commands"
from = {{ weida = "/commands", pattern = "pull" }}
to = {{ broker = "mosquitto", topic = "orders/{{topic}}", qos = 1 }}
delivery = "at-least-once"
ack_on = "receipt"

[[route]]
name = "reports"
from = {{ listen = "devices", filter = "locked/#", qos = 1 }}
to = {{ broker = "mosquitto", topic = "{{topic}}", qos = 1 }}
delivery = "at-least-once"
dead_letter = {{ to = "store", max_attempts = 1 }}

[[route]]
name = "ticks"
from = {{ socket = "market-feed", prefix = [""] }}
to = {{ weida = "/ticks", pattern = "publish" }}
delivery = "at-most-once"

[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/commands"]
subscribe = ["/readings", "/archive", "/ticks"]

[[grant]]
who = ["anonymous"]
listen = "devices"
publish = ["#"]
subscribe = ["cmd/#"]
"##
    )
}

async fn mosquitto(folder: &Path, port: u16) -> Process {
    let file = folder.join("mosquitto.conf");
    let rules = folder.join("acl");
    std::fs::write(&rules, "topic deny locked/#\ntopic readwrite #\n").unwrap();
    let rules = rules.display();
    let text =
        format!("user root\nlistener {port} 127.0.0.1\nallow_anonymous true\nacl_file {rules}\n");
    std::fs::write(&file, text).unwrap();
    Process::builder("/usr/sbin/mosquitto")
        .arg("-c")
        .arg(&file)
        .ready(Ready::Port(([127, 0, 0, 1], port).into()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

/// Publishes for as long as the test lives.
async fn publish(port: u16, topic: &str, delay: &str) -> Process {
    let port = port.to_string();
    let pace = ["--repeat", "1000000", "--repeat-delay", delay];
    Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", topic, "-m", "21.5", "-q", "0"])
        .args(pace)
        .spawn()
        .await
        .unwrap()
}

/// What the gateway of that folder says of itself.
async fn status(folder: &Path) -> serde_json::Value {
    // Its one line is longer than a transcript keeps.
    let status = tokio::process::Command::new(bin("weida-gateway").unwrap())
        .args(["--config", "gateway.toml", "status", "--json"])
        .current_dir(folder)
        .output();
    let mut all: serde_json::Value = serde_json::from_slice(&status.await.unwrap().stdout).unwrap();
    all["detail"]["status"].take()
}

/// Where its listener of that name is.
fn address<'a>(status: &'a serde_json::Value, name: &str) -> &'a str {
    let listeners = status["listeners"].as_array().unwrap();
    let listener = listeners.iter().find(|it| it["name"] == name);
    listener.unwrap()["address"].as_str().unwrap()
}

fn script() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/dashboard.js")
}

fn modules() -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache");
    cache.unwrap_or_else(home).join("weida/node/node_modules")
}

#[tokio::test(flavor = "multi_thread")]
async fn scenario_36_the_dashboard_in_a_browser() {
    let folder = tempfile::tempdir().unwrap();
    let (admin, broker) = (free_port(), free_port());
    let _mosquitto = mosquitto(folder.path(), broker).await;
    std::fs::write(
        folder.path().join("gateway.toml"),
        configuration(admin, broker, free_port()),
    )
    .unwrap();
    let _gateway = Process::builder(bin("weida-gateway").unwrap())
        .args(["--config", "gateway.toml", "--log-format", "json", "run"])
        .current_dir(folder.path())
        .ready(Ready::Line("ready".to_owned()))
        .ready_within(PATIENCE)
        .grace(Duration::from_secs(12))
        .spawn()
        .await
        .unwrap();
    let status = status(folder.path()).await;
    let key = status["fingerprint"].as_str().unwrap();
    let readings = format!("weida://{key}@{}/readings", address(&status, "weida"));
    let _reader = Process::builder(bin("weida").unwrap())
        .args(["sub", "--identity", "reader.pem", &readings])
        .current_dir(folder.path())
        .spawn()
        .await
        .unwrap();
    let (_, devices) = address(&status, "devices").rsplit_once(':').unwrap();
    let _device = Process::builder("mosquitto_sub")
        .args([
            "-p", devices, "-i", "press-7", "-t", "cmd/#", "-t", "secret/#",
        ])
        .spawn()
        .await
        .unwrap();
    // The broker does not take it: a dead letter.
    let _report = Process::builder("mosquitto_pub")
        .args([
            "-p", devices, "-V", "5", "-t", "locked/7", "-m", "jammed", "-q", "1",
        ])
        .spawn()
        .await
        .unwrap();
    let _commands = publish(broker, "cmd/7/open", "0.1").await;
    let _sensors = publish(broker, "plant/7/temp", "0.01").await;
    // Nobody reads the archive: what goes there is lost, and has to be seen.
    let _lost = publish(broker, "archive/7", "0.2").await;

    let demo = Process::builder(bin("weida-gateway").unwrap())
        .args(["quickstart", "--demo", "--json", "--mqtt", "127.0.0.1:0"])
        .args(["--weida", "127.0.0.1:0", "--admin", "127.0.0.1:0"])
        .current_dir(folder.path())
        .spawn()
        .await
        .unwrap();
    let line = demo.line("\"schema\"", PATIENCE).await.unwrap();
    let addresses: serde_json::Value = serde_json::from_str(&line).unwrap();

    let mut browser = Process::builder("node")
        .arg(script())
        .args([&format!("http://127.0.0.1:{admin}"), TOKEN])
        .arg(addresses["admin"].as_str().unwrap())
        .env("NODE_PATH", modules())
        .spawn()
        .await
        .unwrap();
    let ended = browser.wait(BROWSER).await.unwrap();
    let (said, failed) = (browser.stdout().join("\n"), browser.stderr().join("\n"));
    assert_eq!(ended.and_then(|it| it.code()), Some(0), "{said}\n{failed}");
}
