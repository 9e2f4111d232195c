//! The disk spool during an outage, and dead letters. Spooled messages survive a kill and arrive in
//! order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use weida::{Acknowledgement, Identity, Runtime, RuntimeConfig};
use weida_compat_tests::counting_peer::Peer;
use weida_testkit::{
    Gateway, Process, Ready, TIMEOUT, bin, eventually, eventually_some, free_port, run_command,
};

use crate::scenario::at_least_once::{configuration, start_publisher_with_count};
use crate::scenario::killed::mosquitto;

/// The number of messages. Each one needs a round trip, including a possibly delayed receipt.
const MESSAGES: usize = 1000;

/// Returns a spilling configuration with one message in flight, so that the arrival order is the
/// send order.
fn spill_config(url: &str) -> String {
    let spill = "ack_on = \"receipt\"\noverflow = \"spill\"\nmax_in_flight = 1\n";
    let store = "[store]\nmin_free_disk = \"0B\"\n[admin]";
    configuration(url)
        .replace("ack_on = \"receipt\"\n", spill)
        .replace("[admin]", store)
}

/// A thousand messages are acknowledged while the destination is down. After the gateway is killed
/// and restarted, the peer gets all of them in order.
#[tokio::test(flavor = "multi_thread")]
async fn spooled_messages_survive_a_kill_and_arrive_in_order() {
    let mut peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    peer.stop().await;
    let folder = tempfile::tempdir().unwrap().keep();
    let mut gateway = Gateway::run_in(folder.clone(), &spill_config(&url)).await;
    let mut publisher =
        start_publisher_with_count(MESSAGES, gateway.mqtt_port, Duration::from_secs(60)).await;
    let status = publisher
        .wait(Duration::from_secs(90))
        .await
        .unwrap()
        .expect("the publisher does not wait for the destination");
    assert_eq!(status.code(), Some(0), "{:?}", publisher.stderr());
    let queued = r#"weida_gateway_route_queued{route="readings"}"#;
    gateway.wait_for_metric(queued, MESSAGES as f64).await;
    let spooled = r#"weida_gateway_route_spooled_bytes{route="readings"}"#;
    let bytes = gateway.metric(spooled).await.unwrap();
    assert!(bytes >= MESSAGES as f64, "{bytes} bytes on the disk");
    gateway.assert_counters_balance().await;
    gateway.process.kill().unwrap();
    drop(gateway);
    let gateway = Gateway::run_in(folder, &spill_config(&url)).await;
    gateway.wait_for_metric(queued, MESSAGES as f64).await;
    peer.restart().await;
    assert!(
        eventually(|| peer.distinct() == MESSAGES, TIMEOUT * 3).await,
        "{} arrived",
        peer.distinct()
    );
    let order = peer.order();
    let late = order.windows(2).filter(|pair| pair[0] > pair[1]).count();
    println!(
        "{MESSAGES} acknowledged, {} arrived, {late} out of order",
        order.len()
    );
    assert_eq!(late, 0);
    let delivered = r#"weida_gateway_route_delivered_total{route="readings"}"#;
    gateway.wait_for_metric(delivered, MESSAGES as f64).await;
    assert_eq!(gateway.metric(spooled).await, Some(0.0));
    gateway.assert_counters_balance().await;
}

/// A weida peer that accepts every message, except `poison` while `rejects_poison` is set.
pub(crate) struct RejectingPeer {
    pub(crate) rejects_poison: Arc<AtomicBool>,
    accepted_payloads: Arc<Mutex<Vec<Vec<u8>>>>,
    pub(crate) url: String,
    _binding: weida::Binding,
    _reading: JoinSet<()>,
}

impl RejectingPeer {
    pub(crate) async fn start() -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/in").unwrap();
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let rejects_poison = Arc::new(AtomicBool::new(true));
        let accepted_payloads = Arc::new(Mutex::new(Vec::new()));
        let is_rejecting = Arc::clone(&rejects_poison);
        let payloads = Arc::clone(&accepted_payloads);
        let mut reading = JoinSet::new();
        reading.spawn(async move {
            let _runtime = runtime;
            while let Ok(transfer) = puller.recv().await {
                let reporter = transfer.reporter();
                let Ok(body) = transfer.collect(64).await else {
                    continue;
                };
                if is_rejecting.load(Ordering::SeqCst) && body == b"poison" {
                    let mut reporter = reporter.unwrap();
                    let refused = reporter.report(weida::REFUSED_LEVEL, weida::codes::REJECTED);
                    refused.await.unwrap();
                    reporter.finish().await.unwrap();
                    continue;
                }
                let length = body.len() as u64;
                payloads.lock().unwrap().push(body);
                if let Some(mut reporter) = reporter {
                    let accepted = Acknowledgement::Accepted.into();
                    reporter.report(accepted, length).await.unwrap();
                    reporter.finish().await.unwrap();
                }
            }
        });
        Self {
            rejects_poison,
            accepted_payloads,
            url: format!("weida://{key}@{}/in", binding.local_addr()),
            _binding: binding,
            _reading: reading,
        }
    }

    pub(crate) fn accepted_payloads(&self) -> Vec<Vec<u8>> {
        self.accepted_payloads.lock().unwrap().clone()
    }
}

/// A rejected message is dead-lettered immediately, and the next one arrives. An operator replays
/// it once the destination is fixed.
#[tokio::test(flavor = "multi_thread")]
async fn poison_message_blocks_nothing_and_is_replayed() {
    let peer = RejectingPeer::start().await;
    let dead_letter_keys = "ack_on = \"accepted\"\noverflow = \"block\"\nmax_in_flight = 1\n\
        dead_letter = { max_attempts = 3 }\n";
    let text = configuration(&peer.url)
        .replace("ack_on = \"receipt\"\n", dead_letter_keys)
        .replace("attempt_timeout = \"2s\"", "attempt_timeout = \"500ms\"");
    let folder = tempfile::tempdir().unwrap().keep();
    let gateway = Gateway::run_in(folder.clone(), &text).await;
    let port = gateway.mqtt_port.to_string();
    for payload in ["poison", "next"] {
        let publish = ["-p", &port, "-q", "1", "-t", "plant/a", "-m", payload];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }
    assert_eq!(peer.accepted_payloads(), [b"next"]);
    let config = folder.join("gateway.toml").display().to_string();
    let routes = async |arguments: &[&str]| {
        let full = [&["--config", &config, "routes", "dead"], arguments].concat();
        run_command(bin("weida-gateway").unwrap(), &full, b"").await
    };
    let (code, listed, stderr) = routes(&["list", "readings"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        listed.contains("\nreadings.0 ") && listed.contains("refused_by_destination  1 "),
        "{listed}"
    );
    let (_, details, _) = routes(&["show", "readings.0"]).await;
    assert!(details.contains("\"payload\": \"poison\""), "{details}");
    peer.rejects_poison.store(false, Ordering::SeqCst);
    let (code, output, stderr) = routes(&["replay", "readings"]).await;
    assert_eq!(
        (code, &*output),
        (Some(0), "1 message queued for replay"),
        "{stderr}"
    );
    assert!(eventually(|| peer.accepted_payloads().len() == 2, TIMEOUT).await);
    let stored = r#"weida_gateway_route_dead_letters{route="readings"}"#;
    assert!(
        eventually_some(
            || async { gateway.metric(stored).await.filter(|count| *count < 0.5) },
            TIMEOUT
        )
        .await
        .is_some()
    );
    println!(
        "1 dead letter of 2 messages, replayed: {} arrived",
        peer.accepted_payloads().len()
    );
    gateway.assert_counters_balance().await;
}

/// Dead letters go to a broker, with the reason, the attempts and the route as properties.
#[tokio::test(flavor = "multi_thread")]
async fn a_poison_message_goes_to_a_broker_with_its_reason() {
    let folder = tempfile::tempdir().unwrap().keep();
    let port = free_port();
    let _mosquitto = mosquitto(&folder, port).await;
    let peer = RejectingPeer::start().await;
    let dead_letter_keys = "ack_on = \"accepted\"\noverflow = \"block\"\nmax_in_flight = 1\n\
        dead_letter = { to = { broker = \"b\", topic = \"dead/{topic}\" }, max_attempts = 3 }\n";
    let broker = format!(
        "[[broker]]\nname = \"b\"\nprotocol = \"mqtt\"\nurl = \"mqtt://127.0.0.1:{port}\"\n\
         mqtt = {{ version = \"5\" }}\n[admin]"
    );
    let text = configuration(&peer.url)
        .replace("ack_on = \"receipt\"\n", dead_letter_keys)
        .replace("attempt_timeout = \"2s\"", "attempt_timeout = \"500ms\"")
        .replace("[admin]", &broker);
    let gateway = Gateway::run_in(folder, &text).await;
    let subscriber = Process::builder("stdbuf")
        .args([
            "-oL",
            "mosquitto_sub",
            "-V",
            "5",
            "-d",
            "-p",
            &port.to_string(),
        ])
        .args(["-q", "1", "-t", "dead/#", "-F", "%t %p <%P>"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let gateway_port = gateway.mqtt_port.to_string();
    for payload in ["poison", "next"] {
        let publish = [
            "-p",
            &gateway_port,
            "-q",
            "1",
            "-t",
            "plant/a",
            "-m",
            payload,
        ];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }
    assert_eq!(peer.accepted_payloads(), [b"next"]);
    let line = subscriber
        .wait_for_line("dead/plant/a poison", TIMEOUT)
        .await;
    let line = line.unwrap_or_else(|| panic!("{:?}", subscriber.stdout()));
    for property in [
        "weida-reason:refused_by_destination",
        "weida-attempts:1",
        "weida-route:readings",
    ] {
        assert!(line.contains(property), "{property} is not in {line}");
    }
    println!("{line}");
    let delivered = r#"weida_gateway_route_delivered_total{route="readings.dead"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    gateway.assert_counters_balance().await;
}
