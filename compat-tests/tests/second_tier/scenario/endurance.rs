//! Long outages. Without `WEIDA_LONG`, the same assertions run over seconds.

use std::time::Duration;

use tokio::time::sleep;
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::report;
use weida_testkit::{Gateway, Process, TIMEOUT, eventually, eventually_some, is_long};

use crate::scenario::at_least_once::{MESSAGES, configuration, publisher};

const MIB: f64 = 1024.0 * 1024.0;

/// Returns the duration of a destination outage.
pub(crate) fn outage_length() -> Duration {
    Duration::from_secs(if is_long() { 600 } else { 3 })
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
    let text = configuration(&url).replace("[[route]]", "[[route]]\noverflow = \"block\"");
    let gateway = Gateway::run(&text).await;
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
    let before = resident_mib(&gateway).await;
    let arrived = peer.distinct();
    sleep(outage_length()).await;
    let grown = resident_mib(&gateway).await - before;
    assert!(grown < 16.0, "memory grew by {grown} MiB while idle");
    assert_eq!(peer.distinct(), arrived, "the peer was down");
    assert!(
        arrived < MESSAGES,
        "the outage began while messages were flowing"
    );
    assert_eq!(gateway.sum("route_spooled_bytes").await, 0.0);
    assert!(publisher.is_running(), "the publisher is blocked");
    peer.restart().await;
    let status = publisher.wait(TIMEOUT * 3).await.unwrap();
    let code = status.expect("the publisher exits").code();
    assert_eq!(code, Some(0), "{:?}", publisher.stderr());
    assert_eq!(publisher.stdout().len(), MESSAGES, "all acknowledged");
    // The receipt comes from the transport, before the peer has read the message.
    let has_all = eventually(|| peer.distinct() == MESSAGES, TIMEOUT).await;
    assert!(has_all, "{} of {MESSAGES}", peer.distinct());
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
            "overflow = \"drop-oldest\"\nmax_in_flight = 4\n\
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
