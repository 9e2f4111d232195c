//! Kills the gateway between an MQTT broker and a weida peer. No acknowledged message is lost, and
//! QoS 2 messages are delivered once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::timeout;
use weida::{
    Acknowledgement, ClientTls, Identity, Pusher, Runtime, RuntimeConfig, TransferMeta, Trust,
};
use weida_compat_tests::counting_peer::Peer;
use weida_testkit::mosquitto::ANONYMOUS;
use weida_testkit::{
    Direction, Gateway, Process, Ready, TIMEOUT, TcpRelay, eventually, free_port, mosquitto,
    run_command,
};

/// The number of unacknowledged messages that Mosquitto sends.
const WINDOW: u32 = 20;

/// Mosquitto, a relay in front of it, a weida peer, and the gateway's directory.
struct Harness {
    _mosquitto: Process,
    port: String,
    relay: TcpRelay,
    peer: Peer,
    folder: PathBuf,
}

impl Harness {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let port = free_port();
        let mosquitto = mosquitto(&folder, port).await;
        let relay = TcpRelay::start(([127, 0, 0, 1], port).into(), 1).await;
        Self {
            _mosquitto: mosquitto,
            port: port.to_string(),
            relay: relay.unwrap(),
            peer: Peer::start().await,
            folder,
        }
    }

    /// Starts a gateway with the data directory of the previous one, and waits until it has
    /// subscribed.
    async fn gateway(&self) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{broker}"
stall_timeout = "10m"
reconnect = {{ min = "10ms", max = "100ms" }}
mqtt = {{ version = "5", client_id = "gw" }}
[[route]]
name = "up"
from = {{ broker = "b", topic = "plant/#", qos = 2 }}
to = {{ weida = "weida://{peer}@{address}/readings", pattern = "push" }}
overflow = "block"
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "b", qos = 2 }}
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            broker = self.relay.addr(),
            peer = self.peer.fingerprint,
            address = self.peer.address,
            admin = free_port(),
        );
        let gateway = Gateway::run_in(self.folder.clone(), &text).await;
        let granted = r#"weida_gateway_mqtt_suback_total{broker="b",code="0x02"}"#;
        gateway.wait_for_metric(granted, 1.0).await;
        gateway
    }

    /// Publishes these numbers at QoS 2 and waits until Mosquitto has them.
    async fn publish(&self, numbers: std::ops::Range<u32>) {
        let lines: String = numbers.map(|number| format!("{number}\n")).collect();
        let publish = ["-p", &self.port, "-q", "2", "-t", "plant/7/count", "-l"];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, lines.as_bytes()).await;
        assert_eq!(code, Some(0), "{stderr}");
    }

    /// Starts a QoS 2 subscriber for the messages that weida peers push.
    async fn subscriber(&self) -> Process {
        Process::builder("stdbuf")
            .args(["-oL", "mosquitto_sub", "-d", "-p", &self.port])
            .args(["-q", "2", "-t", "valves/#", "-F", "got %p"])
            .ready(Ready::Line("Subscribed".to_owned()))
            .ready_within(TIMEOUT)
            .spawn()
            .await
            .unwrap()
    }
}

pub(crate) async fn mosquitto(folder: &Path, port: u16) -> Process {
    let settings = format!("{ANONYMOUS}max_queued_messages 0\nmax_inflight_messages {WINDOW}\n");
    mosquitto::start(folder, port, &settings).await
}

fn packet_counter_series(kind: &str, dir: &str) -> String {
    format!(r#"weida_gateway_mqtt_packets_total{{broker="b",type="{kind}",dir="{dir}"}}"#)
}

/// Connects a pusher. Fails if the gateway is down.
pub(crate) async fn pusher(runtime: &Runtime, gateway: &str) -> Result<Pusher, weida::Error> {
    let identity = Identity::generate().unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let pusher = runtime.pusher(tls);
    pusher.connect(&format!("{gateway}/down")).await?;
    Ok(pusher)
}

/// Returns how often each number was received.
fn received_counts(subscriber: &Process) -> BTreeMap<u32, u32> {
    let mut counts = BTreeMap::new();
    for line in subscriber.stdout() {
        if let Some(number) = line.strip_prefix("got ") {
            *counts.entry(number.parse().unwrap()).or_default() += 1;
        }
    }
    counts
}

/// The gateway is killed after it has sent every PUBREC, none of which reached Mosquitto. Mosquitto
/// resends all messages, and the peer gets no duplicate.
#[tokio::test(flavor = "multi_thread")]
async fn killed_gateway_does_not_duplicate_incoming_qos_2() {
    let harness = Harness::start().await;
    let mut gateway = harness.gateway().await;
    harness
        .relay
        .faults(|faults| faults.blackholed[Direction::Up as usize] = true);
    harness.publish(0..WINDOW).await;
    let pubrecs = packet_counter_series("pubrec", "egress");
    gateway.wait_for_metric(&pubrecs, f64::from(WINDOW)).await;
    gateway.process.kill().unwrap();
    harness.relay.restore();
    harness.relay.cut();

    let gateway = harness.gateway().await;
    harness.publish(WINDOW..WINDOW + 1).await;
    let pubcomps = packet_counter_series("pubcomp", "egress");
    let total = f64::from(WINDOW + 1);
    gateway.wait_for_metric(&pubcomps, total).await;
    let repeated = r#"weida_gateway_mqtt_dup_in_total{broker="b"}"#;
    let repeated = gateway.metric(repeated).await.unwrap();
    assert!(repeated >= f64::from(WINDOW), "{repeated} were resent");
    let once: BTreeMap<u32, u32> = (0..=WINDOW).map(|number| (number, 1)).collect();
    let has_each_once = || harness.peer.seen() == once;
    assert!(
        eventually(has_each_once, TIMEOUT).await,
        "{:?}",
        harness.peer.seen()
    );
}

/// The gateway is killed after it has sent every PUBLISH and received no PUBREC. It resumes the
/// exchanges, and subscribers get each message once.
#[tokio::test(flavor = "multi_thread")]
async fn killed_gateway_completes_outgoing_qos_2() {
    let harness = Harness::start().await;
    let subscriber = harness.subscriber().await;
    let mut gateway = harness.gateway().await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let before = pusher(&runtime, &gateway.weida).await.unwrap();
    harness
        .relay
        .faults(|faults| faults.blackholed[Direction::Down as usize] = true);
    let push = async |pusher: &Pusher, number: u32| {
        let meta = TransferMeta::default().with_topic("valves.7");
        let body = number.to_string();
        pusher.send_with(meta, body.as_bytes()).await.unwrap();
    };
    for number in 0..WINDOW {
        push(&before, number).await;
    }
    let sent = packet_counter_series("publish", "egress");
    gateway.wait_for_metric(&sent, f64::from(WINDOW)).await;
    gateway.process.kill().unwrap();
    assert!(
        received_counts(&subscriber).is_empty(),
        "Mosquitto waits for PUBREL"
    );
    harness.relay.restore();
    harness.relay.cut();

    let gateway = harness.gateway().await;
    let after = pusher(&runtime, &gateway.weida).await.unwrap();
    push(&after, WINDOW).await;
    let once: BTreeMap<u32, u32> = (0..=WINDOW).map(|number| (number, 1)).collect();
    let has_each_once = || received_counts(&subscriber) == once;
    assert!(
        eventually(has_each_once, TIMEOUT).await,
        "{:?}",
        received_counts(&subscriber)
    );
}

/// Pushes a number, and returns whether it was reported as accepted.
pub(crate) async fn push_accepted(pusher: &Pusher, number: usize) -> bool {
    let meta = TransferMeta::default()
        .with_topic("valves.7")
        .with_report([Acknowledgement::Accepted.into()]);
    let pushed = async {
        let mut transfer = pusher.open(meta).await.ok()?;
        let mut cursors = transfer.cursors()?;
        transfer
            .write_all(number.to_string().as_bytes())
            .await
            .ok()?;
        transfer.finish().ok()?;
        cursors.changed().await
    };
    matches!(timeout(Duration::from_secs(60), pushed).await, Ok(Some(_)))
}
