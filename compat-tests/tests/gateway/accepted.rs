//! Acknowledged only when somebody took it: two gateways, and MQTT clients on both ends.
//!
//! ```text
//! publisher ──QoS 1──▶ gateway ──push, report ordered──▶ gateway ──QoS 1──▶ subscriber
//!     ◀──PUBACK──         ◀──────cursor, accepted──────      ◀──PUBACK──
//! ```

use std::path::Path;
use std::time::Duration;

use weida::{Acknowledgement, ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{Process, Ready, Signal, bin, free_address};

use crate::raw_mqtt::{Client, puback, publish};
use crate::world::{Gateway, PATIENCE, common, ended};

const RECEIVED: &str = r#"weida_gateway_route_received_total{route="down"}"#;

/// Returns the configuration of a gateway that hands what `who` pushes to MQTT subscribers.
fn hub(bind: &str, who: &str) -> String {
    common(&format!(
        r#"
[[listen]]
name = "weida"
protocol = "weida"
bind = "{bind}"
[[route]]
name = "down"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ listen = "mqtt" }}
[[grant]]
who = ["{who}"]
listen = "weida"
publish = ["*"]
"#
    ))
}

async fn far() -> Gateway {
    Gateway::run(&hub("127.0.0.1:0", "peer:*")).await
}

/// Starts a gateway that pushes what MQTT clients publish to `url`.
async fn site(url: &str, rest: &str) -> Gateway {
    Gateway::run(&common(&format!(
        r#"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"#
    )))
    .await
}

/// A publisher hears its PUBACK once the last subscriber sent its own, and not before.
#[tokio::test(flavor = "multi_thread")]
async fn d4a_a_publisher_is_acknowledged_when_the_far_subscriber_did() {
    let far = far().await;
    let near = site(&format!("{}/in", far.weida), "").await;
    let mut subscriber = Client::connect(far.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    let mut publisher = Client::connect(near.mqtt_port, "sensor").await;

    for id in 1..=3 {
        publisher.say(&publish("plant/7/temp", id, b"21.5")).await;
        let taken = subscriber.takes("plant/7/temp", b"21.5").await;
        // The far transport has every byte; nobody took it yet.
        publisher.hears_nothing(Duration::from_millis(300)).await;
        subscriber.say(&puback(taken)).await;
        publisher.hears(&puback(id)).await;
    }
    for (gateway, route) in [(&near, "up"), (&far, "down")] {
        let delivered = format!(r#"weida_gateway_route_delivered_total{{route="{route}"}}"#);
        gateway.metric_reaches(&delivered, 3.0).await;
        gateway.law_holds().await;
    }
}

/// A weida pusher that orders a report hears `accepted` for what an MQTT subscriber acknowledged. Until there is a subscriber,
/// the message waits.
#[tokio::test(flavor = "multi_thread")]
async fn d4a_a_pusher_is_told_by_the_gateway() {
    let far = far().await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let pusher = runtime.pusher(tls);
    pusher.connect(&format!("{}/in", far.weida)).await.unwrap();
    let push = async || {
        let meta = TransferMeta::default()
            .with_topic("plant.7.temp")
            .with_report([Acknowledgement::Accepted.into()]);
        let mut transfer = pusher.open(meta).await.unwrap();
        let cursors = transfer.cursors().unwrap();
        transfer.write_all(b"21.5").await.unwrap();
        transfer.finish().unwrap().delivered().await.unwrap();
        cursors
    };
    let soon = async |cursors: &mut weida::Cursors| {
        let said = tokio::time::timeout(PATIENCE, cursors.changed()).await;
        said.expect("the report in time")
    };

    let mut cursors = push().await;
    far.metric_reaches(RECEIVED, 1.0).await;
    let mut subscriber = Client::connect(far.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    let taken = subscriber.takes("plant/7/temp", b"21.5").await;
    assert!(cursors.snapshot().is_empty());
    subscriber.say(&puback(taken)).await;
    let said = soon(&mut cursors).await.unwrap();
    assert_eq!(said.offset(Acknowledgement::Accepted.into()), Some(4));
    assert_eq!(soon(&mut cursors).await, None);
    far.law_holds().await;
}

/// Stops a hub with SIGTERM, and starts it at the same address with a grant for every peer.
async fn restart(mut hub_process: Gateway, folder: &Path) -> Gateway {
    hub_process.process.signal(Signal::Term).unwrap();
    assert_eq!(ended(&mut hub_process, PATIENCE).await, Some(0));
    let bind = hub_process.weida.split_once('@').unwrap().1;
    Gateway::run_in(folder.to_owned(), &hub(bind, "peer:*")).await
}

/// Subscribes, and expects the messages 1 to 5 in order.
async fn receive_five(hub: &Gateway) {
    let mut subscriber = Client::connect(hub.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    for number in 1..=5 {
        let id = subscriber.takes("plant/7", &[number]).await;
        subscriber.say(&puback(id)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_the_hub_holds_survive_its_restart() {
    let folder = tempfile::tempdir().unwrap();
    let far = Gateway::run_in(
        folder.path().to_owned(),
        &hub(&free_address().to_string(), "peer:*"),
    )
    .await;
    let near = site(&format!("{}/in", far.weida), "").await;
    let mut publisher = Client::connect(near.mqtt_port, "sensor").await;
    for number in 1..=5 {
        publisher
            .say(&publish("plant/7", number.into(), &[number]))
            .await;
    }
    far.metric_reaches(RECEIVED, 5.0).await;
    let far = restart(far, folder.path()).await;
    receive_five(&far).await;
    for id in 1..=5 {
        publisher.hears(&puback(id)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_messages_that_the_hub_refuses_are_dead_letters() {
    let folder = tempfile::tempdir().unwrap();
    let other_key = format!("peer:sha256:{}", "0".repeat(64));
    let far = Gateway::run_in(
        folder.path().to_owned(),
        &hub(&free_address().to_string(), &other_key),
    )
    .await;
    let stored = "overflow = \"spill\"\nack_on = \"stored\"";
    let near = site(&format!("{}/in", far.weida), stored).await;
    let mut publisher = Client::connect(near.mqtt_port, "sensor").await;
    for number in 1..=5 {
        publisher
            .say(&publish("plant/7", number.into(), &[number]))
            .await;
        publisher.hears(&puback(number.into())).await;
    }
    let dead = r#"weida_gateway_route_dead_lettered_total{route="up",cause="not_authorized"}"#;
    near.metric_reaches(dead, 5.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn command_line_sink_acknowledges_a_default_route() {
    for arguments in [&["--sink"][..], &["--sink", "--discard"]] {
        let sink = Process::builder(bin("weida").unwrap())
            .args(["serve", "weida://127.0.0.1:0/in"])
            .args(arguments)
            .ready(Ready::Line("weida://sha256:".to_owned()))
            .ready_within(PATIENCE);
        let sink = sink.spawn().await.unwrap();
        let near = site(&sink.stdout()[0], "").await;
        let mut publisher = Client::connect(near.mqtt_port, "sensor").await;
        publisher.say(&publish("plant/7", 1, b"21.5")).await;
        publisher.hears(&puback(1)).await;
    }
}
