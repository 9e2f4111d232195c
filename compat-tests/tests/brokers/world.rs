//! A broker process, its own clients, and a connector over a fabric in memory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::Process as Gateway;
use weida_bridge::config::Count;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::status::{BrokerState, BrokerStatus};
use weida_bridge::{
    AckOn, ConnectionState, DeliveryClass, Envelope, GatewayId, MemoryFabric, RetainPolicy, Route,
    RouteId, Template, Topic, WEIDA,
};
use weida_mqtt::MQTT;
use weida_mqtt::client::{
    Broker, BrokerMetrics, BrokerSink, BrokerSource, ClientConfig, MqttClient, URLS,
};
use weida_mqtt::codec::{TopicFilter, Version};
use weida_mqtt::config::VersionChoice;
use weida_testkit::{Process, Ready, eventually, free_port};

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Debian's Mosquitto in a folder that outlives it.
pub(crate) struct Mosquitto {
    pub(crate) process: Process,
    pub(crate) port: u16,
}

impl Mosquitto {
    pub(crate) async fn start() -> Self {
        let port = free_port();
        Self::start_in(&tempfile::tempdir().unwrap().keep(), port, "").await
    }

    /// In a folder and on a port that another one had; `more` stands below its listener.
    pub(crate) async fn start_in(folder: &Path, port: u16, more: &str) -> Self {
        let place = folder.display();
        let config = format!(
            "allow_anonymous true\npersistence true\npersistence_location {place}/\nuser root\n\
             log_dest stderr\nlistener {port} 127.0.0.1\n{more}\n"
        );
        let file = folder.join("mosquitto.conf");
        std::fs::write(&file, config).unwrap();
        let process = Process::builder("/usr/sbin/mosquitto")
            .arg("-c")
            .arg(&file)
            .ready(Ready::Port(([127, 0, 0, 1], port).into()))
            .ready_within(PATIENCE)
            .spawn()
            .await
            .unwrap();
        Self { process, port }
    }

    pub(crate) async fn subscriber(&self, filter: &str) -> Process {
        subscriber(self.port, Version::V311, filter).await
    }

    pub(crate) async fn publish(&self, topic: &str, payload: &str, qos: u8) {
        publish(self.port, Version::V311, topic, payload, qos).await;
    }
}

/// How Mosquitto's clients call a version.
const fn spelled(version: Version) -> &'static str {
    if version.is_v5() { "5" } else { "311" }
}

/// A client that prints `TOPIC PAYLOAD RETAIN` for every message and is subscribed when this returns.
pub(crate) async fn subscriber(port: u16, version: Version, filter: &str) -> Process {
    let port = port.to_string();
    Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-p", &port, "-t", filter])
        .args(["-V", spelled(version), "-q", "2", "-F", "%t %p %r", "-d"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

/// Publishes one message.
pub(crate) async fn publish(port: u16, version: Version, topic: &str, payload: &str, qos: u8) {
    let (port, qos) = (port.to_string(), qos.to_string());
    let mut process = Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", topic, "-m", payload, "-q", &qos])
        .args(["-V", spelled(version)])
        .spawn()
        .await
        .unwrap();
    let status = process.wait(PATIENCE).await.unwrap().unwrap();
    assert!(status.success(), "mosquitto_pub: {status}");
}

/// A running connector with one broker called `b`.
pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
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
        delivery,
        ack_on,
        retain: RetainPolicy::AsPublished,
        max_message_bytes: 1 << 20,
        ..Route::new(id.into(), Template::parse("{topic}", &MQTT).unwrap())
    }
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

impl World {
    /// The routes have to be in the fabric already. Returns when the broker has answered every subscription.
    pub(crate) async fn start(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        let routes: Vec<_> = sources
            .iter()
            .map(|it| it.route.id.clone())
            .chain(sinks.iter().map(|it| it.route.id.clone()))
            .collect();
        let world = Self::spawn(broker, fabric, sources, sinks).await;
        let (status, fabric) = (&world.metrics.status, &world.fabric);
        let is_connected = |id: &RouteId| fabric.state_of(id.as_str()) == CONNECTED;
        let running =
            || status.snapshot().state == BrokerState::Running && routes.iter().all(is_connected);
        assert!(
            eventually(running, PATIENCE).await,
            "{:?}",
            status.snapshot()
        );
        world
    }

    /// Starts the client without waiting for a connection.
    pub(crate) async fn spawn(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        let config = ClientConfig {
            broker,
            sources,
            sinks,
            drain_timeout: Duration::from_secs(5),
        };
        let mut cx = fabric.context();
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
            fabric,
            metrics: Arc::clone(client.metrics()),
            scope: cx.metrics,
            stop,
            tasks,
        }
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        timeout(PATIENCE, self.tasks.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
    }
}
