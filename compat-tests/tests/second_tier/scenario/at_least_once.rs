//! A push route with QoS 1 loses no acknowledged message when the weida peer's connection is cut.

use std::time::Duration;

use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::{python, script};
use weida_testkit::{Gateway, Process, TIMEOUT, eventually, free_port};

/// The number of messages to publish.
pub(crate) const MESSAGES: usize = 10_000;
/// The maximum number of unacknowledged messages.
const WINDOW: usize = 50;

/// The number of times that the peer's connection is cut during the test.
const CUTS: usize = 5;
const RECONNECTS: &str = r#"weida_gateway_route_redials_total{route="readings"}"#;

pub(crate) fn configuration(url: &str) -> String {
    let admin = free_port();
    format!(
        r#"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
delivery = "at-least-once"
ack_on = "receipt"
attempt_timeout = "2s"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["plant/#"]
[admin]
bind = "127.0.0.1:{admin}"
"#
    )
}

/// Starts a publisher of `MESSAGES` numbers, with a timeout for each acknowledgement.
pub(crate) async fn publisher(port: u16, ack_timeout: Duration) -> Process {
    start_publisher_with_count(MESSAGES, port, ack_timeout).await
}

/// Starts a publisher of `messages` numbers.
pub(crate) async fn start_publisher_with_count(
    messages: usize,
    port: u16,
    ack_timeout: Duration,
) -> Process {
    let arguments = [
        script("publish_numbered.py"),
        port.to_string(),
        "plant/7/count".to_owned(),
        messages.to_string(),
        WINDOW.to_string(),
        "counter".to_owned(),
    ];
    Process::builder(python())
        .env("ACK_TIMEOUT", ack_timeout.as_secs().to_string())
        .args(arguments)
        .spawn()
        .await
        .unwrap()
}

/// No acknowledged message is missing, and possible duplicates are counted.
#[tokio::test(flavor = "multi_thread")]
async fn connection_cuts_lose_no_acknowledged_message() {
    // Each cut happens while a message has arrived but is not acknowledged.
    let spacing = u32::try_from(MESSAGES / (CUTS + 2)).unwrap();
    let unacknowledged = (1..).map(|nth| nth * spacing).take(CUTS);
    let peer = Peer::start_withholding(unacknowledged.clone().collect()).await;
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let gateway = Gateway::run(&configuration(&url).replace("ack_on = \"receipt\"", "")).await;
    let mut publisher = publisher(gateway.mqtt_port, Duration::from_secs(60)).await;
    for (cut, number) in (1..=CUTS).zip(unacknowledged) {
        assert!(
            eventually(|| peer.seen().contains_key(&number), TIMEOUT).await,
            "messages are flowing before cut {cut}"
        );
        assert_eq!(
            peer.disconnect(&gateway.fingerprint),
            1,
            "one open connection"
        );
        gateway.wait_for_metric(RECONNECTS, cut as f64).await;
    }
    let status = publisher
        .wait(Duration::from_secs(90))
        .await
        .unwrap()
        .expect("every message is acknowledged in the end");
    assert_eq!(status.code(), Some(0), "{:?}", publisher.stderr());
    let acked: Vec<u32> = publisher
        .stdout()
        .iter()
        .map(|line| line.parse().unwrap())
        .collect();
    assert_eq!(acked.len(), MESSAGES);
    assert!(eventually(|| peer.distinct() == MESSAGES, TIMEOUT).await);
    let seen = peer.seen();
    let missing: Vec<_> = acked
        .iter()
        .filter(|number| !seen.contains_key(number))
        .collect();
    assert!(missing.is_empty(), "acknowledged and missing: {missing:?}");
    let extra: u32 = seen.values().map(|count| count - 1).sum();
    let counted = gateway
        .metric(r#"weida_gateway_route_duplicates_possible_total{route="readings"}"#)
        .await
        .unwrap();
    assert!(extra as usize >= CUTS, "each cut repeats a message");
    assert!(
        counted >= f64::from(extra),
        "{extra} arrived twice, {counted} were counted as possible"
    );
    gateway.assert_counters_balance().await;
}
