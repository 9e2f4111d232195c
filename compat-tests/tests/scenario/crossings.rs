//! What crosses as it was: retained values, names and traces, between an existing broker and the gateway's own clients. [gateway 17]

use std::collections::BTreeSet;
use std::time::Duration;

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_testkit::{Process, Ready, TcpRelay, free_port};

use crate::killed::mosquitto;
use crate::world::{Gateway, PATIENCE, common, finish};

/// The retained messages of a server.
async fn retained(port: u16) -> BTreeSet<String> {
    let port = port.to_string();
    let all = [
        "-p", &port, "-t", "r/#", "-F", "%t=%p", "-W", "1", "-q", "1",
    ];
    let (_, lines, _) = finish("mosquitto_sub", &all, b"").await;
    lines.lines().map(str::to_owned).collect()
}

async fn retain(port: u16, topic: &str, payload: &str) {
    let port = port.to_string();
    let mut publish = vec!["-p", &port, "-q", "1", "-r", "-t", topic];
    match payload {
        "" => publish.push("-n"),
        payload => publish.extend(["-m", payload]),
    }
    let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
    assert_eq!(code, Some(0), "{said}");
}

/// Both sides have the same values once the gateway has looked.
async fn are_equal(theirs: u16, ours: u16, wanted: &[&str]) {
    let wanted: BTreeSet<_> = wanted.iter().map(|it| (*it).to_owned()).collect();
    assert_eq!(retained(theirs).await, wanted);
    let look = || async { (retained(ours).await == wanted).then_some(()) };
    let same = weida_testkit::eventually_some(look, PATIENCE).await;
    assert!(same.is_some(), "{:?}, not {wanted:?}", retained(ours).await);
}

/// Values that are set, cleared, and cleared while nobody hears of it are the same on both sides afterwards; what did not change does
/// not cross again.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_17_retained_values_are_the_same_on_both_sides() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let relay = TcpRelay::start(([127, 0, 0, 1], port).into(), 1).await;
    let relay = relay.unwrap();
    let text = common(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{}"
reconnect = {{ min = "10ms", max = "100ms" }}
mqtt = {{ version = "5", retain_sync = true }}
[[route]]
name = "values"
from = {{ broker = "b", filter = "r/#", qos = 1 }}
to = {{ listen = "mqtt" }}
"##,
        relay.addr()
    ));
    for (topic, payload) in [("r/a", "1"), ("r/b", "1"), ("r/c", "1"), ("r/d", "1")] {
        retain(port, topic, payload).await;
    }
    let gateway = Gateway::run(&text).await;
    let ours = gateway.mqtt_port;
    are_equal(port, ours, &["r/a=1", "r/b=1", "r/c=1", "r/d=1"]).await;
    // What is told now, and not what is kept.
    let told = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-d", "-R", "-p", &ours.to_string()])
        .args(["-q", "1", "-t", "r/#", "-F", "live %t=%p."])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    retain(port, "r/a", "").await;
    are_equal(port, ours, &["r/b=1", "r/c=1", "r/d=1"]).await;
    relay.faults(|faults| faults.refusing = true);
    relay.cut();
    retain(port, "r/b", "").await;
    retain(port, "r/c", "2").await;
    relay.restore();
    are_equal(port, ours, &["r/c=2", "r/d=1"]).await;
    let crossed = r#"weida_gateway_route_received_total{route="values"}"#;
    let crossed = gateway.metric(crossed).await.unwrap();
    println!("7 changes, {crossed} messages forwarded");
    assert!(told.line("live r/c=2.", PATIENCE).await.is_some());
    let lines = told.stdout();
    assert!(!lines.iter().any(|it| it.contains("live r/d")), "{lines:?}");
    // The broker may say twice what changed meanwhile: in the session, and among what it keeps.
    assert!(crossed <= 9.0, "no flood: {crossed}");
    gateway.law_holds().await;
}

/// Names that other protocols spell in other ways come out as they went in, and so does a long one.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_18_names_come_out_as_they_went_in() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let text = common(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{port}"
mqtt = {{ version = "5" }}
[[route]]
name = "names"
from = {{ listen = "mqtt", filter = "n/#", qos = 1 }}
to = {{ broker = "b" }}
dead_letter = {{ to = "discard" }}
"##
    ));
    let gateway = Gateway::run(&text).await;
    let reader = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-d", "-p", &port.to_string()])
        .args(["-q", "1", "-t", "n/#", "-F", "name <%t>"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let long = format!("n/{}", "x".repeat(300));
    let names = [
        "n/with space",
        "n/a.b",
        "n/..",
        "n/100%",
        "n/%2E",
        "n/%252E",
        "n/*",
        "n/>",
        "n/grün/湯",
        "n//x",
        "n/",
        "n/$x",
        &long,
    ];
    let ours = gateway.mqtt_port.to_string();
    for name in names {
        let publish = ["-V", "5", "-p", &ours, "-q", "1", "-t", name, "-m", "x"];
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{name}: {said}");
        let crossed = reader.line(&format!("name <{name}>"), PATIENCE).await;
        assert!(crossed.is_some(), "{name}: {:?}", reader.stdout());
    }
    gateway.law_holds().await;
}

/// A trace goes on over both hops as it came, and nobody makes one up.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_23_a_trace_goes_on_and_none_is_invented() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let text = common(&format!(
        r##"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/in"]
subscribe = ["/up"]
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{port}"
mqtt = {{ version = "5" }}
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "t/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "across"
from = {{ listen = "mqtt", filter = "t/#", qos = 1 }}
to = {{ broker = "b" }}
[[route]]
name = "in"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ broker = "b" }}
"##
    ));
    let gateway = Gateway::run(&text).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let reader = runtime.subscriber(tls.clone());
    reader.subscribe("#").await.unwrap();
    reader
        .connect(&format!("{}/up", gateway.weida))
        .await
        .unwrap();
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
        .args(["-q", "1", "-t", "#", "-F", "%p has <%P>"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let ours = gateway.mqtt_port.to_string();
    let publish = async |payload: &str, traced: bool| {
        let mut publish = vec![
            "-V", "5", "-p", &ours, "-q", "1", "-t", "t/x", "-m", payload,
        ];
        if traced {
            publish.extend(["-D", "publish", "user-property", "traceparent", parent]);
        }
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{said}");
    };
    // A fan-out keeps nothing for a subscription that does not stand yet.
    let first = async {
        loop {
            publish("traced", true).await;
            let soon = tokio::time::timeout(Duration::from_millis(300), reader.recv());
            if let Ok(copy) = soon.await {
                return copy.unwrap();
            }
        }
    };
    let copy = tokio::time::timeout(PATIENCE, first).await.unwrap();
    let trace = copy.meta().trace.expect("the trace is forwarded");
    assert_eq!(trace.to_string(), parent);
    publish("plain", false).await;
    let plain = async {
        loop {
            let copy = reader.recv().await.unwrap();
            let trace = copy.meta().trace;
            if copy.collect(64).await.unwrap() == b"plain" {
                return trace;
            }
        }
    };
    assert!(plain.await.is_none(), "an untraced message gets no trace");
    let pusher = runtime.pusher(tls);
    pusher
        .connect(&format!("{}/in", gateway.weida))
        .await
        .unwrap();
    let meta = weida::TransferMeta::default()
        .with_topic("w")
        .with_trace(trace);
    pusher.send_with(meta, b"pushed").await.unwrap();
    for (payload, traced) in [("traced", true), ("plain", false), ("pushed", true)] {
        let line = seen.line(&format!("{payload} has"), PATIENCE).await;
        let line = line.unwrap_or_else(|| panic!("{payload}: {:?}", seen.stdout()));
        assert_eq!(line.contains(parent), traced, "{line}");
        assert_eq!(
            line.matches("traceparent").count(),
            usize::from(traced),
            "{line}"
        );
    }
    println!("5 messages over 3 pairs, 3 of them traced");
    gateway.law_holds().await;
}
