//! The gateway is killed between an existing broker and a weida peer: nothing that was acknowledged is missing, and what a hop
//! promised to deliver once it delivers once. [mqtt 13] [mqtt 4.3]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::timeout;
use weida::{
    Acknowledgement, ClientTls, Identity, Pusher, Runtime, RuntimeConfig, TransferMeta, Trust,
};
use weida_testkit::{Direction, Process, Ready, TcpRelay, eventually, free_port};

use crate::counting_peer::Peer;
use crate::world::{Gateway, PATIENCE, finish};

/// As many as Mosquitto sends before the first is acknowledged.
const WINDOW: u32 = 20;

/// Mosquitto, a relay in front of it, and the folder of the gateway.
struct World {
    _mosquitto: Process,
    port: String,
    relay: TcpRelay,
    peer: Peer,
    folder: PathBuf,
}

impl World {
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

    /// The gateway on what the last one left, once it reads the broker.
    async fn gateway(&self) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listen]]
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
from = {{ broker = "b", filter = "plant/#", qos = 2 }}
to = {{ weida = "weida://{peer}@{address}/readings", pattern = "push" }}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "b", qos = 2 }}
[[grant]]
who = ["peer:*"]
listen = "weida"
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
        gateway.metric_reaches(granted, 1.0).await;
        gateway
    }

    /// Publishes these numbers at QoS 2 and waits until Mosquitto has them.
    async fn publish(&self, numbers: std::ops::Range<u32>) {
        let lines: String = numbers.map(|number| format!("{number}\n")).collect();
        let publish = ["-p", &self.port, "-q", "2", "-t", "plant/7/count", "-l"];
        let (code, _, stderr) = finish("mosquitto_pub", &publish, lines.as_bytes()).await;
        assert_eq!(code, Some(0), "{stderr}");
    }

    /// A subscriber of what weida peers push, at QoS 2.
    async fn subscriber(&self) -> Process {
        Process::builder("stdbuf")
            .args(["-oL", "mosquitto_sub", "-d", "-p", &self.port])
            .args(["-q", "2", "-t", "valves/#", "-F", "got %p"])
            .ready(Ready::Line("Subscribed".to_owned()))
            .ready_within(PATIENCE)
            .spawn()
            .await
            .unwrap()
    }
}

pub(crate) async fn mosquitto(folder: &Path, port: u16) -> Process {
    let config = format!(
        "user root\nlog_dest none\nlistener {port} 127.0.0.1\nallow_anonymous true\n\
         max_queued_messages 0\nmax_inflight_messages {WINDOW}\n"
    );
    let file = folder.join("mosquitto.conf");
    std::fs::write(&file, config).unwrap();
    Process::builder("/usr/sbin/mosquitto")
        .arg("-c")
        .arg(&file)
        .ready(Ready::Port(([127, 0, 0, 1], port).into()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

fn packets(kind: &str, dir: &str) -> String {
    format!(r#"weida_gateway_mqtt_packets_total{{broker="b",type="{kind}",dir="{dir}"}}"#)
}

/// A pusher that is connected, unless the gateway is gone again.
pub(crate) async fn pusher(runtime: &Runtime, gateway: &str) -> Result<Pusher, weida::Error> {
    let identity = Identity::generate().unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let pusher = runtime.pusher(tls);
    pusher.connect(&format!("{gateway}/down")).await?;
    Ok(pusher)
}

/// How often each number came.
fn got(subscriber: &Process) -> BTreeMap<u32, u32> {
    let mut times = BTreeMap::new();
    for line in subscriber.stdout() {
        if let Some(number) = line.strip_prefix("got ") {
            *times.entry(number.parse().unwrap()).or_default() += 1;
        }
    }
    times
}

/// Killed with every PUBREC written and none heard: Mosquitto sends all of them again, and the peer gets none of them twice.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_5_a_killed_gateway_doubles_no_qos_2_message_of_the_broker() {
    let world = World::start().await;
    let mut gateway = world.gateway().await;
    world
        .relay
        .faults(|faults| faults.swallowed[Direction::Up as usize] = true);
    world.publish(0..WINDOW).await;
    let pubrecs = packets("pubrec", "egress");
    gateway.metric_reaches(&pubrecs, f64::from(WINDOW)).await;
    gateway.process.kill().unwrap();
    world.relay.restore();
    world.relay.cut();

    let gateway = world.gateway().await;
    world.publish(WINDOW..WINDOW + 1).await;
    let pubcomps = packets("pubcomp", "egress");
    let all = f64::from(WINDOW + 1);
    gateway.metric_reaches(&pubcomps, all).await;
    let repeated = r#"weida_gateway_mqtt_dup_in_total{broker="b"}"#;
    let repeated = gateway.metric(repeated).await.unwrap();
    assert!(repeated >= f64::from(WINDOW), "{repeated} were resent");
    let once: BTreeMap<u32, u32> = (0..=WINDOW).map(|number| (number, 1)).collect();
    let there = || world.peer.seen() == once;
    assert!(eventually(there, PATIENCE).await, "{:?}", world.peer.seen());
}

/// Killed with every PUBLISH written and no PUBREC heard: what weida peers had given away goes on where it was, and each message
/// reaches the broker's subscribers once.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_7_a_killed_gateway_finishes_what_it_sent_to_the_broker() {
    let world = World::start().await;
    let subscriber = world.subscriber().await;
    let mut gateway = world.gateway().await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let before = pusher(&runtime, &gateway.weida).await.unwrap();
    world
        .relay
        .faults(|faults| faults.swallowed[Direction::Down as usize] = true);
    let push = async |pusher: &Pusher, number: u32| {
        let meta = TransferMeta::default().with_topic("valves.7");
        let body = number.to_string();
        pusher.send_with(meta, body.as_bytes()).await.unwrap();
    };
    for number in 0..WINDOW {
        push(&before, number).await;
    }
    let sent = packets("publish", "egress");
    gateway.metric_reaches(&sent, f64::from(WINDOW)).await;
    gateway.process.kill().unwrap();
    assert!(got(&subscriber).is_empty(), "Mosquitto waits for PUBREL");
    world.relay.restore();
    world.relay.cut();

    let gateway = world.gateway().await;
    let after = pusher(&runtime, &gateway.weida).await.unwrap();
    push(&after, WINDOW).await;
    let once: BTreeMap<u32, u32> = (0..=WINDOW).map(|number| (number, 1)).collect();
    let there = || got(&subscriber) == once;
    assert!(eventually(there, PATIENCE).await, "{:?}", got(&subscriber));
}

/// Pushes a number and waits to be told that the broker has it.
pub(crate) async fn told(pusher: &Pusher, number: usize) -> bool {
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
