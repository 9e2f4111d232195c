//! Brokers and peers that are late, gone, frozen or flapping: nobody has to touch the gateway. [gateway 17]

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weida_testkit::{Process, Ready, Signal, TcpRelay, eventually, eventually_some, free_port};

use crate::at_least_once::publisher_of;
use crate::counting_peer::Peer;
use crate::raw_mqtt::{Client, publish};
use crate::world::{Gateway, PATIENCE, common, finish, is_long, report};

/// Mosquitto in a folder and on a port that another one may have had.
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

    /// Ends as its operator would end it, and is there again.
    pub(crate) async fn restart(&mut self) {
        self.process.stop(PATIENCE).await.unwrap();
        self.come_back().await;
    }

    /// Is there again, with what it wrote down when it last ended in peace.
    pub(crate) async fn come_back(&mut self) {
        self.process = run(&self.folder, self.port).await;
    }

    /// A client with a session of its own there, which finds the broker again by itself.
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
            .ready_within(PATIENCE)
            .spawn()
            .await
            .unwrap()
    }
}

async fn run(folder: &Path, port: u16) -> Process {
    let config = format!(
        "user root\nlog_dest none\nlistener {port} 127.0.0.1\nallow_anonymous true\npersistence true\n\
         persistence_location {}/\nmax_queued_messages 0\n",
        folder.display()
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

/// What the gateway's clients publish below `plant` goes to the broker at `address`.
pub(crate) fn outward(address: &str, more: &str) -> String {
    common(&format!(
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
from = {{ listen = "mqtt", filter = "plant/#", qos = 1 }}
to = {{ broker = "b", qos = 1 }}
{more}
"##
    ))
}

fn state(route: &str, state: &str) -> String {
    format!(r#"weida_gateway_route_state{{route="{route}",state="{state}"}}"#)
}

/// How long it takes until a gauge is down.
async fn falls(gateway: &Gateway, series: &str) -> Duration {
    let begun = Instant::now();
    let look = || async { gateway.metric(series).await.filter(|now| *now < 0.5) };
    let fell = eventually_some(look, PATIENCE).await;
    assert!(fell.is_some(), "{series} stays up");
    begun.elapsed()
}

pub(crate) fn distinct(reader: &Process) -> usize {
    let lines = reader.stdout();
    let numbers = lines.iter().filter_map(|it| it.strip_prefix("got "));
    numbers.collect::<std::collections::BTreeSet<_>>().len()
}

/// Started before everybody that it speaks to: ready at once, and every route moves messages soon after the last of them is there.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_1_the_gateway_may_be_started_first() {
    let mut peer = Peer::start().await;
    peer.leave().await;
    let port = free_port();
    let route = format!(
        r##"
[[route]]
name = "up"
from = {{ broker = "b", filter = "plant/7/#", qos = 1 }}
to = {{ weida = "weida://{}@{}/readings", pattern = "push" }}
"##,
        peer.fingerprint, peer.address
    );
    let text = outward(&format!("127.0.0.1:{port}"), &route).replace("plant/#", "out/#");
    let gateway = Gateway::run(&text).await;
    for route in ["up", "out"] {
        assert_eq!(gateway.metric(&state(route, "retrying")).await, Some(1.0));
    }
    let folder = tempfile::tempdir().unwrap().keep();
    let broker = Broker::start_in(folder, port).await;
    peer.come_back().await;
    let begun = Instant::now();
    let reader = broker.reader("out/#").await;
    let (theirs, ours) = (port.to_string(), gateway.mqtt_port.to_string());
    let all = async {
        for number in 0_u32.. {
            let number = number.to_string();
            for (port, topic) in [(&theirs, "plant/7/count"), (&ours, "out/x")] {
                let publish = ["-p", port, "-q", "1", "-t", topic, "-m", &number];
                let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
                assert_eq!(code, Some(0), "{said}");
            }
            if peer.distinct() > 0 && distinct(&reader) > 0 {
                break;
            }
        }
        for route in ["up", "out"] {
            gateway.metric_reaches(&state(route, "flowing"), 1.0).await;
        }
    };
    let flows = tokio::time::timeout(Duration::from_secs(35), all).await;
    assert!(flows.is_ok(), "not all routes flow within 35 s");
    println!(
        "2 routes flow {:?} after the last broker started",
        begun.elapsed()
    );
    gateway.law_holds().await;
}

/// The broker ends and comes back five times under load: every message that was acknowledged is with its client, and what had to be sent
/// again is what was on its way.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_3_a_broker_that_restarts_under_load_costs_nothing() {
    const MESSAGES: usize = 3000;
    let mut broker = Broker::start().await;
    let reader = broker.reader("plant/#").await;
    let gateway = Gateway::run(&outward(&format!("127.0.0.1:{}", broker.port), "")).await;
    let mut publisher = publisher_of(MESSAGES, gateway.mqtt_port, PATIENCE * 2).await;
    for restart in 1..=5 {
        let moves = || distinct(&reader) >= restart * MESSAGES / 8;
        assert!(eventually(moves, PATIENCE).await, "{}", distinct(&reader));
        broker.restart().await;
    }
    let status = publisher.wait(PATIENCE * 3).await.unwrap();
    let code = status.expect("all are acknowledged").code();
    assert_eq!(code, Some(0), "{:?}", publisher.stderr());
    let all = eventually(|| distinct(&reader) == MESSAGES, PATIENCE).await;
    assert!(all, "{} of {MESSAGES} arrived", distinct(&reader));
    let sent = r#"weida_gateway_mqtt_packets_total{broker="b",type="publish",dir="egress"}"#;
    let sent = gateway.metric(sent).await.unwrap();
    println!("{MESSAGES} messages through 5 restarts, none missing, {sent} sent");
    assert!(sent <= 1.2 * MESSAGES as f64, "{sent} sent");
    gateway.law_holds().await;
}

/// Clients that publish all the time and do not wait.
fn steady(port: u16) -> JoinSet<()> {
    let mut load = JoinSet::new();
    load.spawn(async move {
        let mut client = Client::connect(port, "steady").await;
        for number in 1.. {
            client.say(&publish("plant/x", number, b"x")).await;
            sleep(Duration::from_millis(100)).await;
        }
    });
    load
}

/// A broker that is frozen looks connected; the route says that nothing moves, and moves again by itself.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_4_a_frozen_broker_shows_and_is_found_again() {
    let mut broker = Broker::start().await;
    let gateway = Gateway::run(&outward(&format!("127.0.0.1:{}", broker.port), "")).await;
    let _load = steady(gateway.mqtt_port);
    let flowing = state("out", "flowing");
    gateway.metric_reaches(&flowing, 1.0).await;
    broker.process.signal(Signal::Stop).unwrap();
    let noticed = falls(&gateway, &flowing).await;
    assert!(noticed < Duration::from_secs(5), "{noticed:?}");
    sleep(Duration::from_secs(if is_long() { 60 } else { 3 })).await; // the duration is what is tested
    assert_eq!(gateway.metric(&flowing).await, Some(0.0));
    broker.process.signal(Signal::Cont).unwrap();
    let begun = Instant::now();
    gateway.metric_reaches(&flowing, 1.0).await;
    println!(
        "detected after {noticed:?}, flows {:?} after the broker continued",
        begun.elapsed()
    );
    report("a frozen broker", &format!("noticed after {noticed:?}"));
    gateway.law_holds().await;
}

/// A link that is cut again and again is no loop and no attack: each time it is there again soon, and in the end it stays.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_9_a_flapping_link_is_never_taken_for_a_loop() {
    const MESSAGES: usize = 1000;
    let broker = Broker::start().await;
    let relay = TcpRelay::start(([127, 0, 0, 1], broker.port).into(), 1).await;
    let relay = relay.unwrap();
    let reader = broker.reader("plant/#").await;
    let back = r#"
[[route]]
name = "back"
from = { broker = "b", filter = "plant/#", qos = 1 }
to = { listen = "mqtt", topic = "back/{topic}" }
"#;
    let text = outward(&relay.addr().to_string(), back);
    let gateway = Gateway::run(&text).await;
    let mut publisher = publisher_of(MESSAGES, gateway.mqtt_port, PATIENCE * 2).await;
    let (flaps, every) = match is_long() {
        true => (150, Duration::from_secs(2)),
        false => (10, Duration::from_millis(300)),
    };
    for _ in 0..flaps {
        sleep(every).await; // the flapping is what is tested
        relay.cut();
    }
    let status = publisher.wait(PATIENCE * 3).await.unwrap();
    assert_eq!(status.expect("all are acknowledged").code(), Some(0));
    let all = eventually(|| distinct(&reader) == MESSAGES, PATIENCE).await;
    assert!(all, "{} of {MESSAGES}", distinct(&reader));
    let looped = r#"weida_gateway_route_dropped_total{route="out",cause="loop"}"#;
    assert_eq!(gateway.metric(looped).await, Some(0.0));
    let connects = r#"weida_gateway_broker_connects_total{broker="b"}"#;
    let connects = gateway.metric(connects).await.unwrap();
    println!("{flaps} cuts, {connects} connections, {MESSAGES} messages arrived");
    assert!(connects <= f64::from(flaps + 1), "{connects} connections");
    let up = r#"weida_gateway_broker_up{broker="b"}"#;
    gateway.metric_reaches(up, 1.0).await;
    gateway.law_holds().await;
}
