//! The backlogs that a gateway has stored since 0.3.0: QoS 0, peers' pushes and long session queues.

use std::fs;
use std::ops::Range;

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback, publish};
use weida_testkit::{Gateway, GatewayBuilder, TIMEOUT};

use super::support::{assert_all_was_read, kill};

/// No server listens here, so the routes to it spool.
const ABSENT_SERVER: &str = "127.0.0.1:1";
/// More messages than a session reads from the store at once.
const LONG_QUEUE: Range<u16> = 0..600;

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
anonymous_sessions = true
session_expiry_max = "never"

[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"

[[broker]]
name = "hook"
url = "http://127.0.0.1:1"

[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]

[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/jobs"]

[[route]]
name = "direct"
from = { listener = "mqtt", topic = "direct" }
to = { broker = "hook", path = "/direct" }

[[route]]
name = "writer"
from = { listener = "mqtt", topic = "readings" }
to = { weida = "/readings" }

[[route]]
name = "reader"
from = { weida = "/readings" }
to = { broker = "hook", path = "/readings" }

[[route]]
name = "jobs"
from = { weida = "/jobs", pattern = "subscribe" }
to = { broker = "hook", path = "/jobs" }
overflow = "spill"
"##;

/// Publishes what is posted to a path at the MQTT topic of that name.
const SERVER: &str = "
[[listener]]
name = 'web'
protocol = 'http'
bind = '127.0.0.1:0'
auth = ['anonymous']

[[acl]]
principals = ['anonymous']
listener = 'web'
publish = ['#']

[[route]]
name = 'posted'
from = { listener = 'web' }
to = { listener = 'mqtt' }
";

/// Publishes at QoS 0, and waits until `route` has the message in its spool.
async fn spool_at_qos_0(gateway: &Gateway, topic: &str, payload: &str, route: &str) {
    let mut sender = Client::connect(gateway.mqtt_port, "sensor").await;
    let body = [&encode_string(topic), payload.as_bytes()].concat();
    sender.send(&packet(0x30, &body)).await;
    let page = format!("/api/v1/routes/{route}");
    let spooled = format!(r#""spooled_bytes":{}"#, payload.len());
    gateway.wait_for_page(&page, &spooled, TIMEOUT).await;
}

/// Stores a backlog of each kind, and stops the gateway.
pub(super) async fn fill(builder: GatewayBuilder) {
    let mut gateway = builder.config(CONFIG).start().await;
    let (mut device, _) = Client::resume(gateway.mqtt_port, "device").await.unwrap();
    device.subscribe("commands").await;
    device.disconnect().await;
    let mut sender = Client::connect(gateway.mqtt_port, "sender").await;
    for number in LONG_QUEUE {
        let command = publish("commands", number + 1, number.to_string().as_bytes());
        sender.send(&command).await;
    }
    for number in LONG_QUEUE {
        sender.expect_bytes(&puback(number + 1)).await;
    }

    for route in ["direct", "reader"] {
        gateway.stdout_of(&format!("routes pause {route}"));
    }
    spool_at_qos_0(&gateway, "direct", "20", "direct").await;
    spool_at_qos_0(&gateway, "readings", "21", "reader").await;
    gateway.stdout_of("routes pause writer");
    spool_at_qos_0(&gateway, "readings", "22", "writer").await;

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity));
    let url = format!("{}/jobs", gateway.weida);
    pusher.connect(&url).await.unwrap();
    let meta = TransferMeta::default().with_topic("print");
    pusher.send_confirmed(meta, "page").await.unwrap();
    gateway.stop().await;
}

/// Starts the gateway, and asserts that it has everything that [`fill`] stored.
pub(super) async fn expect_contents(builder: GatewayBuilder) {
    let server = Gateway::run(&base_config(SERVER)).await;
    let mut posted = Client::connect(server.mqtt_port, "").await;
    for topic in ["direct", "readings", "jobs"] {
        posted.subscribe(topic).await;
    }
    builder.stdout_of("store verify");
    let config = fs::read_to_string(builder.path("gateway.toml")).unwrap();
    builder.edit(ABSENT_SERVER, &server.address("web").await);
    let mut gateway = builder.start().await;

    assert_eq!(posted.acknowledge_next("jobs").await, "page");
    for (route, topic, payload) in [
        ("direct", "direct", "20"),
        ("reader", "readings", "21"),
        ("writer", "readings", "22"),
    ] {
        gateway.stdout_of(&format!("routes resume {route}"));
        assert_eq!(posted.acknowledge_next(topic).await, payload);
    }

    let (mut device, has_session) = Client::resume(gateway.mqtt_port, "device").await.unwrap();
    assert!(has_session);
    for number in LONG_QUEUE {
        let command = device.acknowledge_next("commands").await;
        assert_eq!(command, number.to_string());
    }
    assert_all_was_read(&gateway).await;
    gateway.write("gateway.toml", &config);
    kill(&mut gateway).await;
}
