//! Tests of gateway shutdown: signals, exit codes, and that no acknowledged message is lost.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::{python, report, script};
use weida_testkit::{
    Gateway, Process, Signal, TIMEOUT, eventually, free_address, is_long, run_command,
};

use crate::scenario::at_least_once::configuration;

/// The number of messages from a publisher that reconnects across gateway restarts.
const MESSAGES: usize = 3000;
/// The maximum number of unacknowledged messages, which bounds the duplicates per restart.
const WINDOW: usize = 50;

async fn reconnecting_publisher(port: u16) -> Process {
    Process::builder(python())
        .args([
            script("publish_through.py"),
            port.to_string(),
            "plant/7/count".to_owned(),
            MESSAGES.to_string(),
            WINDOW.to_string(),
            "counter".to_owned(),
        ])
        .spawn()
        .await
        .unwrap()
}

fn acked(publisher: &Process) -> BTreeSet<u32> {
    publisher
        .stdout()
        .iter()
        .map(|line| line.parse().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_and_does_not_stop_the_gateway() {
    let mut gateway = Gateway::quickstart(&[]).await;
    gateway.process.signal(Signal::Hup).unwrap();
    let logged = gateway
        .process
        .wait_for_line("configuration unchanged", TIMEOUT)
        .await;
    assert!(logged.is_some(), "{:?}", gateway.process.stderr());
    let port = gateway.mqtt_port.to_string();
    let arguments = ["-p", port.as_str(), "-t", "a", "-m", "x", "-q", "1"];
    let (code, _, stderr) = run_command("mosquitto_pub", &arguments, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    gateway.process.signal(Signal::Term).unwrap();
    assert_eq!(
        gateway.wait_for_exit(Duration::from_secs(10)).await,
        Some(0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_ends_at_its_deadline_or_at_a_second_signal() {
    for twice in [false, true] {
        // Nothing listens at this address, so messages are never delivered.
        let unreachable = "weida://sha256:0000000000000000000000000000000000000000000000000000000000000000@127.0.0.1:9/in";
        let text = configuration(unreachable)
            .replace(
                "data_dir = \"data\"",
                "data_dir = \"data\"\ndrain_timeout = \"4s\"",
            )
            .replace("[[route]]", "[[route]]\noverflow = \"block\"");
        let mut gateway = Gateway::run(&text).await;
        let mut publisher = reconnecting_publisher(gateway.mqtt_port).await;
        gateway
            .wait_for_metric(
                r#"weida_gateway_route_received_total{route="readings"}"#,
                1.0,
            )
            .await;
        let start = Instant::now();
        gateway.process.signal(Signal::Term).unwrap();
        if twice {
            assert!(
                gateway
                    .process
                    .wait_for_line("draining", TIMEOUT)
                    .await
                    .is_some()
            );
            gateway.process.signal(Signal::Term).unwrap();
        }
        // Undelivered messages were never acknowledged, so a drain timeout exits with 0. Only a
        // drain that a second signal aborts is a failure.
        let code = gateway.wait_for_exit(Duration::from_secs(10)).await;
        assert_eq!(code, Some(if twice { 4 } else { 0 }));
        assert_eq!(
            start.elapsed() < Duration::from_millis(2500),
            twice,
            "{:?}",
            start.elapsed()
        );
        assert!(acked(&publisher).is_empty(), "nothing was acknowledged");
        publisher.signal(Signal::Kill).unwrap();
    }
}

/// Stops the gateway with `signal` once more than `threshold` messages have arrived, and restarts
/// it. Checks that no acknowledged message is missing, and returns the number of duplicates.
async fn restart_mid_flow(signal: Signal, threshold: usize) -> usize {
    let peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let folder = tempfile::tempdir().unwrap();
    let port = free_address();
    // With a spool, the publisher could run ahead of the deliveries.
    let text = configuration(&url)
        .replacen("127.0.0.1:0", &port.to_string(), 1)
        .replace("[[route]]", "[[route]]\noverflow = \"block\"");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    let mut publisher = reconnecting_publisher(gateway.mqtt_port).await;
    let has_started = || peer.distinct() > threshold;
    assert!(
        eventually(has_started, TIMEOUT).await,
        "messages are flowing"
    );
    gateway.process.signal(signal).unwrap();
    let code = gateway.wait_for_exit(Duration::from_secs(12)).await;
    if matches!(signal, Signal::Term) {
        assert_eq!(code, Some(0), "{:?}", gateway.process.stderr());
        let summary = gateway
            .process
            .wait_for_line("drained", TIMEOUT)
            .await
            .unwrap();
        let line: serde_json::Value = serde_json::from_str(&summary).unwrap();
        let number = |key: &str| {
            let fields = line.get("fields").unwrap_or(&line);
            fields[key]
                .as_u64()
                .unwrap_or_else(|| panic!("{key} in {summary}"))
        };
        // Every message that the route received was delivered and acknowledged.
        assert_eq!(
            (number("unsettled"), number("dropped")),
            (0, 0),
            "{summary}"
        );
        assert_eq!(number("settled"), number("delivered"), "{summary}");
        assert!(
            number("delivered") >= acked(&publisher).len() as u64,
            "{summary}"
        );
        assert!(number("delivered") >= peer.distinct() as u64, "{summary}");
    }
    let before = acked(&publisher).len();
    assert!(before < MESSAGES, "the gateway stopped mid-flow");
    let restarted = Gateway::run_in(folder.path().to_owned(), &text).await;
    let status = publisher.wait(Duration::from_secs(110)).await.unwrap();
    assert_eq!(
        status.expect("the publisher exits").code(),
        Some(0),
        "{:?}",
        publisher.stderr()
    );
    let acked = acked(&publisher);
    assert_eq!(acked.len(), MESSAGES);
    // The receipt comes from the transport, before the peer has read the message.
    let has_all = eventually(|| peer.distinct() == MESSAGES, TIMEOUT).await;
    let seen = peer.seen();
    let missing: Vec<_> = acked
        .iter()
        .filter(|number| !seen.contains_key(number))
        .collect();
    assert!(
        has_all && missing.is_empty(),
        "acknowledged and missing: {missing:?}"
    );
    let duplicates: usize = seen.values().map(|count| *count as usize - 1).sum();
    assert!(
        duplicates <= WINDOW,
        "{duplicates} duplicates after one restart"
    );
    restarted.assert_counters_balance().await;
    duplicates
}

/// Repeats the restart `restarts` times, each at another point of the flow.
async fn restart_repeatedly(signal: Signal, restarts: usize) {
    let mut duplicates = 0;
    for round in 0..restarts {
        let threshold = MESSAGES / 6 + round * 611 % (MESSAGES / 3);
        duplicates += restart_mid_flow(signal, threshold).await;
    }
    report(
        &format!("{restarts} ends of the gateway by {signal:?} in mid-flow"),
        &format!(
            "no acknowledged message missing, {duplicates} of {} twice",
            restarts * MESSAGES
        ),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_mid_flow_loses_no_acknowledged_message() {
    restart_repeatedly(Signal::Term, if is_long() { 20 } else { 1 }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_mid_flow_loses_no_acknowledged_message() {
    restart_repeatedly(Signal::Kill, if is_long() { 100 } else { 1 }).await;
}
