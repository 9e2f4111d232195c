//! How a gateway process ends, whoever ends it: signals, exit codes, and what a publisher may rely on afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use weida_testkit::{Process, Signal, eventually, free_address};

use crate::at_least_once::configuration;
use crate::counting_peer::Peer;
use crate::world::{Gateway, PATIENCE, ended, finish, is_long, python, report, script};

/// Messages of a publisher that outlives gateways.
const MESSAGES: usize = 3000;
/// Unacknowledged ones at once: what an end can make a duplicate of.
const WINDOW: usize = 50;

async fn through(port: u16) -> Process {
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

/// SIGHUP is no end: it is answered in the log, and the gateway goes on and drains when it is asked to.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_4_sighup_is_answered_and_ends_nothing() {
    let mut gateway = Gateway::quickstart(&[]).await;
    gateway.process.signal(Signal::Hup).unwrap();
    let answered = gateway
        .process
        .line("configuration unchanged", PATIENCE)
        .await;
    assert!(answered.is_some(), "{:?}", gateway.process.stderr());
    let port = gateway.mqtt_port.to_string();
    let arguments = ["-p", port.as_str(), "-t", "a", "-m", "x", "-q", "1"];
    let (code, _, stderr) = finish("mosquitto_pub", &arguments, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    gateway.process.signal(Signal::Term).unwrap();
    assert_eq!(ended(&mut gateway, Duration::from_secs(10)).await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_ends_at_its_deadline_or_at_a_second_signal() {
    for twice in [false, true] {
        // Nobody is at that address, so what is published waits for ever.
        let nobody = "weida://sha256:0000000000000000000000000000000000000000000000000000000000000000@127.0.0.1:9/in";
        let text = configuration(nobody).replace(
            "data_dir = \"data\"",
            "data_dir = \"data\"\ndrain_timeout = \"4s\"",
        );
        let mut gateway = Gateway::run(&text).await;
        let mut publisher = through(gateway.mqtt_port).await;
        gateway
            .metric_reaches(
                r#"weida_gateway_route_received_total{route="readings"}"#,
                1.0,
            )
            .await;
        let begun = Instant::now();
        gateway.process.signal(Signal::Term).unwrap();
        if twice {
            assert!(gateway.process.line("draining", PATIENCE).await.is_some());
            gateway.process.signal(Signal::Term).unwrap();
        }
        // The publisher still has its messages, so only the aborted drain is a failure.
        let code = ended(&mut gateway, Duration::from_secs(10)).await;
        assert_eq!(code, Some(if twice { 4 } else { 0 }));
        assert_eq!(
            begun.elapsed() < Duration::from_millis(2500),
            twice,
            "{:?}",
            begun.elapsed()
        );
        assert!(acked(&publisher).is_empty(), "nothing was acknowledged");
        publisher.signal(Signal::Kill).unwrap();
    }
}

/// The gateway ends in mid-flow and comes back at the same address: nothing that was acknowledged is missing at the peer, and
/// only what was on its way at the end can be there twice: how many were. It ends once more than `at` messages were there.
async fn comes_back(signal: Signal, at: usize) -> usize {
    let peer = Peer::start().await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let folder = tempfile::tempdir().unwrap();
    let port = free_address();
    let text = configuration(&url).replacen("127.0.0.1:0", &port.to_string(), 1);
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    let mut publisher = through(gateway.mqtt_port).await;
    let begun = || peer.distinct() > at;
    assert!(eventually(begun, PATIENCE).await, "the flow runs");
    gateway.process.signal(signal).unwrap();
    let code = ended(&mut gateway, Duration::from_secs(12)).await;
    if matches!(signal, Signal::Term) {
        assert_eq!(code, Some(0), "{:?}", gateway.process.stderr());
        let summary = gateway.process.line("drained", PATIENCE).await.unwrap();
        let line: serde_json::Value = serde_json::from_str(&summary).unwrap();
        let number = |key: &str| {
            let fields = line.get("fields").unwrap_or(&line);
            fields[key]
                .as_u64()
                .unwrap_or_else(|| panic!("{key} in {summary}"))
        };
        // At the push route everything that was taken came to its end, and each was answered.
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
    let again = Gateway::run_in(folder.path().to_owned(), &text).await;
    let status = publisher.wait(Duration::from_secs(110)).await.unwrap();
    assert_eq!(
        status.expect("the publisher exits").code(),
        Some(0),
        "{:?}",
        publisher.stderr()
    );
    let acked = acked(&publisher);
    assert_eq!(acked.len(), MESSAGES);
    let seen = peer.seen();
    let missing: Vec<_> = acked
        .iter()
        .filter(|number| !seen.contains_key(number))
        .collect();
    assert!(missing.is_empty(), "acknowledged and missing: {missing:?}");
    let extra: usize = seen.values().map(|times| *times as usize - 1).sum();
    assert!(extra <= WINDOW, "{extra} duplicates after one restart");
    again.law_holds().await;
    extra
}

/// So many ends, each at another point of the flow.
async fn comes_back_often(signal: Signal, ends: usize) {
    let mut extra = 0;
    for end in 0..ends {
        let at = MESSAGES / 6 + end * 611 % (MESSAGES / 3);
        extra += comes_back(signal, at).await;
    }
    report(
        &format!("{ends} ends of the gateway by {signal:?} in mid-flow"),
        &format!(
            "no acknowledged message missing, {extra} of {} twice",
            ends * MESSAGES
        ),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scenario_10_a_drain_in_mid_flow_loses_nothing_that_was_acknowledged() {
    comes_back_often(Signal::Term, if is_long() { 20 } else { 1 }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_3_kill_9_in_mid_flow_loses_nothing_that_was_acknowledged() {
    comes_back_often(Signal::Kill, if is_long() { 100 } else { 1 }).await;
}
