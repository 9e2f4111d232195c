//! Tests loop prevention with routes in both directions between an MQTT broker and a NATS server,
//! for the same topics.

use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::{sleep, timeout};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, Ready, TIMEOUT, eventually, eventually_some,
    free_port, run_command,
};

use super::NatsClient;
use crate::scenario::killed::mosquitto;

/// A message that returns has the gateway's `via` entry and is suppressed, so each side gets one
/// copy.
#[tokio::test(flavor = "multi_thread")]
async fn two_way_bridge_delivers_one_copy() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let client = NatsClient::connect(&server).await;
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[broker]]
name = "m"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{port}"
mqtt = {{ version = "5" }}
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[route]]
name = "there"
from = {{ broker = "m", topic = "x/#" }}
to = {{ broker = "n" }}
delivery = "at-most-once"
[[route]]
name = "back"
from = {{ broker = "n", subject = "x.>" }}
to = {{ broker = "m" }}
delivery = "at-most-once"
overflow = "drop-newest"
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await;
    for broker in ["m", "n"] {
        let up = format!(r#"weida_gateway_broker_up{{broker="{broker}"}}"#);
        gateway.wait_for_metric(&up, 1.0).await;
    }
    let port = port.to_string();
    let mqtt = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-d", "-p", &port])
        .args(["-q", "1", "-t", "x/#", "-F", "got %t %p"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let mut nats = client.0.subscribe("x.>").await.unwrap();
    client.0.flush().await.unwrap();
    let publish = async |payload: &str| {
        let publish = [
            "-V", "5", "-p", &port, "-q", "1", "-t", "x/a", "-m", payload,
        ];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    };
    // The first messages may precede the subscriptions.
    let received = r#"weida_gateway_route_received_total{route="there"}"#;
    while gateway.metric(received).await.unwrap_or(0.0) < 1.0 {
        publish("first").await;
    }
    let received = r#"weida_gateway_route_received_total{route="back"}"#;
    while gateway.metric(received).await.unwrap_or(0.0) < 1.0 {
        client.0.publish("x.a", "first".into()).await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }
    publish("from mqtt").await;
    client.0.publish("x.a", "from nats".into()).await.unwrap();
    let copies = |payload: &str| {
        let line = format!("got x/a {payload}");
        mqtt.stdout()
            .iter()
            .filter(|output| **output == line)
            .count()
    };
    assert!(
        eventually(
            || copies("from nats") == 1 && copies("from mqtt") == 1,
            TIMEOUT
        )
        .await
    );
    let mut received_payloads = Vec::new();
    while !received_payloads.contains(&"from mqtt".to_owned())
        || !received_payloads.contains(&"from nats".to_owned())
    {
        let next = timeout(TIMEOUT, nats.next()).await.unwrap().unwrap();
        received_payloads.push(String::from_utf8(next.payload.to_vec()).unwrap());
    }
    let suppressed = || async { (gateway.sum("loop_suppressed_total").await >= 1.0).then_some(()) };
    eventually_some(suppressed, TIMEOUT).await.unwrap();
    // Any looping copy would arrive before this last message.
    publish("last").await;
    loop {
        let next = timeout(TIMEOUT, nats.next()).await.unwrap().unwrap();
        if next.payload == "last" {
            break;
        }
        received_payloads.push(String::from_utf8(next.payload.to_vec()).unwrap());
    }
    for payload in ["from mqtt", "from nats"] {
        assert_eq!(
            received_payloads
                .iter()
                .filter(|line| *line == payload)
                .count(),
            1,
            "{received_payloads:?}"
        );
        assert_eq!(copies(payload), 1, "{payload} at mqtt");
    }
    gateway.assert_counters_balance().await;
}
