//! What a gateway has stored when it is stopped in order.

use std::fs;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{Data, Source, TerminusDurability, TerminusExpiryPolicy};
use fe2o3_amqp::{Connection, Receiver, Session};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, GatewayBuilder, TIMEOUT};

use super::support::{assert_all_was_read, consumer, kill};

/// No broker listens here, so the route to it spools.
const ABSENT_BROKER: &str = "127.0.0.1:1";
/// The retain flag in the first byte of a PUBLISH.
const RETAIN: u8 = 1;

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
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
amqp.durable_terminus = "store"

[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"

[[broker]]
name = "cloud"
url = "mqtt://127.0.0.1:1"

[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]

[[acl]]
principals = ["anonymous"]
listener = "amqp"
subscribe = ["orders"]

[[acl]]
principals = ["peer:*"]
listener = "weida"
subscribe = ["/jobs", "/prices"]

[[route]]
name = "spooled"
from = { listener = "mqtt", topic = "readings" }
to = { broker = "cloud" }
overflow = "spill"

[[route]]
name = "unread"
from = { listener = "mqtt", topic = "letters" }
to = { listener = "mqtt", topic = "inbox" }
on_unroutable = "dead-letter"
overflow = "block"

[[route]]
name = "jobs"
from = { listener = "mqtt", topic = "jobs" }
to = { weida = "/jobs", pattern = "queue" }

[[route]]
name = "prices"
from = { listener = "mqtt", topic = "prices" }
to = { weida = "/prices", pattern = "subscriptions" }

[[route]]
name = "orders"
from = { listener = "mqtt", topic = "orders" }
to = { listener = "amqp", address = "orders" }

[[route]]
name = "writer"
from = { listener = "mqtt", topic = "alarms" }
to = { weida = "/alarms" }
on_unroutable = "retry"
ordering = "total"

[[route]]
name = "reader"
from = { weida = "/alarms" }
to = { broker = "cloud" }
"##;

/// Stores one of each kind of state, and stops the gateway.
pub(super) async fn fill(builder: GatewayBuilder) {
    let mut gateway = builder.config(CONFIG).start().await;
    gateway.write("fingerprint", &gateway.fingerprint);
    let (mut device, _) = Client::resume(gateway.mqtt_port, "device").await.unwrap();
    device.subscribe("commands").await;
    device.disconnect().await;
    let subscription = consumer(&gateway, "/prices", Some("till")).await;
    subscription.close().await;
    let mut link = DurableLink::attach(&gateway).await;

    let mut sender = Client::connect(gateway.mqtt_port, "sender").await;
    let mut retained = publish("state", 1, b"on");
    retained[0] |= RETAIN;
    sender.send(&retained).await;
    sender.expect_bytes(&puback(1)).await;
    for (topic, payload) in [
        ("commands", "open"),
        ("readings", "21"),
        ("readings", "22"),
        ("letters", "hello"),
        ("jobs", "print"),
        ("prices", "9.90"),
        ("orders", "tea"),
        ("alarms", "fire"),
    ] {
        sender.send(&publish(topic, 1, payload.as_bytes())).await;
        sender.expect_bytes(&puback(1)).await;
    }
    assert_eq!(link.receive_without_settling().await, b"tea");
    gateway
        .wait_for_page("/api/v1/routes/writer", r#""delivered":1"#, TIMEOUT)
        .await;
    gateway.stdout_of("bans add client-id:thief");
    gateway.stop().await;
}

/// Starts the gateway, and asserts that it has everything that [`fill`] stored.
pub(super) async fn expect_contents(builder: GatewayBuilder) {
    let cloud = Gateway::run(&base_config("")).await;
    let mut readings = Client::connect(cloud.mqtt_port, "").await;
    readings.subscribe("readings").await;
    let mut alarms = Client::connect(cloud.mqtt_port, "").await;
    alarms.subscribe("alarms").await;
    builder.stdout_of("store verify");
    let config = fs::read_to_string(builder.path("gateway.toml")).unwrap();
    builder.edit(ABSENT_BROKER, &cloud.mqtt_address().to_string());
    let mut gateway = builder.start().await;

    let fingerprint = fs::read_to_string(gateway.path("fingerprint")).unwrap();
    assert_eq!(gateway.fingerprint, fingerprint);
    assert!(gateway.stdout_of("bans").contains("client-id:thief"));
    assert_eq!(readings.acknowledge_next("readings").await, "21");
    assert_eq!(readings.acknowledge_next("readings").await, "22");
    assert_eq!(alarms.acknowledge_next("alarms").await, "fire");

    let (mut device, has_session) = Client::resume(gateway.mqtt_port, "device").await.unwrap();
    assert!(has_session);
    assert_eq!(device.acknowledge_next("commands").await, "open");
    let mut sender = Client::connect(gateway.mqtt_port, "sender").await;
    sender.send(&publish("commands", 1, b"close")).await;
    assert_eq!(device.acknowledge_next("commands").await, "close");
    device.subscribe("state").await;
    assert_eq!(device.acknowledge_next("state").await, "on");
    device.subscribe("inbox").await;
    gateway.stdout_of("routes dead replay unread");
    assert_eq!(device.acknowledge_next("inbox").await, "hello");

    for (path, name, payload) in [("/jobs", None, "print"), ("/prices", Some("till"), "9.90")] {
        let consumer = consumer(&gateway, path, name).await;
        let message = timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap();
        assert_eq!(message.payload(), payload.as_bytes());
    }
    let mut link = DurableLink::attach(&gateway).await;
    assert_eq!(link.receive_without_settling().await, b"tea");
    assert_all_was_read(&gateway).await;
    gateway.write("gateway.toml", &config);
    kill(&mut gateway).await;
}

/// An AMQP 1.0 receiver whose source never expires.
struct DurableLink {
    receiver: Receiver,
    _session: SessionHandle<()>,
    _connection: ConnectionHandle<()>,
}

impl DurableLink {
    async fn attach(gateway: &Gateway) -> Self {
        let address = gateway.address("amqp").await;
        let stream = TcpStream::connect(address).await.unwrap();
        let builder = Connection::builder()
            .container_id("kitchen")
            .sasl_profile(SaslProfile::Anonymous);
        let mut connection = builder.open_with_stream(stream).await.unwrap();
        let mut session = Session::begin(&mut connection).await.unwrap();
        let source = Source::builder()
            .address("orders")
            .durable(TerminusDurability::UnsettledState)
            .expiry_policy(TerminusExpiryPolicy::Never)
            .build();
        let builder = Receiver::builder().name("orders").source(source);
        Self {
            receiver: builder.attach(&mut session).await.unwrap(),
            _session: session,
            _connection: connection,
        }
    }

    async fn receive_without_settling(&mut self) -> Vec<u8> {
        let delivery = timeout(TIMEOUT, self.receiver.recv::<Data>()).await;
        delivery.unwrap().unwrap().body().0.to_vec()
    }
}
