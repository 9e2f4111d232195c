//! The gateway must open the data folder of every release, and find what it holds.
//!
//! `compat-tests/data-folders/VERSION` has a folder with the configuration that wrote it. `BLESS=1`
//! saves the folder of the current version if there is none yet. A saved folder never changes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{Data, Source, TerminusDurability, TerminusExpiryPolicy};
use fe2o3_amqp::{Connection, Receiver, Session};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, TIMEOUT};

use crate::common::config::TestConfig as _;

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

/// Stores one of each kind of state in `folder`.
async fn fill(folder: &Path) {
    let mut gateway = Gateway::run_in(folder.into(), CONFIG).await;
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

/// Starts a gateway in `folder`, and asserts that it has everything that [`fill`] stored.
async fn expect_contents(folder: &Path) {
    let cloud = Gateway::run(&base_config("")).await;
    let mut readings = Client::connect(cloud.mqtt_port, "").await;
    readings.subscribe("readings").await;
    let mut alarms = Client::connect(cloud.mqtt_port, "").await;
    alarms.subscribe("alarms").await;
    let builder = Gateway::builder_in(folder);
    builder.stdout_of("store verify");
    builder.edit(ABSENT_BROKER, &cloud.mqtt_address().to_string());
    let gateway = builder.start().await;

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
    assert_eq!(gateway.sum("weida_gateway_store_errors_total").await, 0.0);
}

/// Connects a consumer whose key is kept beside the data folder.
async fn consumer(gateway: &Gateway, path: &str, name: Option<&str>) -> weida::QueueConsumer {
    let identity = weida::Identity::load_or_create(gateway.path("consumer.pem")).unwrap();
    let tls = weida::ClientTls::new(weida::Trust::by_address()).with_identity(identity);
    let mut options = weida::ConsumerOptions::default();
    options.durable_name = name.map(str::to_owned);
    let runtime = weida::Runtime::new(weida::RuntimeConfig::for_test()).unwrap();
    let consumer = runtime.queue_consumer(tls, options);
    let url = format!("{}{path}", gateway.weida);
    consumer.connect(&url).await.unwrap();
    consumer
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

fn saved_folders() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data-folders")
}

/// Copies the regular files of a folder. Git does not keep permissions, and keys must be private.
fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    fs::set_permissions(to, fs::Permissions::from_mode(0o700)).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let copy = to.join(entry.file_name());
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            copy_folder(&entry.path(), &copy);
        } else if kind.is_file() {
            fs::copy(entry.path(), &copy).unwrap();
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn current_version_has_a_saved_folder() {
    let folder = tempfile::tempdir().unwrap();
    fill(folder.path()).await;
    let saved = saved_folders().join(env!("CARGO_PKG_VERSION"));
    if !saved.exists() {
        let is_blessed = std::env::var_os("BLESS").is_some();
        assert!(is_blessed, "{saved:?} is missing: run with BLESS=1");
        copy_folder(folder.path(), &saved);
    }
    expect_contents(folder.path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_folders_open_with_all_their_contents() {
    let entries = fs::read_dir(saved_folders()).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    for saved in paths.filter(|path| path.is_dir()) {
        let folder = tempfile::tempdir().unwrap();
        copy_folder(&saved, folder.path());
        expect_contents(folder.path()).await;
    }
}
