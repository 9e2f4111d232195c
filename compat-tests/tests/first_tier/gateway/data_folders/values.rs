//! What a gateway has stored since format 6: the totals of an open period, and the key of a dead letter.

use serde_json::{Value, json};
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{GatewayBuilder, TIMEOUT};

use super::support::{assert_all_was_read, kill};

const RETAIN: u8 = 0x01;

const CONFIG: &str = r##"[gateway]
data_dir = "data"

[admin]
bind = "127.0.0.1:0"

[store]
min_free_disk = "0B"

[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]

[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]

[[route]]
name = "valve"
from = { listener = "mqtt", topic = "valve" }
to = { listener = "mqtt", topic = "state" }
max_message_bytes = "8B"

[[route]]
name = "years"
from = { listener = "mqtt", topic = "temp" }
to = { listener = "mqtt", topic = "summary" }
report.every = "365d"
on_unroutable = "retry"
"##;

/// Stores a superseded dead letter and an open period, and kills the gateway.
pub(super) async fn fill(builder: GatewayBuilder) {
    let mut gateway = builder.config(CONFIG).start().await;
    let mut device = Client::connect(gateway.mqtt_port, "device").await;
    for (topic, payload, flags) in [
        ("valve", "wide open", RETAIN),
        ("valve", "closed", RETAIN),
        ("temp", "20", 0),
        ("temp", "23", 0),
    ] {
        let mut packet = publish(topic, 1, payload.as_bytes());
        packet[0] |= flags;
        device.send(&packet).await;
        device.expect_bytes(&puback(1)).await;
    }
    for (route, delivered) in [("valve", 1), ("years", 2)] {
        let page = format!("/api/v1/routes/{route}");
        let count = format!(r#""delivered":{delivered}"#);
        gateway.wait_for_page(&page, &count, TIMEOUT).await;
    }
    kill(&mut gateway).await;
}

/// Starts the gateway, and asserts that it has everything that [`fill`] stored.
pub(super) async fn expect_contents(builder: GatewayBuilder) {
    builder.stdout_of("store verify");
    let mut gateway = builder.start().await;
    let replay = gateway.stdout_of("routes dead replay valve");
    assert!(replay.contains("\n1 not replayed"), "{replay}");

    let mut client = Client::connect(gateway.mqtt_port, "client").await;
    client.subscribe("summary").await;
    let summary: Value = serde_json::from_str(&client.acknowledge_next("summary").await).unwrap();
    assert_eq!(summary["count"], 2);
    assert_eq!(summary["mean"], json!({ "value": 21.5 }));
    assert_all_was_read(&gateway).await;
    kill(&mut gateway).await;
}
