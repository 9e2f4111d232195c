//! The same names both ways between two brokers. [gateway 8.2] [gateway 17: 7]

use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout};
use weida_testkit::{NatsServer, NatsVersion, Process, Ready, eventually, free_port};

use super::Other;
use crate::killed::mosquitto;
use crate::world::{Gateway, PATIENCE, finish};

/// What comes back has our mark and goes no further: each side has one copy of what the other one said.
#[tokio::test(flavor = "multi_thread")]
async fn nats_scenario_7_two_ways_over_the_same_names_make_one_copy() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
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
from = {{ broker = "m", filter = "x/#" }}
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
        gateway.metric_reaches(&up, 1.0).await;
    }
    let port = port.to_string();
    let mqtt = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-d", "-p", &port])
        .args(["-q", "1", "-t", "x/#", "-F", "got %t %p"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let mut nats = other.0.subscribe("x.>").await.unwrap();
    other.0.flush().await.unwrap();
    let publish = async |payload: &str| {
        let publish = [
            "-V", "5", "-p", &port, "-q", "1", "-t", "x/a", "-m", payload,
        ];
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{said}");
    };
    // The first ones may come before a subscription stands.
    let received = r#"weida_gateway_route_received_total{route="there"}"#;
    while gateway.metric(received).await.unwrap_or(0.0) < 1.0 {
        publish("first").await;
    }
    let received = r#"weida_gateway_route_received_total{route="back"}"#;
    while gateway.metric(received).await.unwrap_or(0.0) < 1.0 {
        other.0.publish("x.a", "first".into()).await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }
    publish("from mqtt").await;
    other.0.publish("x.a", "from nats".into()).await.unwrap();
    let copies = |payload: &str| {
        let line = format!("got x/a {payload}");
        mqtt.stdout().iter().filter(|it| **it == line).count()
    };
    assert!(eventually(|| copies("from nats") == 1, PATIENCE).await);
    let mut got = Vec::new();
    while !got.contains(&"from mqtt".to_owned()) || !got.contains(&"from nats".to_owned()) {
        let next = timeout(PATIENCE, nats.next()).await.unwrap().unwrap();
        got.push(String::from_utf8(next.payload.to_vec()).unwrap());
    }
    let until = Instant::now() + PATIENCE;
    while gateway.sum("loop_suppressed_total").await < 1.0 {
        assert!(Instant::now() < until, "nothing was suppressed");
        sleep(Duration::from_millis(20)).await;
    }
    // Whatever still went round would be here by now: behind it one more message goes each way.
    publish("last").await;
    loop {
        let next = timeout(PATIENCE, nats.next()).await.unwrap().unwrap();
        if next.payload == "last" {
            break;
        }
        got.push(String::from_utf8(next.payload.to_vec()).unwrap());
    }
    for payload in ["from mqtt", "from nats"] {
        assert_eq!(got.iter().filter(|it| *it == payload).count(), 1, "{got:?}");
        assert_eq!(copies(payload), 1, "{payload} at mqtt");
    }
    gateway.law_holds().await;
}
