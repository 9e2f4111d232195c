//! The disk stands in for a destination that is away: clients go on, a kill takes nothing, and everything arrives in its order.
//! [gateway 17]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use weida::{Acknowledgement, Identity, Runtime, RuntimeConfig};
use weida_testkit::{Process, Ready, bin, eventually, eventually_some, free_port};

use crate::at_least_once::{configuration, publisher_of};
use crate::counting_peer::Peer;
use crate::killed::mosquitto;
use crate::world::{Gateway, PATIENCE, finish};

/// One at a time needs a round trip each, with the pause that a receipt may take.
const MESSAGES: usize = 1000;

/// One at the peer at a time: what arrives says in which order messages left.
fn spilling(url: &str) -> String {
    let spill = "ack_on = \"receipt\"\noverflow = \"spill\"\nin_flight = 1\n";
    let store = "[store]\nmin_free_disk = \"0B\"\n[admin]";
    configuration(url)
        .replace("ack_on = \"receipt\"\n", spill)
        .replace("[admin]", store)
}

/// A thousand messages are acknowledged while nobody is at the destination; the gateway is killed, and started again; the peer
/// returns and has all of them, each after the one before it.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_5_spilled_messages_outlive_a_kill_and_arrive_in_order() {
    let mut peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    peer.leave().await;
    let folder = tempfile::tempdir().unwrap().keep();
    let mut gateway = Gateway::run_in(folder.clone(), &spilling(&url)).await;
    let mut publisher = publisher_of(MESSAGES, gateway.mqtt_port, Duration::from_secs(60)).await;
    let status = publisher
        .wait(Duration::from_secs(90))
        .await
        .unwrap()
        .expect("the publisher does not wait for the destination");
    assert_eq!(status.code(), Some(0), "{:?}", publisher.stderr());
    let waits = r#"weida_gateway_route_queued{route="readings"}"#;
    gateway.metric_reaches(waits, MESSAGES as f64).await;
    let spooled = r#"weida_gateway_route_spooled_bytes{route="readings"}"#;
    let bytes = gateway.metric(spooled).await.unwrap();
    assert!(bytes >= MESSAGES as f64, "{bytes} bytes on the disk");
    gateway.law_holds().await;
    gateway.process.kill().unwrap();
    drop(gateway);
    let gateway = Gateway::run_in(folder, &spilling(&url)).await;
    gateway.metric_reaches(waits, MESSAGES as f64).await;
    peer.come_back().await;
    assert!(
        eventually(|| peer.distinct() == MESSAGES, PATIENCE * 3).await,
        "{} arrived",
        peer.distinct()
    );
    let order = peer.order();
    let late = order.windows(2).filter(|it| it[0] > it[1]).count();
    println!(
        "{MESSAGES} acknowledged, {} arrived, {late} out of order",
        order.len()
    );
    assert_eq!(late, 0);
    let delivered = r#"weida_gateway_route_delivered_total{route="readings"}"#;
    gateway.metric_reaches(delivered, MESSAGES as f64).await;
    assert_eq!(gateway.metric(spooled).await, Some(0.0));
    gateway.law_holds().await;
}

/// A weida peer that takes everything but what it is told to choke on, and says so.
pub(crate) struct Choosy {
    pub(crate) chokes: Arc<AtomicBool>,
    taken: Arc<Mutex<Vec<Vec<u8>>>>,
    pub(crate) url: String,
    _binding: weida::Binding,
    _reading: JoinSet<()>,
}

impl Choosy {
    pub(crate) async fn start() -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/in").unwrap();
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let chokes = Arc::new(AtomicBool::new(true));
        let taken = Arc::new(Mutex::new(Vec::new()));
        let (ill, seen) = (Arc::clone(&chokes), Arc::clone(&taken));
        let mut reading = JoinSet::new();
        reading.spawn(async move {
            let _runtime = runtime;
            while let Ok(transfer) = puller.recv().await {
                let reporter = transfer.reporter();
                let Ok(body) = transfer.collect(64).await else {
                    continue;
                };
                if ill.load(Ordering::SeqCst) && body == b"poison" {
                    let mut reporter = reporter.unwrap();
                    let refused = reporter.report(weida::REFUSED_LEVEL, weida::codes::REJECTED);
                    refused.await.unwrap();
                    reporter.finish().await.unwrap();
                    continue;
                }
                let length = body.len() as u64;
                seen.lock().unwrap().push(body);
                if let Some(mut reporter) = reporter {
                    let accepted = Acknowledgement::Accepted.into();
                    reporter.report(accepted, length).await.unwrap();
                    reporter.finish().await.unwrap();
                }
            }
        });
        Self {
            chokes,
            taken,
            url: format!("weida://{key}@{}/in", binding.local_addr()),
            _binding: binding,
            _reading: reading,
        }
    }

    pub(crate) fn taken(&self) -> Vec<Vec<u8>> {
        self.taken.lock().unwrap().clone()
    }
}

/// A message that the destination rejects is dead-lettered at once, the next one arrives, and once the
/// destination is mended an operator sends it on its way again.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_24_a_poison_message_stops_nobody_and_is_replayed() {
    let peer = Choosy::start().await;
    let dead = "ack_on = \"accepted\"\nin_flight = 1\ndead_letter = { max_attempts = 3 }\n";
    let text = configuration(&peer.url)
        .replace("ack_on = \"receipt\"\n", dead)
        .replace("attempt_timeout = \"2s\"", "attempt_timeout = \"500ms\"");
    let folder = tempfile::tempdir().unwrap().keep();
    let gateway = Gateway::run_in(folder.clone(), &text).await;
    let port = gateway.mqtt_port.to_string();
    for payload in ["poison", "next"] {
        let publish = ["-p", &port, "-q", "1", "-t", "plant/a", "-m", payload];
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{said}");
    }
    assert_eq!(peer.taken(), [b"next"]);
    let config = folder.join("gateway.toml").display().to_string();
    let routes = async |arguments: &[&str]| {
        let all = [&["--config", &config, "routes", "dead"], arguments].concat();
        finish(bin("weida-gateway").unwrap(), &all, b"").await
    };
    let (code, listed, said) = routes(&["list", "readings"]).await;
    assert_eq!(code, Some(0), "{said}");
    assert!(
        listed.starts_with("readings.0 refused_by_destination after 1 attempt"),
        "{listed}"
    );
    let (_, shown, _) = routes(&["show", "readings.0"]).await;
    assert!(shown.contains("\"payload\": \"poison\""), "{shown}");
    peer.chokes.store(false, Ordering::SeqCst);
    let (code, told, said) = routes(&["replay", "readings"]).await;
    assert_eq!(
        (code, &*told),
        (Some(0), "1 message queued for replay"),
        "{said}"
    );
    assert!(eventually(|| peer.taken().len() == 2, PATIENCE).await);
    let kept = r#"weida_gateway_route_dead_letters{route="readings"}"#;
    assert!(
        eventually_some(
            || async { gateway.metric(kept).await.filter(|it| *it < 0.5) },
            PATIENCE
        )
        .await
        .is_some()
    );
    println!(
        "1 dead letter of 2 messages, replayed: {} arrived",
        peer.taken().len()
    );
    gateway.law_holds().await;
}

/// The same where somebody else looks after such messages: they go to a broker, each with the reason, the attempts and its route.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_24_a_poison_message_goes_to_a_broker_with_its_reason() {
    let folder = tempfile::tempdir().unwrap().keep();
    let port = free_port();
    let _mosquitto = mosquitto(&folder, port).await;
    let peer = Choosy::start().await;
    let dead = "ack_on = \"accepted\"\nin_flight = 1\n\
        dead_letter = { to = { broker = \"b\", topic = \"dead/{topic}\" }, max_attempts = 3 }\n";
    let broker = format!(
        "[[broker]]\nname = \"b\"\nprotocol = \"mqtt\"\nurl = \"mqtt://127.0.0.1:{port}\"\n\
         mqtt = {{ version = \"5\" }}\n[admin]"
    );
    let text = configuration(&peer.url)
        .replace("ack_on = \"receipt\"\n", dead)
        .replace("attempt_timeout = \"2s\"", "attempt_timeout = \"500ms\"")
        .replace("[admin]", &broker);
    let gateway = Gateway::run_in(folder, &text).await;
    let seen = Process::builder("stdbuf")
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
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let ours = gateway.mqtt_port.to_string();
    for payload in ["poison", "next"] {
        let publish = ["-p", &ours, "-q", "1", "-t", "plant/a", "-m", payload];
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{said}");
    }
    assert_eq!(peer.taken(), [b"next"]);
    let line = seen.line("dead/plant/a poison", PATIENCE).await;
    let line = line.unwrap_or_else(|| panic!("{:?}", seen.stdout()));
    for mark in [
        "weida-reason:refused_by_destination",
        "weida-attempts:1",
        "weida-route:readings",
    ] {
        assert!(line.contains(mark), "{mark} is not in {line}");
    }
    println!("{line}");
    let carried = r#"weida_gateway_route_delivered_total{route="readings.dead"}"#;
    gateway.metric_reaches(carried, 1.0).await;
    gateway.law_holds().await;
}
