//! Brokers and peers that start late, restart, freeze or flap. The gateway recovers without an
//! operator.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::report;
use weida_testkit::gateway::base_config;
use weida_testkit::mosquitto::ANONYMOUS;
use weida_testkit::raw_mqtt::{Client, publish};
use weida_testkit::{
    Gateway, Process, Ready, Signal, TIMEOUT, TcpRelay, eventually, eventually_some, free_port,
    is_long, mosquitto, run_command,
};

use crate::scenario::at_least_once::start_publisher_with_count;

/// A persistent Mosquitto that can restart on the same directory and port.
pub(crate) struct Broker {
    pub(crate) process: Process,
    folder: PathBuf,
    pub(crate) port: u16,
}

impl Broker {
    pub(crate) async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let port = free_port();
        Self::start_in(folder, port).await
    }

    async fn start_in(folder: PathBuf, port: u16) -> Self {
        Self {
            process: run(&folder, port).await,
            folder,
            port,
        }
    }

    /// Stops the broker gracefully, and starts it again.
    pub(crate) async fn restart(&mut self) {
        self.process.stop(TIMEOUT).await.unwrap();
        self.start_again().await;
    }

    /// Starts the broker with the data from its last graceful stop.
    pub(crate) async fn start_again(&mut self) {
        self.process = run(&self.folder, self.port).await;
    }

    /// Starts a subscriber with a persistent session, which reconnects automatically.
    pub(crate) async fn reader(&self, filter: &str) -> Process {
        let port = self.port.to_string();
        Process::builder("stdbuf")
            .args([
                "-oL",
                "mosquitto_sub",
                "-d",
                "-c",
                "-i",
                "reader",
                "-q",
                "1",
            ])
            .args(["-p", &port, "-t", filter, "-F", "got %p"])
            .ready(Ready::Line("Subscribed".to_owned()))
            .ready_within(TIMEOUT)
            .spawn()
            .await
            .unwrap()
    }
}

async fn run(folder: &Path, port: u16) -> Process {
    let settings = format!(
        "{ANONYMOUS}persistence true\npersistence_location {}/\nmax_queued_messages 0\n",
        folder.display()
    );
    mosquitto::start(folder, port, &settings).await
}

/// Returns a configuration that forwards `plant/#` from the gateway's clients to the broker at
/// `address`.
pub(crate) fn to_broker_config(address: &str, extra: &str) -> String {
    base_config(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{address}"
stall_timeout = "2s"
reconnect = {{ min = "10ms", max = "200ms" }}
mqtt = {{ version = "5", keep_alive = "5s" }}
[[route]]
name = "out"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ broker = "b", qos = 1 }}
{extra}
"##
    ))
}

fn state(route: &str, state: &str) -> String {
    format!(r#"weida_gateway_route_state{{route="{route}",state="{state}"}}"#)
}

/// Waits until a gauge drops to zero, and returns the elapsed time.
pub(crate) async fn wait_for_zero(gateway: &Gateway, series: &str) -> Duration {
    let start = Instant::now();
    let check = || async { gateway.metric(series).await.filter(|now| *now < 0.5) };
    let dropped = eventually_some(check, TIMEOUT).await;
    assert!(dropped.is_some(), "{series} stays up");
    start.elapsed()
}

pub(crate) fn distinct_messages(reader: &Process) -> usize {
    let lines = reader.stdout();
    let numbers = lines.iter().filter_map(|line| line.strip_prefix("got "));
    numbers.collect::<std::collections::BTreeSet<_>>().len()
}

/// The gateway is ready immediately, and every route flows soon after its broker and peer have
/// started.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_can_start_before_its_brokers() {
    let mut peer = Peer::start().await;
    peer.stop().await;
    let port = free_port();
    let route = format!(
        r##"
[[route]]
name = "up"
from = {{ broker = "b", topic = "plant/7/#", qos = 1 }}
to = {{ weida = "weida://{}@{}/readings", pattern = "push" }}
"##,
        peer.fingerprint, peer.address
    );
    let text = to_broker_config(&format!("127.0.0.1:{port}"), &route).replace("plant/#", "out/#");
    let gateway = Gateway::run(&text).await;
    for route in ["up", "out"] {
        assert_eq!(gateway.metric(&state(route, "retrying")).await, Some(1.0));
    }
    let folder = tempfile::tempdir().unwrap().keep();
    let broker = Broker::start_in(folder, port).await;
    peer.restart().await;
    let start = Instant::now();
    let reader = broker.reader("out/#").await;
    let broker_port = port.to_string();
    let gateway_port = gateway.mqtt_port.to_string();
    let done = async {
        for number in 0_u32.. {
            let number = number.to_string();
            for (port, topic) in [(&broker_port, "plant/7/count"), (&gateway_port, "out/x")] {
                let publish = ["-p", port, "-q", "1", "-t", topic, "-m", &number];
                let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
                assert_eq!(code, Some(0), "{stderr}");
            }
            if peer.distinct() > 0 && distinct_messages(&reader) > 0 {
                break;
            }
        }
        for route in ["up", "out"] {
            gateway.wait_for_metric(&state(route, "flowing"), 1.0).await;
        }
    };
    let flows = tokio::time::timeout(Duration::from_secs(35), done).await;
    assert!(flows.is_ok(), "not all routes flow within 35 s");
    println!(
        "2 routes flow {:?} after the last broker started",
        start.elapsed()
    );
    gateway.assert_counters_balance().await;
}

/// The broker restarts five times under load. Every acknowledged message arrives, and few are
/// resent.
#[tokio::test(flavor = "multi_thread")]
async fn broker_restarts_under_load_lose_nothing() {
    const MESSAGES: usize = 3000;
    let mut broker = Broker::start().await;
    let reader = broker.reader("plant/#").await;
    let gateway = Gateway::run(&to_broker_config(&format!("127.0.0.1:{}", broker.port), "")).await;
    let mut publisher = start_publisher_with_count(MESSAGES, gateway.mqtt_port, TIMEOUT * 2).await;
    for restart in 1..=5 {
        let has_progress = || distinct_messages(&reader) >= restart * MESSAGES / 8;
        assert!(
            eventually(has_progress, TIMEOUT).await,
            "{}",
            distinct_messages(&reader)
        );
        broker.restart().await;
    }
    let status = publisher.wait(TIMEOUT * 3).await.unwrap();
    let code = status.expect("all are acknowledged").code();
    assert_eq!(code, Some(0), "{:?}", publisher.stderr());
    let done = eventually(|| distinct_messages(&reader) == MESSAGES, TIMEOUT).await;
    assert!(done, "{} of {MESSAGES} arrived", distinct_messages(&reader));
    let sent = r#"weida_gateway_mqtt_packets_total{broker="b",type="publish",dir="egress"}"#;
    let sent = gateway.metric(sent).await.unwrap();
    println!("{MESSAGES} messages through 5 restarts, none missing, {sent} sent");
    assert!(sent <= 1.2 * MESSAGES as f64, "{sent} sent");
    gateway.assert_counters_balance().await;
}

/// Starts a client that publishes continuously without waiting for acknowledgements.
fn steady_load(port: u16) -> JoinSet<()> {
    let mut load = JoinSet::new();
    load.spawn(async move {
        let mut client = Client::connect(port, "steady").await;
        for number in 1.. {
            client.send(&publish("plant/x", number, b"x")).await;
            sleep(Duration::from_millis(100)).await;
        }
    });
    load
}

/// A frozen broker keeps its socket open. The route reports the stall, and recovers when the broker
/// continues.
#[tokio::test(flavor = "multi_thread")]
async fn frozen_broker_is_detected_and_recovers() {
    let mut broker = Broker::start().await;
    let gateway = Gateway::run(&to_broker_config(&format!("127.0.0.1:{}", broker.port), "")).await;
    let _load = steady_load(gateway.mqtt_port);
    let flowing = state("out", "flowing");
    gateway.wait_for_metric(&flowing, 1.0).await;
    broker.process.signal(Signal::Stop).unwrap();
    let noticed = wait_for_zero(&gateway, &flowing).await;
    assert!(noticed < Duration::from_secs(5), "{noticed:?}");
    // The route must stay stalled for the whole outage.
    sleep(Duration::from_secs(if is_long() { 60 } else { 3 })).await;
    assert_eq!(gateway.metric(&flowing).await, Some(0.0));
    broker.process.signal(Signal::Cont).unwrap();
    let start = Instant::now();
    gateway.wait_for_metric(&flowing, 1.0).await;
    println!(
        "detected after {noticed:?}, flows {:?} after the broker continued",
        start.elapsed()
    );
    report("a frozen broker", &format!("noticed after {noticed:?}"));
    gateway.assert_counters_balance().await;
}

/// Repeated cuts trigger no loop detection, and the gateway reconnects once per cut.
#[tokio::test(flavor = "multi_thread")]
async fn flapping_connection_is_not_mistaken_for_a_loop() {
    const MESSAGES: usize = 1000;
    let broker = Broker::start().await;
    let relay = TcpRelay::start(([127, 0, 0, 1], broker.port).into(), 1).await;
    let relay = relay.unwrap();
    let reader = broker.reader("plant/#").await;
    // The rate limit of the route `out` keeps messages flowing during the cuts.
    let back = r#"rate_limit = { per_second = 300, burst = 10 }
[[route]]
name = "back"
from = { broker = "b", topic = "plant/#", qos = 1 }
to = { listener = "mqtt", topic = "back/{topic}" }
"#;
    let text = to_broker_config(&relay.addr().to_string(), back);
    let gateway = Gateway::run(&text).await;
    let mut publisher = start_publisher_with_count(MESSAGES, gateway.mqtt_port, TIMEOUT * 2).await;
    let (flaps, every) = if is_long() {
        (150, Duration::from_secs(2))
    } else {
        (10, Duration::from_millis(300))
    };
    for _ in 0..flaps {
        sleep(every).await; // Time between two cuts.
        relay.cut();
    }
    let status = publisher.wait(TIMEOUT * 3).await.unwrap();
    assert_eq!(status.expect("all are acknowledged").code(), Some(0));
    let done = eventually(|| distinct_messages(&reader) == MESSAGES, TIMEOUT).await;
    assert!(done, "{} of {MESSAGES}", distinct_messages(&reader));
    let looped = r#"weida_gateway_route_dropped_total{route="out",cause="loop"}"#;
    assert_eq!(gateway.metric(looped).await, None);
    let connects = r#"weida_gateway_broker_connects_total{broker="b"}"#;
    let connects = gateway.metric(connects).await.unwrap();
    println!("{flaps} cuts, {connects} connections, {MESSAGES} messages arrived");
    assert!(connects <= f64::from(flaps + 1), "{connects} connections");
    let up = r#"weida_gateway_broker_up{broker="b"}"#;
    gateway.wait_for_metric(up, 1.0).await;
    gateway.assert_counters_balance().await;
}
