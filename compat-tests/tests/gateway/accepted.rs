//! Acknowledged only when somebody took it: two gateways, and MQTT clients on both ends.
//!
//! ```text
//! publisher ──QoS 1──▶ gateway ──push, report ordered──▶ gateway ──QoS 1──▶ subscriber
//!     ◀──PUBACK──         ◀──────cursor, accepted──────      ◀──PUBACK──
//! ```

use std::time::Duration;

use weida::{Acknowledgement, ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};

use crate::raw_mqtt::{Client, puback, publish};
use crate::world::{Gateway, PATIENCE, common};

/// Takes what peers push and hands it to MQTT subscribers.
async fn far() -> Gateway {
    Gateway::run(&common(
        r#"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "down"
from = { weida = "/in", pattern = "pull" }
to = { listen = "mqtt", topic = "{topic}", qos = 1 }
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["*"]
"#,
    ))
    .await
}

/// A publisher hears its PUBACK once the last subscriber sent its own, and not before.
#[tokio::test(flavor = "multi_thread")]
async fn d4a_a_publisher_is_acknowledged_when_the_far_subscriber_did() {
    let far = far().await;
    let near = Gateway::run(&common(&format!(
        r#"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "{}/in", pattern = "push" }}
ack_on = "accepted"
attempt_timeout = "20s"
"#,
        far.weida
    )))
    .await;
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

/// A weida pusher that orders a report hears `accepted` for what an MQTT subscriber acknowledged, and that nothing will come
/// when nobody was there.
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

    let mut to_nobody = push().await;
    assert_eq!(soon(&mut to_nobody).await, None);
    assert!(to_nobody.snapshot().is_empty());

    let mut subscriber = Client::connect(far.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    let mut cursors = push().await;
    let taken = subscriber.takes("plant/7/temp", b"21.5").await;
    assert!(cursors.snapshot().is_empty());
    subscriber.say(&puback(taken)).await;
    let said = soon(&mut cursors).await.unwrap();
    assert_eq!(said.offset(Acknowledgement::Accepted.into()), Some(4));
    assert_eq!(soon(&mut cursors).await, None);
    far.law_holds().await;
}
