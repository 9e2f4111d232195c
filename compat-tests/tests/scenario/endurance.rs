//! Long outages and soak tests. Without `WEIDA_LONG`, the same assertions run over seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{Process, eventually, eventually_some};

use crate::at_least_once::{MESSAGES, configuration, publisher};
use crate::counting_peer::Peer;
use crate::harness::{Gateway, TIMEOUT, is_long, report};
use crate::outages::Broker;
use crate::raw_mqtt::{Client, puback, publish};

const MIB: f64 = 1024.0 * 1024.0;
/// The pause between two messages of one client in the mixed load.
const SEND_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the duration of a destination outage.
pub(crate) fn outage_length() -> Duration {
    Duration::from_secs(if is_long() { 600 } else { 3 })
}

/// Returns the duration of the mixed load: an hour, or `WEIDA_SOAK_SECONDS`.
fn soak_duration() -> Duration {
    let configured = std::env::var("WEIDA_SOAK_SECONDS").ok();
    let long = configured.map_or(3600, |seconds| seconds.parse().unwrap());
    Duration::from_secs(if is_long() { long } else { 10 })
}

async fn resident_mib(gateway: &Gateway) -> f64 {
    let now = gateway.metric("process_resident_memory_bytes").await;
    now.unwrap() / MIB
}

/// With `block`, an outage delays producers, uses no additional memory, and loses no message.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_slows_the_producer_and_loses_nothing() {
    let mut peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let gateway = Gateway::run(&configuration(&url)).await;
    let mut publisher = publisher(gateway.mqtt_port, outage_length() + TIMEOUT * 2).await;
    let flows = eventually(|| peer.distinct() > MESSAGES / 5, TIMEOUT).await;
    assert!(flows, "{} arrived", peer.distinct());
    peer.stop().await;
    gateway
        .wait_for_metric(
            r#"weida_gateway_route_state{route="readings",state="retrying"}"#,
            1.0,
        )
        .await;
    let (before, arrived) = (resident_mib(&gateway).await, peer.distinct());
    sleep(outage_length()).await;
    let grown = resident_mib(&gateway).await - before;
    assert!(grown < 16.0, "memory grew by {grown} MiB while idle");
    assert_eq!(peer.distinct(), arrived, "the peer was down");
    assert!(
        arrived < MESSAGES,
        "the outage began while messages were flowing"
    );
    assert!(publisher.is_running(), "the publisher is blocked");
    peer.restart().await;
    let status = publisher.wait(TIMEOUT * 3).await.unwrap();
    let code = status.expect("the publisher exits").code();
    assert_eq!(code, Some(0), "{:?}", publisher.stderr());
    assert_eq!(publisher.stdout().len(), MESSAGES, "all acknowledged");
    assert_eq!(peer.distinct(), MESSAGES);
    gateway.assert_counters_balance().await;
    report(
        &format!(
            "destination away for {} s, `block`",
            outage_length().as_secs()
        ),
        &format!("{MESSAGES} messages acknowledged, none missing, {grown:.1} MiB more memory"),
    );
}

/// With `drop-oldest`, the newest messages arrive after the outage, and the counter equals the
/// number of missing ones.
#[tokio::test(flavor = "multi_thread")]
async fn drop_oldest_counts_every_missing_message() {
    const SENT: usize = 2000;
    let mut peer = Peer::start().await;
    peer.stop().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = configuration(&url)
        .replace("at-least-once", "at-most-once")
        .replace(
            "ack_on = \"receipt\"",
            "overflow = \"drop-oldest\"\nin_flight = 4\n\
             buffer = { messages = 100, bytes = \"1MiB\" }",
        );
    let gateway = Gateway::run(&text).await;
    let port = gateway.mqtt_port.to_string();
    let mut publisher = Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", "plant/7/count", "-q", "0", "-l"])
        .spawn()
        .await
        .unwrap();
    let numbers: Vec<String> = (0..SENT).map(|number| format!("{number}\n")).collect();
    publisher.write_stdin(numbers.concat().as_bytes()).unwrap();
    let received = r#"weida_gateway_route_received_total{route="readings"}"#;
    gateway.wait_for_metric(received, SENT as f64).await;
    sleep(outage_length()).await;
    assert_eq!(peer.distinct(), 0);
    peer.restart().await;
    assert!(eventually(|| peer.seen().contains_key(&(SENT as u32 - 1)), TIMEOUT).await);
    let converged = eventually_some(
        || async {
            let dropped = gateway.sum("route_dropped_total").await;
            (peer.distinct() + dropped as usize == SENT).then_some(dropped)
        },
        TIMEOUT,
    )
    .await;
    let arrived = peer.distinct();
    let dropped = converged
        .unwrap_or_else(|| panic!("{arrived} arrived, which does not match the drop counter"));
    assert!(dropped > 0.0 && arrived >= 100, "{dropped} and {arrived}");
    gateway.assert_counters_balance().await;
    report(
        &format!(
            "destination away for {} s, `drop-oldest`",
            outage_length().as_secs()
        ),
        &format!("{SENT} messages: {arrived} there, {dropped} counted as dropped"),
    );
}

/// Runs traffic in both directions with client churn, connection cuts and broker kills. Memory and
/// file descriptors stay flat, and every message is accounted for.
#[tokio::test(flavor = "multi_thread")]
async fn memory_and_descriptors_stay_flat_under_mixed_load() {
    let peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let extra = r#"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "down"
from = { weida = "/in", pattern = "pull" }
to = { listener = "mqtt", topic = "{topic}" }
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/in"]
[admin]"#;
    let text = configuration(&url).replace("[admin]", extra).replace(
        "publish = [\"plant/#\"]",
        "publish = [\"#\"]\nsubscribe = [\"#\"]",
    );
    let mut broker = Broker::start().await;
    let text = format!(
        r#"{text}
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{}"
reconnect = {{ min = "10ms", max = "200ms" }}

[[route]]
name = "out"
from = {{ listener = "mqtt", filter = "out/#", qos = 1 }}
to = {{ broker = "b", qos = 1 }}
"#,
        broker.port
    );
    let gateway = Gateway::run(&text).await;
    let port = gateway.mqtt_port;
    let acknowledged = Arc::new(AtomicU32::new(0));
    let mut load = JoinSet::new();

    let counted = Arc::clone(&acknowledged);
    load.spawn(async move {
        let mut sensor = Client::connect(port, "sensor").await;
        loop {
            // Numbers repeat, so that the peer's table of them stays small.
            let number = counted.load(Relaxed) % 10_000;
            let payload = number.to_string();
            sensor
                .send(&publish("plant/7/count", 1, payload.as_bytes()))
                .await;
            sensor.expect_bytes(&puback(1)).await;
            counted.fetch_add(1, Relaxed);
            sleep(SEND_INTERVAL).await;
        }
    });
    load.spawn(async move {
        let mut meter = Client::connect(port, "meter").await;
        loop {
            meter.send(&publish("out/7", 1, b"21.5")).await;
            meter.expect_bytes(&puback(1)).await;
            sleep(SEND_INTERVAL).await;
        }
    });
    let to_gateway = format!("{}/in", gateway.weida);
    load.spawn(async move {
        let mut display = Client::connect(port, "display").await;
        display.subscribe("cmd/#").await;
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let tls = ClientTls::new(Trust::by_address());
        let pusher = runtime.pusher(tls.with_identity(Identity::generate().unwrap()));
        pusher.connect(&to_gateway).await.unwrap();
        loop {
            let meta = TransferMeta::default().with_topic("cmd.7");
            pusher.send_with(meta, b"open").await.unwrap();
            let packet_id = display.expect_publish("cmd/7", b"open").await;
            display.send(&puback(packet_id)).await;
            sleep(SEND_INTERVAL).await;
        }
    });
    load.spawn(async move {
        for round in 0_u64.. {
            let mut client = Client::connect(port, &format!("visitor-{round}")).await;
            client.subscribe("nothing/#").await;
            drop(client);
            // Stay below the rate at which the system runs out of ephemeral ports.
            sleep(SEND_INTERVAL).await;
        }
    });

    let end = Instant::now() + soak_duration();
    // The baseline is taken after the first fifth of the run, when tables and pools have reached
    // their steady size.
    let mut first = None;
    for fifth in (0..5).rev() {
        sleep_until(end - soak_duration() * fifth / 5).await;
        if let Some(ended) = load.try_join_next() {
            panic!("the load ended: {ended:?}");
        }
        let open = gateway.metric("process_open_fds").await.unwrap();
        let now = (resident_mib(&gateway).await, open);
        let (memory, files) = *first.get_or_insert(now);
        assert!(now.0 < memory * 1.05 + 8.0, "{memory} MiB, now {}", now.0);
        assert!(now.1 < files + 16.0, "{files} descriptors, now {}", now.1);
        if fifth > 0 {
            let cut = eventually(|| peer.disconnect(&gateway.fingerprint) == 1, TIMEOUT).await;
            assert!(cut, "the gateway did not reconnect");
            broker.process.kill().unwrap();
            let delivered = r#"weida_gateway_route_delivered_total{route="out"}"#;
            let before = gateway.metric(delivered).await.unwrap();
            broker.start_again().await;
            gateway.wait_for_metric(delivered, before + 2.0).await;
        }
    }
    load.shutdown().await;
    let acknowledged = acknowledged.load(Relaxed);
    assert!(acknowledged > 20, "{acknowledged}");
    let arrived = || peer.seen().values().sum::<u32>();
    let converged = eventually(|| arrived() >= acknowledged, TIMEOUT).await;
    assert!(converged, "{} of {acknowledged} acknowledged", arrived());
    gateway.assert_counters_balance().await;
    let (before, after) = (first.unwrap().0, resident_mib(&gateway).await);
    report(
        &format!("mixed load for {} s", soak_duration().as_secs()),
        &format!(
            "{} messages, {before:.1} MiB at first, {after:.1} MiB in the end",
            gateway.sum("route_received_total").await
        ),
    );
}
