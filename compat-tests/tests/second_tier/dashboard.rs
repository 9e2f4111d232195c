//! Tests the dashboard in a real browser: 200 routes, problems, live rates and drops, tap and
//! publish, the absence of external requests, keyboard navigation, small screens, contrast, past
//! outages and a hub with many sites. The checks are in `clients/dashboard*.js`.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weida_testkit::raw_mqtt::{encode_string, packet};
use weida_testkit::{
    Gateway, Process, TIMEOUT, bin, eventually_some, free_address, free_port, mosquitto,
};

/// The browser renders in software, on a machine that may be busy with other tests.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(450);
const TOKEN: &str = "a-token-for-the-dashboard-test";

/// Returns a configuration with an MQTT broker, an MQTT listener, and a ZeroMQ publisher that is
/// down. It has 200 routes.
fn configuration(admin: u16, broker: u16, closed_port: u16) -> String {
    let hall = |number| {
        format!(
            r#"
[[route]]
name = "hall-{number}"
from = {{ listener = "devices", topic = "hall/{number}/#" }}
to = {{ broker = "mosquitto" }}
"#
        )
    };
    let halls = (0..193).map(hall).collect::<Vec<_>>().concat();
    format!(
        r##"
[gateway]
name = "plant-7"
data_dir = "data"
allow_inline_secrets = true

[admin]
bind = "127.0.0.1:{admin}"
token = "{TOKEN}"

[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"

[[listener]]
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
url = "tcp://127.0.0.1:{closed_port}"
pattern = "sub"

[[route]]
name = "readings"
from = {{ broker = "mosquitto", topic = "plant/#", qos = 1 }}
to = {{ weida = "/readings", pattern = "publish" }}
when = '''
!topic.endsWith("/skip")
  && topic != 'it\'s''''
delivery = "at-most-once"

[[route]]
name = "to-archive"
from = {{ broker = "mosquitto", topic = "archive/#", qos = 1 }}
to = {{ weida = "/archive", pattern = "publish", topic = "{{meta.shelf}}" }}
delivery = "at-most-once"

[[route]]
name = "to-devices"
from = {{ broker = "mosquitto", topic = "cmd/#", qos = 1 }}
to = {{ listener = "devices", topic = "{{topic}}", qos = 0 }}
delivery = "at-most-once"

[[route]]
name = "commands"
from = {{ weida = "/commands", pattern = "pull" }}
to = {{ broker = "mosquitto", topic = "orders/{{topic}}", qos = 1 }}
delivery = "at-least-once"
ack_on = "receipt"

[[route]]
name = "reports"
from = {{ listener = "devices", topic = "locked/#", qos = 1 }}
to = {{ broker = "mosquitto", topic = "{{topic}}", qos = 1 }}
delivery = "at-least-once"
dead_letter = {{ to = "store", max_attempts = 1 }}

[[route]]
name = "jobs"
from = {{ weida = "/jobs" }}
to = {{ weida = "/jobs", pattern = "queue" }}

[[route]]
name = "ticks"
from = {{ socket = "market-feed", topic = [""] }}
to = {{ weida = "/ticks", pattern = "publish" }}
delivery = "at-most-once"

[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/commands"]
subscribe = ["/readings", "/archive", "/ticks"]

[[acl]]
principals = ["anonymous"]
listener = "devices"
publish = ["#"]
subscribe = ["cmd/#"]
{halls}"##
    )
}

async fn mosquitto(folder: &Path, port: u16) -> Process {
    std::fs::write(
        folder.join("acl"),
        "topic deny locked/#\ntopic readwrite #\n",
    )
    .unwrap();
    mosquitto::start(folder, port, "allow_anonymous true\nacl_file acl\n").await
}

/// Publishes repeatedly until the test ends.
async fn publish(port: u16, topic: &str, delay: &str) -> Process {
    let port = port.to_string();
    let repeat = ["--repeat", "1000000", "--repeat-delay", delay];
    Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", topic, "-m", "21.5", "-q", "0"])
        .args(repeat)
        .spawn()
        .await
        .unwrap()
}

/// Gives the gateway one site that is online but lacks a permission, and one that never connects.
async fn add_sites(hub: &Gateway) -> Gateway {
    let site = Gateway::run(&format!(
        "gateway.data_dir = 'data'\nadmin.bind = '127.0.0.1:0'
         listener = [{{ name = 'weida', protocol = 'weida', bind = '127.0.0.1:0' }}]
         [[route]]\nname = 'alarms'
         from = {{ weida = '{0}/jobs', pattern = 'queue' }}\nto = {{ weida = '{0}/alarms' }}",
        hub.weida
    ))
    .await;
    let peers = format!(
        "[[peer]]\nname = 'site-7'\nkey = '{}'\ngroups = ['sites']
         [[peer]]\nname = 'site-8'\nkey = 'sha256:{}'\ngroups = ['sites']\n[admin]",
        site.fingerprint,
        "ab".repeat(32)
    );
    hub.reload_with("[admin]", &peers).await;
    site
}

fn modules() -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache");
    cache.unwrap_or_else(home).join("weida/node/node_modules")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_in_a_browser() {
    let folder = tempfile::tempdir().unwrap();
    let admin = free_port();
    let broker = free_port();
    let _mosquitto = mosquitto(folder.path(), broker).await;
    let config = configuration(admin, broker, free_port());
    let builder = Gateway::builder_in(folder.path()).config(&config);
    let gateway = builder.token(TOKEN).start().await;
    let readings = format!("{}/readings", gateway.weida);
    let _reader = Process::builder(bin("weida").unwrap())
        .args(["sub", "--identity", "reader.pem", &readings])
        .current_dir(folder.path())
        .spawn()
        .await
        .unwrap();
    let devices = gateway.port("devices").await.to_string();
    let _device = Process::builder("mosquitto_sub")
        .args([
            "-p", &devices, "-i", "press-7", "-t", "cmd/#", "-t", "secret/#",
        ])
        .spawn()
        .await
        .unwrap();
    // The broker rejects this message, which makes it a dead letter.
    let _report = Process::builder("mosquitto_pub")
        .args([
            "-p", &devices, "-V", "5", "-t", "locked/7", "-m", "jammed", "-q", "1",
        ])
        .spawn()
        .await
        .unwrap();
    let _commands = publish(broker, "cmd/7/open", "0.1").await;
    let _sensors = publish(broker, "plant/7/temp", "0.01").await;
    // These messages lack the header for their name, so the dashboard must show them as dropped.
    let _lost = publish(broker, "archive/7", "0.2").await;

    let _site = add_sites(&gateway).await;
    let demo = Gateway::quickstart(&["--demo"]).await;

    let url = format!("http://127.0.0.1:{admin}");
    let token = std::fs::read_to_string(demo.path("data/admin_token")).unwrap();
    let link = format!("{}/#token={}", demo.admin, token.trim_end());
    run_in_browser("dashboard.js", &[&url, TOKEN, &link]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_does_what_was_confirmed_and_notices_a_frozen_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let broker = free_port();
    let _mosquitto = mosquitto(folder.path(), broker).await;
    let config = |admin: &str| {
        format!(
            "gateway = {{ data_dir = 'data', allow_inline_secrets = true }}
             admin = {{ bind = '127.0.0.1:0'{admin} }}
             [[listener]]\nname = 'devices'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'
             auth = ['anonymous']
             [[acl]]\nprincipals = ['anonymous']\npublish = ['#']
             [[broker]]\nname = 'plant'\nurl = 'mqtt://127.0.0.1:{broker}'
             [[broker]]\nname = 'cloud'\nurl = 'mqtt://127.0.0.1:1'
             [[route]]\nname = 'north-hall-pressure-sensors-of-line-7'
             from = {{ broker = 'plant', topic = 'plant/#' }}\nto = {{ broker = 'plant', topic = 'copy' }}
             [[route]]\nname = 'strict'\nfrom = {{ listener = 'devices', topic = 'strict' }}
             transform = 'json.temp'\nto.broker = 'plant'
             [[route]]\nname = 'stuck'\nfrom = {{ listener = 'devices', topic = 'stuck' }}
             to.broker = 'cloud'"
        )
    };
    let gateway = Gateway::run(&config(&format!(", token = '{TOKEN}'"))).await;
    let tokenless = Gateway::run(&config("")).await;
    let _sensor = publish(broker, "plant/7", "0.1").await;
    let pid = gateway.process.pid().to_string();
    let port = gateway.mqtt_port.to_string();
    let arguments = [&gateway.admin, TOKEN, &pid, &port, &tokenless.admin];
    run_in_browser("dashboard-operator.js", &arguments).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_is_on_the_overview_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let cloud = free_port();
    let config = format!(
        "gateway = {{ name = 'plant-7', data_dir = 'data', allow_inline_secrets = true }}
         admin = {{ bind = '127.0.0.1:0', token = '{TOKEN}' }}
         [[listener]]\nname = 'devices'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'
         auth = ['anonymous']
         [[acl]]\nprincipals = ['anonymous']\npublish = ['#']
         [[broker]]\nname = 'cloud'\nurl = 'mqtt://127.0.0.1:{cloud}'
         [[route]]\nname = 'orders'\nfrom = {{ listener = 'devices', topic = 'orders' }}
         to.broker = 'cloud'
         [[route]]\nname = 'readings'\nfrom = {{ listener = 'devices', topic = 'readings' }}
         to.broker = 'cloud'\ndelivery = 'at-most-once'\ntimeout = '1s'"
    );
    let builder = Gateway::builder_in(folder.path()).config(&config);
    let mut gateway = builder.env("WEIDA_ALARM_TIMER", "3s").start().await;
    wait_for_outage(&gateway, |outage| outage["count"] == 1).await;
    let devices = gateway.port("devices").await.to_string();
    let send = async |topic, qos, count| {
        let arguments = ["-p", &devices, "-t", topic, "-m", "21.5", "-q", qos];
        let publisher = Process::builder("mosquitto_pub").args(arguments);
        let mut publisher = publisher.args(["--repeat", count]).spawn().await.unwrap();
        assert!(publisher.wait(TIMEOUT).await.unwrap().unwrap().success());
    };
    send("readings", "0", "7").await;
    wait_for_outage(&gateway, |outage| outage["lost"] == 7).await;
    send("orders", "1", "12").await;
    wait_for_outage(&gateway, |outage| outage["largest_backlog"] == 12).await;
    let _cloud = mosquitto(folder.path(), cloud).await;
    wait_for_outage(&gateway, |outage| outage["until"].is_string()).await;
    gateway.stop().await;
    gateway.restart().await;

    let url = format!("http://{}", gateway.admin_address());
    run_in_browser("dashboard-history.js", &[&url, TOKEN, "12", "7", "4"]).await;
}

/// Returns the configuration of a hub that has no sites yet.
fn hub_configuration(port: u16) -> String {
    format!(
        "gateway = {{ name = 'hub', data_dir = 'data', allow_inline_secrets = true }}
         admin = {{ bind = '127.0.0.1:0', token = '{TOKEN}' }}
         [[listener]]\nname = 'sites'\nprotocol = 'weida'\nbind = '127.0.0.1:{port}'
         [[listener]]\nname = 'devices'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'
         auth = ['anonymous']
         [[acl]]\nprincipals = ['anonymous']\nlistener = 'devices'
         publish = ['#']\nsubscribe = ['#']
         [[acl]]\nprincipals = ['group:sites']\nsubscribe = ['/down/{{peer}}']
         [[route]]\nname = 'down'\nfrom = {{ listener = 'devices', topic = 'commands/+' }}
         to = {{ weida = '/down/{{1}}', pattern = 'queue', topic = 'cmd' }}\ntimeout = '5s'
         [[route]]\nname = 'jobs'\nfrom = {{ listener = 'devices', topic = 'jobs' }}
         to = {{ weida = '/jobs', pattern = 'queue' }}
         [[route]]\nname = 'strict'\nfrom = {{ listener = 'devices', topic = 'strict/#' }}
         transform = 'json.temp'\nto = {{ listener = 'devices', topic = 'temp' }}
         # SITES"
    )
}

/// Leaves the stored sessions of `count` MQTT clients.
async fn store_sessions(port: u16, count: usize) {
    for number in 0..count {
        let client_id = encode_string(&format!("press-{number}"));
        let connect = [&b"\0\x04MQTT\x04\0\0\0"[..], &client_id].concat();
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.write_all(&packet(0x10, &connect)).await.unwrap();
        assert_eq!(stream.read_u32().await.unwrap(), 0x2002_0000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn absences_and_losses_of_one_site_among_a_thousand_are_shown() {
    async fn check(hub: &Gateway, step: &[&str]) {
        let url = format!("http://{}", hub.admin_address());
        run_in_browser("dashboard-sites.js", &[&[&*url, TOKEN], step].concat()).await;
    }
    let now = || UNIX_EPOCH.elapsed().unwrap().as_millis().to_string();
    let is_online = r#""sites_online":1"#;

    let address = free_address();
    let builder = Gateway::builder().config(&hub_configuration(address.port()));
    let mut hub = builder.token(TOKEN).start().await;
    let mut site = Gateway::run(&format!(
        "gateway.data_dir = 'data'\nadmin.bind = '127.0.0.1:0'
         [[listener]]\nname = 'devices'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'
         auth = ['anonymous']
         [[acl]]\nprincipals = ['anonymous']\nsubscribe = ['#']
         [[route]]\nname = 'down'\nto.listener = 'devices'
         from = {{ weida = 'weida://{}@{address}/down/{{peer}}', pattern = 'queue' }}",
        hub.fingerprint
    ))
    .await;
    check(&hub, &["new", &site.fingerprint]).await;

    let entry = |name: &str, key: &str| {
        format!("[[peer]]\nname = '{name}'\nkey = '{key}'\ngroups = ['sites']\n")
    };
    let unseen = |number| entry(&format!("site-{number}"), &format!("sha256:{number:064x}"));
    let entries = String::from_iter((1..=1001).map(unseen)) + &entry("zurich", &site.fingerprint);
    hub.reload_with("# SITES", &entries).await;
    hub.wait_for_page("/api/v1/status", is_online, TIMEOUT)
        .await;
    let devices = hub.port("devices").await;
    store_sessions(devices, 600).await;
    site.stop().await;
    let stopped_at = now();
    let devices = devices.to_string();
    check(&hub, &["stopped", &stopped_at, &site.fingerprint, &devices]).await;

    site.restart().await;
    hub.wait_for_page("/api/v1/status", is_online, TIMEOUT)
        .await;
    hub.stdout_of("bans add peer:zurich");
    let banned_at = now();
    hub.stop().await;
    hub.restart().await;
    check(&hub, &["banned", &stopped_at, &banned_at]).await;
}

/// Waits until the entry of the alarm `broker_down` meets a condition.
async fn wait_for_outage(gateway: &Gateway, condition: fn(&Value) -> bool) {
    let check = || async {
        let status = gateway.get("status").await;
        let mut entries = status["recent_alarms"].as_array().unwrap().iter();
        let outage = entries.find(|entry| entry["alarm"]["code"] == "broker_down")?;
        condition(outage).then_some(())
    };
    let holds = eventually_some(check, TIMEOUT).await;
    assert!(holds.is_some(), "{}", gateway.get("status").await);
}

/// Runs a script of `clients`, and panics if one of its checks fails.
async fn run_in_browser(script: &str, arguments: &[&str]) {
    let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let mut browser = Process::builder("node")
        .arg(clients.join(script))
        .args(arguments)
        .env("NODE_PATH", modules())
        .spawn()
        .await
        .unwrap();
    let exit = browser.wait(BROWSER_TIMEOUT).await.unwrap();
    let stdout = browser.stdout().join("\n");
    let stderr = browser.stderr().join("\n");
    assert_eq!(
        exit.and_then(|status| status.code()),
        Some(0),
        "{stdout}\n{stderr}"
    );
}
