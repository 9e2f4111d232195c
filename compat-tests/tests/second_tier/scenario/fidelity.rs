//! Retained values, topic names and trace context pass unchanged between an MQTT broker and the
//! gateway's clients.

use std::collections::BTreeSet;
use std::time::Duration;

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, TcpRelay, free_port, run_command};

use crate::scenario::killed::mosquitto;

/// Returns the retained messages of a server.
async fn retained(port: u16) -> BTreeSet<String> {
    let port = port.to_string();
    let arguments = [
        "-p", &port, "-t", "r/#", "-F", "%t=%p", "-W", "1", "-q", "1",
    ];
    let (_, lines, _) = run_command("mosquitto_sub", &arguments, b"").await;
    lines.lines().map(str::to_owned).collect()
}

async fn retain(port: u16, topic: &str, payload: &str) {
    let port = port.to_string();
    let mut publish = vec!["-p", &port, "-q", "1", "-r", "-t", topic];
    match payload {
        "" => publish.push("-n"),
        payload => publish.extend(["-m", payload]),
    }
    let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
}

/// Waits until the broker and the gateway both have the `expected` retained values.
async fn assert_retained(broker_port: u16, gateway_port: u16, expected: &[&str]) {
    let expected: BTreeSet<_> = expected.iter().map(|line| (*line).to_owned()).collect();
    assert_eq!(retained(broker_port).await, expected);
    let check = || async { (retained(gateway_port).await == expected).then_some(()) };
    let same = weida_testkit::eventually_some(check, TIMEOUT).await;
    assert!(
        same.is_some(),
        "{:?}, not {expected:?}",
        retained(gateway_port).await
    );
}

/// Retained values converge after they are set, cleared, and cleared during an outage. Unchanged
/// values are not forwarded again.
#[tokio::test(flavor = "multi_thread")]
async fn retained_values_are_the_same_on_both_sides() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let relay = TcpRelay::start(([127, 0, 0, 1], port).into(), 1).await;
    let relay = relay.unwrap();
    let text = base_config(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{}"
reconnect = {{ min = "10ms", max = "100ms" }}
mqtt = {{ version = "5", retain_sync = true }}
[[route]]
name = "values"
from = {{ broker = "b", topic = "r/#", qos = 1 }}
to = {{ listener = "mqtt" }}
"##,
        relay.addr()
    ));
    for (topic, payload) in [("r/a", "1"), ("r/b", "1"), ("r/c", "1"), ("r/d", "1")] {
        retain(port, topic, payload).await;
    }
    let gateway = Gateway::run(&text).await;
    let gateway_port = gateway.mqtt_port;
    assert_retained(port, gateway_port, &["r/a=1", "r/b=1", "r/c=1", "r/d=1"]).await;
    // `-R` shows live messages only, not retained ones.
    let live = Process::builder("stdbuf")
        .args([
            "-oL",
            "mosquitto_sub",
            "-d",
            "-R",
            "-p",
            &gateway_port.to_string(),
        ])
        .args(["-q", "1", "-t", "r/#", "-F", "live %t=%p."])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    retain(port, "r/a", "").await;
    assert_retained(port, gateway_port, &["r/b=1", "r/c=1", "r/d=1"]).await;
    relay.faults(|faults| faults.refusing = true);
    relay.cut();
    retain(port, "r/b", "").await;
    retain(port, "r/c", "2").await;
    relay.restore();
    assert_retained(port, gateway_port, &["r/c=2", "r/d=1"]).await;
    let forwarded = r#"weida_gateway_route_received_total{route="values"}"#;
    let forwarded = gateway.metric(forwarded).await.unwrap();
    println!("7 changes, {forwarded} messages forwarded");
    assert!(live.wait_for_line("live r/c=2.", TIMEOUT).await.is_some());
    let lines = live.stdout();
    assert!(
        !lines.iter().any(|line| line.contains("live r/d")),
        "{lines:?}"
    );
    // The broker may send a change twice: from the session, and as a retained message.
    assert!(
        forwarded <= 9.0,
        "unchanged values were forwarded again: {forwarded} messages"
    );
    gateway.assert_counters_balance().await;
}

/// A Mosquitto without persistence is the mirror of another one, which is read as a bridge.
#[tokio::test(flavor = "multi_thread")]
async fn mirror_of_an_old_broker_follows_changes_and_is_restored_after_a_restart() {
    for version in ["3.1.1", "3.1"] {
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let source = free_port();
        let mirror = free_port();
        let _source = mosquitto(folders[0].path(), source).await;
        let mut restarting = mosquitto(folders[1].path(), mirror).await;
        retain(source, "r/door", "old").await;
        retain(source, "r/gone", "old").await;
        let text = base_config(&format!(
            r##"
[[broker]]
name = "source"
url = "mqtt://127.0.0.1:{source}"
mqtt = {{ version = "{version}", client_id = "site" }}
[[broker]]
name = "mirror"
url = "mqtt://127.0.0.1:{mirror}"
[[route]]
name = "values"
from = {{ broker = "source", topic = "r/#" }}
to = {{ broker = "mirror" }}
"##
        ));
        let mut gateway = Gateway::run(&text).await;
        let delivered = r#"weida_gateway_route_delivered_total{route="values"}"#;
        gateway.wait_for_metric(delivered, 2.0).await;
        retain(source, "r/door", "new").await;
        retain(source, "r/gone", "").await;
        assert_retained(source, mirror, &["r/door=new"]).await;
        restarting.kill().unwrap();
        let _restarted = mosquitto(folders[1].path(), mirror).await;
        assert_retained(source, mirror, &["r/door=new"]).await;

        let port = source.to_string();
        let state = [
            "-p",
            &port,
            "-t",
            "$SYS/broker/connection/site/state",
            "-C",
            "1",
        ];
        let state = async || run_command("mosquitto_sub", &state, b"").await.1;
        assert_eq!(state().await.trim(), "1");
        gateway.process.kill().unwrap();
        let is_down = || async { (state().await.trim() == "0").then_some(()) };
        assert!(
            weida_testkit::eventually_some(is_down, TIMEOUT)
                .await
                .is_some()
        );
    }
}

/// The names include characters that other protocols must escape, and a long name.
#[tokio::test(flavor = "multi_thread")]
async fn topic_names_are_preserved() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let text = base_config(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{port}"
mqtt = {{ version = "5" }}
[[route]]
name = "names"
from = {{ listener = "mqtt", topic = "n/#", qos = 1 }}
to = {{ broker = "b" }}
dead_letter = {{ to = "discard" }}
"##
    ));
    let gateway = Gateway::run(&text).await;
    let reader = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-d", "-p", &port.to_string()])
        .args(["-q", "1", "-t", "n/#", "-F", "name <%t>"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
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
    let gateway_port = gateway.mqtt_port.to_string();
    for name in names {
        let publish = [
            "-V",
            "5",
            "-p",
            &gateway_port,
            "-q",
            "1",
            "-t",
            name,
            "-m",
            "x",
        ];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{name}: {stderr}");
        let forwarded = reader
            .wait_for_line(&format!("name <{name}>"), TIMEOUT)
            .await;
        assert!(forwarded.is_some(), "{name}: {:?}", reader.stdout());
    }
    gateway.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_context_is_forwarded_and_never_invented() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let text = base_config(&format!(
        r##"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/in"]
subscribe = ["/up"]
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{port}"
mqtt = {{ version = "5" }}
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "t/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "across"
from = {{ listener = "mqtt", topic = "t/#", qos = 1 }}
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
        .args(["-q", "1", "-t", "#", "-F", "%p has <%P>"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let gateway_port = gateway.mqtt_port.to_string();
    let publish = async |payload: &str, traced: bool| {
        let mut publish = vec![
            "-V",
            "5",
            "-p",
            &gateway_port,
            "-q",
            "1",
            "-t",
            "t/x",
            "-m",
            payload,
        ];
        if traced {
            publish.extend(["-D", "publish", "user-property", "traceparent", parent]);
        }
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    };
    // A pub/sub route drops messages until the subscription is active.
    let first = async {
        loop {
            publish("traced", true).await;
            let soon = tokio::time::timeout(Duration::from_millis(300), reader.recv());
            if let Ok(copy) = soon.await {
                return copy.unwrap();
            }
        }
    };
    let copy = tokio::time::timeout(TIMEOUT, first).await.unwrap();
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
        let line = subscriber
            .wait_for_line(&format!("{payload} has"), TIMEOUT)
            .await;
        let line = line.unwrap_or_else(|| panic!("{payload}: {:?}", subscriber.stdout()));
        assert_eq!(line.contains(parent), traced, "{line}");
        assert_eq!(
            line.matches("traceparent").count(),
            usize::from(traced),
            "{line}"
        );
    }
    println!("5 messages over 3 pairs, 3 of them traced");
    gateway.assert_counters_balance().await;
}
