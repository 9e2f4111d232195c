//! The gateway as a bridge to an existing MQTT broker.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use weida::{ClientTls, Identity, Pusher, Runtime, RuntimeConfig, Subscriber, TransferMeta, Trust};
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, free_port, mosquitto, run_command};

/// Returns the example configuration for existing brokers from `docs/guides/protocols/mqtt.md`.
fn documented_config() -> String {
    let chapter = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/guides/protocols/mqtt.md"
    );
    let chapter = std::fs::read_to_string(chapter).unwrap();
    let blocks = chapter.split("```toml\n").skip(1);
    let mut texts = blocks.map(|rest| rest.split("```").next().unwrap());
    texts
        .find(|block| block.contains("[[broker]]"))
        .unwrap()
        .to_owned()
}

/// Applies the replacements to `text`. Each pattern must occur.
fn replace_all(mut text: String, replacements: &[(&str, &str)]) -> String {
    for (from, to) in replacements {
        assert!(text.contains(from), "{from} is not in {text}");
        text = text.replace(from, to);
    }
    text
}

struct Peer {
    runtime: Runtime,
    tls: ClientTls,
}

impl Peer {
    fn new() -> Self {
        let identity = Identity::generate().unwrap();
        Self {
            runtime: Runtime::new(RuntimeConfig::default()).unwrap(),
            tls: ClientTls::new(Trust::by_address()).with_identity(identity),
        }
    }

    async fn pusher(&self, address: &str) -> Pusher {
        let pusher = self.runtime.pusher(self.tls.clone());
        pusher.connect(address).await.unwrap();
        pusher
    }

    async fn subscriber(&self, address: &str) -> Subscriber {
        let subscriber = self.runtime.subscriber(self.tls.clone());
        subscriber.subscribe("#").await.unwrap();
        subscriber.connect(address).await.unwrap();
        subscriber
    }
}

/// Returns the topic and payload of the next message, if one arrives soon.
async fn next(subscriber: &Subscriber) -> Option<(String, String)> {
    let soon = tokio::time::timeout(Duration::from_millis(300), subscriber.recv());
    let transfer = soon.await.ok()?.unwrap();
    let topic = transfer.meta().topic.clone().unwrap();
    let payload = transfer.collect(1 << 20).await.unwrap();
    Some((topic, String::from_utf8(payload).unwrap()))
}

/// Publishes until a message arrives, because a pub/sub route drops messages until the subscription
/// is active.
async fn publish_until_received(subscriber: &Subscriber, publish: &[&str]) -> (String, String) {
    let attempts = async {
        loop {
            let (code, _, stderr) = run_command("mosquitto_pub", publish, b"").await;
            assert_eq!(code, Some(0), "{stderr}");
            if let Some(message) = next(subscriber).await {
                return message;
            }
        }
    };
    let received = tokio::time::timeout(TIMEOUT, attempts).await;
    received.expect("a message arrives")
}

async fn mosquitto_with_a_login(folder: &Path, password: &str) -> (Process, u16) {
    let port = free_port();
    let logins = folder.join("logins");
    let login = ["-b", "-c", logins.to_str().unwrap(), "gateway", password];
    let (code, _, stderr) = run_command("mosquitto_passwd", &login, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    let settings = format!(
        "log_dest stderr\nallow_anonymous false\npassword_file {}\n",
        logins.display()
    );
    (mosquitto::start(folder, port, &settings).await, port)
}

/// Runs the documented example against Mosquitto with passwords, in both directions.
#[tokio::test(flavor = "multi_thread")]
async fn documented_bridge_example_runs() {
    let folder = tempfile::tempdir().unwrap().keep();
    let (_mosquitto, port) = mosquitto_with_a_login(&folder, "s3cret").await;
    let secret = folder.join("mosquitto.password");
    std::fs::write(&secret, "s3cret\n").unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    let url = format!("mqtt://127.0.0.1:{port}");
    let admin = free_port();
    let replacements = [
        ("mqtts://mosquitto.example", url.as_str()),
        ("127.0.0.1:7443", "127.0.0.1:0"),
    ];
    let text = replace_all(documented_config(), &replacements);
    let text = format!("{text}\n[admin]\nbind = \"127.0.0.1:{admin}\"\n");
    let gateway = Gateway::run_in(folder, &text).await;
    let port = port.to_string();
    let login = ["-p", &port, "-u", "gateway", "-P", "s3cret"];

    let peer = Peer::new();
    let readings = peer
        .subscriber(&format!("{}/readings", gateway.weida))
        .await;
    let publish = ["-q", "1", "-t", "plant/7/temp", "-m", "21.5"];
    let received = publish_until_received(&readings, &[&login[..], &publish].concat()).await;
    assert_eq!(received, ("plant.7.temp".to_owned(), "21.5".to_owned()));

    let valves = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-v", "-d", "-t", "commands/#"])
        .args(login)
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let pusher = peer.pusher(&format!("{}/commands", gateway.weida)).await;
    let meta = TransferMeta::default().with_topic("valve.7");
    pusher.send_with(meta, b"open").await.unwrap();
    let arrived = valves.wait_for_line("commands/valve/7 open", TIMEOUT).await;
    assert!(arrived.is_some(), "{:?}", valves.stdout());

    let delivered = r#"weida_gateway_route_delivered_total{route="commands"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    let up = gateway.metric(r#"weida_gateway_broker_up{broker="mosquitto"}"#);
    assert_eq!(up.await, Some(1.0));
    let status = gateway.page("/api/v1/status").await;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let broker = &status["brokers"][0];
    assert_eq!(broker["state"], "running", "{broker}");
    assert_eq!(broker["version"], "5");
    gateway.assert_counters_balance().await;
}

/// One route writes a topic that another reads, and each side gets one copy.
#[tokio::test(flavor = "multi_thread")]
async fn two_routes_form_a_pipeline_through_a_broker() {
    let (_, port) = weida_compat_tests::peers::rumqttd::start().await;
    let admin = free_port();
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "rumqttd"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{port}"
mqtt = {{ version = "5" }}
[[route]]
name = "up"
from = {{ broker = "rumqttd", topic = "a/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "rumqttd" }}
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
subscribe = ["/up"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await;
    let port = port.to_string();
    let peer = Peer::new();
    let up = peer.subscriber(&format!("{}/up", gateway.weida)).await;
    let arguments = [
        "-V", "5", "-p", &port, "-q", "1", "-t", "a/b", "-m", "theirs",
    ];
    let received = publish_until_received(&up, &arguments).await;
    assert_eq!(received, ("a.b".to_owned(), "theirs".to_owned()));

    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-v", "-d", "-p", &port])
        .args(["-t", "a/#"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let pusher = peer.pusher(&format!("{}/down", gateway.weida)).await;
    let meta = TransferMeta::default().with_topic("a.b");
    pusher.send_with(meta, b"ours").await.unwrap();
    assert!(
        subscriber
            .wait_for_line("a/b ours", TIMEOUT)
            .await
            .is_some()
    );
    let first_copy =
        async { while next(&up).await.is_none_or(|(_, payload)| payload != "ours") {} };
    tokio::time::timeout(TIMEOUT, first_copy).await.unwrap();
    let mut copies = 1;
    while let Some((_, payload)) = next(&up).await {
        copies += usize::from(payload == "ours");
    }
    assert_eq!(copies, 1);
    let lines = subscriber.stdout();
    let matching = lines.iter().filter(|line| line.contains("ours"));
    assert_eq!(matching.count(), 1, "{lines:?}");
    gateway.assert_counters_balance().await;
}
