//! Test fixtures: a Mosquitto process, its command-line clients, and the MQTT client adapter on an
//! in-memory route table.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::Process as Gateway;
use weida_engine::adapter::status::{BrokerState, BrokerStatus};
use weida_engine::config::Count;
use weida_engine::metrics::MetricsScope;
use weida_engine::{
    AckOn, ConnectionState, DeliveryClass, Envelope, GatewayId, MemoryRouteTable, RetainPolicy,
    Route, RouteId, Template, Topic, WEIDA,
};
use weida_mqtt::MQTT;
use weida_mqtt::client::{
    Broker, BrokerMetrics, BrokerSink, BrokerSource, ClientConfig, MqttClient, URLS,
};
use weida_mqtt::codec::{TopicFilter, Version};
use weida_mqtt::config::VersionChoice;
use weida_testkit::{Process, Ready, eventually, free_port, mosquitto};

pub(crate) use weida_testkit::TIMEOUT;

/// Debian's Mosquitto. Its folder is not removed when it stops.
pub(crate) struct Mosquitto {
    pub(crate) process: Process,
    pub(crate) port: u16,
}

impl Mosquitto {
    pub(crate) async fn start() -> Self {
        let port = free_port();
        Self::start_in(&tempfile::tempdir().unwrap().keep(), port, "").await
    }

    /// Starts Mosquitto in `folder` on `port`. `extra_config` is appended after its `listener`
    /// line.
    pub(crate) async fn start_in(folder: &Path, port: u16, extra_config: &str) -> Self {
        let settings =
            format!("allow_anonymous true\npersistence true\nlog_dest stderr\n{extra_config}\n");
        let process = mosquitto::start(folder, port, &settings).await;
        Self { process, port }
    }

    pub(crate) async fn subscriber(&self, filter: &str) -> Process {
        subscriber(self.port, Version::V311, filter).await
    }

    pub(crate) async fn publish(&self, topic: &str, payload: &str, qos: u8) {
        publish(self.port, Version::V311, topic, payload, qos).await;
    }
}

/// Returns the `-V` argument of Mosquitto's clients for a version.
const fn version_argument(version: Version) -> &'static str {
    if version.is_v5() { "5" } else { "311" }
}

/// Starts a client that prints `TOPIC PAYLOAD RETAIN` for every message, and waits until it has
/// subscribed.
pub(crate) async fn subscriber(port: u16, version: Version, filter: &str) -> Process {
    let port = port.to_string();
    Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-p", &port, "-t", filter])
        .args([
            "-V",
            version_argument(version),
            "-q",
            "2",
            "-F",
            "%t %p %r",
            "-d",
        ])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap()
}

/// Publishes one message.
pub(crate) async fn publish(port: u16, version: Version, topic: &str, payload: &str, qos: u8) {
    let port = port.to_string();
    let qos = qos.to_string();
    let mut process = Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", topic, "-m", payload, "-q", &qos])
        .args(["-V", version_argument(version)])
        .spawn()
        .await
        .unwrap();
    let status = process.wait(TIMEOUT).await.unwrap().unwrap();
    assert!(status.success(), "mosquitto_pub: {status}");
}

/// A running MQTT client adapter for one broker named `b`.
pub(crate) struct TestClient {
    pub(crate) route_table: MemoryRouteTable,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) scope: MetricsScope,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

pub(crate) fn broker(url: &str, version: VersionChoice) -> Broker {
    let id = format!("gw-{:016x}", rand::random::<u64>());
    let mut broker = Broker::new("b", vec![URLS.parse(url).unwrap()]);
    broker.options.mqtt.client_id = Some(id);
    broker.options.mqtt.version = version;
    broker
}

fn route(id: &str, qos: u8) -> Route {
    let (delivery, ack_on) = match qos {
        0 => (DeliveryClass::AtMostOnce, AckOn::Sent),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        ack_on,
        retain: RetainPolicy::AsPublished,
        max_message_bytes: 1 << 20,
        ..Route::new(id.into(), Template::parse("{topic}", &MQTT).unwrap())
    }
    .with_delivery(delivery)
}

pub(crate) fn source(id: &str, filter: &str, qos: u8) -> BrokerSource {
    let filter = TopicFilter::parse(filter).unwrap();
    BrokerSource {
        qos,
        ..BrokerSource::new(route(id, qos), filter)
    }
}

pub(crate) fn sink(id: &str, qos: u8) -> BrokerSink {
    let mut sink = BrokerSink::new(route(id, qos));
    sink.to.qos = Count::new(qos.into());
    sink
}

/// Returns a message with a weida topic.
pub(crate) fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}

pub(crate) const CONNECTED: Option<ConnectionState> = Some(ConnectionState::Connected);

impl TestClient {
    /// Starts the client and waits until the broker has acknowledged every subscription. The routes
    /// must already be in the route table.
    pub(crate) async fn start(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        let routes: Vec<_> = sources
            .iter()
            .map(|source| source.route.id.clone())
            .chain(sinks.iter().map(|sink| sink.route.id.clone()))
            .collect();
        let client = Self::spawn(broker, route_table, sources, sinks).await;
        let status = &client.metrics.status;
        let route_table = &client.route_table;
        let is_connected = |id: &RouteId| route_table.state_of(id.as_str()) == CONNECTED;
        let running =
            || status.snapshot().state == BrokerState::Running && routes.iter().all(is_connected);
        assert!(
            eventually(running, TIMEOUT).await,
            "{:?}",
            status.snapshot()
        );
        client
    }

    /// Starts the client without waiting for a connection.
    pub(crate) async fn spawn(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        let config = ClientConfig {
            broker,
            sources,
            sinks,
            drain_timeout: Duration::from_secs(5),
        };
        let mut cx = route_table.context();
        cx.status = BrokerStatus::new(&cx.metrics);
        cx.process = Arc::new(Gateway {
            gateway_id: GatewayId(rand::random()),
            ..Gateway::default()
        });
        let (client, task) = MqttClient::new(&config, &cx).await.unwrap();
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { task.run(token).await.unwrap() });
        Self {
            route_table,
            metrics: Arc::clone(client.metrics()),
            scope: cx.metrics,
            stop,
            tasks,
        }
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        timeout(TIMEOUT, self.tasks.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
    }
}
