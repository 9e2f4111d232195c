//! Test fixtures: a gateway that runs only its weida component, and weida peers for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::{
    Binding, ClientTls, ClientTrust, Identity, Limits, Listener, ReconnectPolicy, Runtime,
    RuntimeConfig, ServerTls, Trust,
};
use weida_core::Fingerprint;
use weida_engine::adapter::Process;
use weida_engine::metrics::{LISTENER_REFUSED, MetricsScope, RefusedCause, RefusedOp, RouteState};
use weida_engine::{
    Completer, ConnectionState, Counters, DeliveryId, Envelope, GatewayId, MemoryStore, Outcome,
    SessionRef, SinkHandle, SourceMode, Topic,
};
use weida_gateway::config::{Config, ConfigInput, load};
use weida_gateway::monitor::{Alarm, GatewayState};
use weida_gateway::process::identity;
use weida_gateway::route::RouteHandle;
use weida_gateway::storage::Persistence;
use weida_gateway::topology::{PrepareError, PreparedTopology, Topology, TopologyContext};
use weida_mqtt::MQTT;
use weida_native::Inspector;
use weida_testkit::{TIMEOUT, eventually_some, free_port, wait_for};

/// Awaits `future`, and panics if it exceeds [`TIMEOUT`].
pub(crate) async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("{description} took longer than {TIMEOUT:?}"),
    }
}

pub(crate) fn fast_reconnect_config() -> RuntimeConfig {
    RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(200),
            ..ReconnectPolicy::default()
        },
        // The packet that closes a connection may be lost on a busy machine. A short keep-alive
        // detects that sooner than the default of 10 s.
        limits: Limits {
            keep_alive: Duration::from_millis(500),
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    }
}

/// Binds an address that this process has just released.
///
/// A child process that another test is spawning holds a copy of the old socket until it calls exec.
pub(crate) async fn bind_when_free(
    listener: &Listener,
    address: SocketAddr,
    tls: ServerTls,
) -> Binding {
    let bind = || async { listener.bind_quic(address, tls.clone()).await.ok() };
    let binding = eventually_some(bind, TIMEOUT).await;
    binding.unwrap_or_else(|| panic!("cannot bind {address}"))
}

/// A weida peer that can both connect to the gateway and accept its connections.
pub(crate) struct Peer {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    pub(crate) identity: Identity,
}

impl Peer {
    pub(crate) fn new() -> Self {
        let runtime = Runtime::new(fast_reconnect_config()).unwrap();
        let listener = runtime.listener();
        Self {
            runtime,
            listener,
            identity: Identity::generate().unwrap(),
        }
    }

    pub(crate) fn key(&self) -> Fingerprint {
        self.identity.fingerprint().unwrap()
    }

    /// Binds to `port`, or to a reserved one if it is 0. Clients must authenticate with a key.
    pub(crate) async fn bind(&self, port: u16) -> Binding {
        let tls = ServerTls::new(self.identity.clone()).require_client(ClientTrust::AnyKey);
        let port = if port == 0 { free_port() } else { port };
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        bind_when_free(&self.listener, address, tls).await
    }

    /// Returns the URL of one of the peer's paths.
    pub(crate) fn url(&self, binding: &Binding, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key(), binding.local_addr())
    }

    /// Returns the TLS settings for dialing the gateway with this peer's identity.
    pub(crate) fn client_tls(&self, gateway: &TestTopology) -> ClientTls {
        ClientTls::new(Trust::pin(gateway.key)).with_identity(self.identity.clone())
    }
}

/// A gateway that runs only the weida component. The test acts as the other adapters.
pub(crate) struct TestTopology {
    topology: Topology,
    pub(crate) process: Arc<Process>,
    state: Arc<GatewayState>,
    pub(crate) key: Fingerprint,
    pub(crate) address: SocketAddr,
    folder: TempDir,
}

/// Loads a configuration that consists of `tables`, a weida listener and an MQTT listener.
pub(crate) fn configure(folder: &Path, tables: &str) -> Arc<Config> {
    let file = folder.join("gateway.toml");
    let text = format!(
        r#"
[gateway]
data_dir = "{data}"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[admin]
bind = "127.0.0.1:0"
{tables}
"#,
        data = folder.join("data").display(),
    );
    std::fs::write(&file, text).unwrap();
    let (mut config, _warnings) =
        load(&input(file)).unwrap_or_else(|errors| panic!("{}", errors.to_text(false)));
    config
        .components
        .retain(|spec| spec.adapter.protocol == "weida");
    Arc::new(config)
}

pub(crate) fn input(file: PathBuf) -> ConfigInput {
    ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: weida_gateway::registry::adapters(),
    }
}

impl TestTopology {
    /// Starts a gateway with these `[[route]]` and `[[acl]]` tables.
    pub(crate) async fn start(tables: &str) -> Self {
        Self::start_on(tables, None).await
    }

    /// Like [`start`](Self::start), with a store in memory, which a queue needs.
    pub(crate) async fn start_with_store(tables: &str) -> Self {
        let store = Arc::new(MemoryStore::new(u64::MAX, u64::MAX));
        let persistence = Persistence::load(store, CancellationToken::new()).await;
        Self::start_on(tables, Some(Arc::new(persistence.unwrap()))).await
    }

    async fn start_on(tables: &str, persistence: Option<Arc<Persistence>>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = configure(folder.path(), tables);
        let key = identity::create(&config.settings.identity.key_file).unwrap();
        let process = Arc::new(Process {
            gateway_id: GatewayId(key.as_bytes()[..8].try_into().unwrap()),
            ..Process::default()
        });
        let state = GatewayState::new("test".into(), key, MetricsScope::default());
        let cx = TopologyContext {
            process: Arc::clone(&process),
            state: Arc::clone(&state),
            persistence,
            tracer: Arc::default(),
            inherited: BTreeMap::new(),
            failed: CancellationToken::new(),
        };
        let mut gateway = Self {
            topology: Topology::new(&config, cx),
            process,
            state,
            key,
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
            folder,
        };
        let mut prepared = gateway.prepare(tables).await.unwrap();
        prepared.open().await.unwrap();
        gateway.topology.commit(prepared).await;
        gateway.address = gateway.listener(0).1.local_addr();
        gateway
    }

    /// Returns the endpoint registry (`Listener`) and the socket (`Binding`) of the weida listener
    /// with this index.
    pub(crate) fn listener(&self, index: usize) -> (Listener, Arc<Binding>) {
        self.process.shared::<Inspector>().listeners().remove(index)
    }

    /// Returns how often a listener has rejected an operation.
    pub(crate) fn rejection_count(
        &self,
        listener: usize,
        op: RefusedOp,
        cause: RefusedCause,
    ) -> u64 {
        let bound = self.state.bound_addresses();
        let name = &bound[listener].name;
        let labels = [
            ("listener", &**name),
            ("op", op.as_str()),
            ("cause", cause.as_str()),
        ];
        self.state
            .metrics()
            .value(&LISTENER_REFUSED, &labels)
            .unwrap() as u64
    }

    /// Waits until the peers have this many subscriptions at the gateway.
    pub(crate) async fn wait_for_subscriptions(&self, count: usize) {
        wait_for("the subscriptions", || {
            let connections = self.state.peers().connections();
            let incoming = connections
                .iter()
                .filter(|connection| !connection.is_outgoing);
            incoming
                .map(|connection| connection.subscriptions)
                .sum::<usize>()
                == count
        })
        .await;
    }

    /// Evaluates the alarms, as the event loop does every second, and returns the one with `code`.
    pub(crate) fn sample_alarm(&self, code: &str) -> Option<Alarm> {
        self.state.sample(Instant::now());
        let mut alarms = self.state.alarms().into_iter();
        alarms.find(|alarm| alarm.code.as_str() == code)
    }

    /// Closes all routes, as the end of a shutdown does.
    pub(crate) fn close_routes(&self) {
        self.state
            .routes()
            .iter()
            .for_each(|route| route.engine().close());
    }

    /// Returns the URL of a path at the gateway's first weida listener.
    pub(crate) fn url(&self, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key, self.address)
    }

    /// Returns the URL of a path at the weida listener with this index.
    pub(crate) fn url_at(&self, listener: usize, path: &str) -> String {
        format!(
            "weida://{}@{}{path}",
            self.key,
            self.listener(listener).1.local_addr()
        )
    }

    pub(crate) fn route(&self, name: &str) -> Arc<RouteHandle> {
        let routes = self.state.routes();
        let found = routes.iter().find(|route| route.name().as_str() == name);
        Arc::clone(found.unwrap())
    }

    pub(crate) fn counters(&self, name: &str) -> Counters {
        self.route(name).engine().counters()
    }

    /// Returns a route's state and the reason for it, or an empty string if it has no reason.
    pub(crate) fn state(&self, name: &str) -> (RouteState, String) {
        let (state, reason) = self.route(name).state(Instant::now());
        (state, reason.unwrap_or_default().into_owned())
    }

    /// Runs the first phase of a reload to these `[[route]]` and `[[acl]]` tables.
    pub(crate) async fn prepare(&self, tables: &str) -> Result<PreparedTopology, PrepareError> {
        let planner = self.topology.planner();
        let config = configure(self.folder.path(), tables);
        spawn_blocking(move || planner.prepare(&config))
            .await
            .unwrap()
    }

    /// Replaces the `[[route]]` and `[[acl]]` tables.
    pub(crate) async fn reload(&mut self, tables: &str) {
        let prepared = self.prepare(tables).await.unwrap();
        self.topology.commit(prepared).await;
    }

    /// Closes the connections that a peer has opened.
    pub(crate) fn disconnect(&self, peer: Fingerprint) {
        self.listener(0).1.disconnect(peer);
    }

    /// Returns a route's sink, and marks it as connected.
    pub(crate) fn sink(&self, name: &str) -> TestSink {
        let sink = self.route(name).ends().sink().unwrap();
        sink.set_state(ConnectionState::Connected);
        TestSink(sink)
    }

    /// Waits until the route's destination is connected.
    pub(crate) async fn wait_connected(&self, name: &str) {
        let route = self.route(name);
        wait_for("the destination", || route.engine().is_connected()).await;
    }

    /// Offers messages to a route at once, and returns a future for their outcomes in that order.
    pub(crate) fn offer<I: IntoIterator<Item = Envelope>>(
        &self,
        name: &str,
        messages: I,
    ) -> impl Future<Output = Vec<Outcome>> + use<I> {
        let mut source = self.route(name).ends().source();
        for (tag, message) in (0..).zip(messages) {
            source.push(Some(tag), message);
        }
        let mut acks = Vec::new();
        let _: Option<()> = source.acks(&mut acks).now_or_never();
        async move {
            while source.outstanding() > 0 {
                with_timeout("an outcome", source.acks(&mut acks)).await;
            }
            acks.sort_by_key(|ack| ack.tag);
            acks.into_iter().map(|ack| ack.outcome).collect()
        }
    }

    /// Offers one message to a route and waits for its outcome.
    pub(crate) async fn send(&self, name: &str, message: Envelope) -> Outcome {
        self.offer(name, [message]).await.remove(0)
    }
}

/// A sink that receives one message at a time.
pub(crate) struct TestSink(SinkHandle);

/// A message that a [`TestSink`] has received.
pub(crate) struct TestDelivery {
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) deadline: Option<Instant>,
    id: DeliveryId,
    sink: Completer,
}

impl TestSink {
    pub(crate) async fn next(&mut self) -> TestDelivery {
        let mut batch = Vec::new();
        self.0.recv_many(&mut batch, 1).await.unwrap();
        let delivery = batch.remove(0);
        TestDelivery {
            envelope: delivery.envelope,
            deadline: delivery.deadline,
            id: delivery.id,
            sink: self.0.completer(),
        }
    }

    pub(crate) fn request_resync(&self) {
        self.0.request_resync();
    }

    pub(crate) fn try_next(&mut self) -> Option<TestDelivery> {
        self.next().now_or_never()
    }

    /// Receives a message and settles it with `Outcome::Receipt`.
    pub(crate) async fn accept(&mut self) -> Arc<Envelope> {
        let delivery = with_timeout("a delivery", self.next()).await;
        delivery.settle(Outcome::Receipt);
        delivery.envelope
    }
}

impl TestDelivery {
    pub(crate) fn settle(&self, outcome: Outcome) {
        self.sink.complete([(self.id, outcome)]);
    }
}

/// Returns a message as an MQTT session produces it. Dots in `topic` separate its levels.
pub(crate) fn message(topic: &str, payload: impl Into<Bytes>) -> Envelope {
    let topic = Topic::new(&MQTT, topic.replace('.', "/"));
    let mut envelope = Envelope::new(topic, payload.into(), Instant::now());
    envelope.source_mode = SourceMode::Redelivers;
    envelope.session = Some(Arc::new(SessionRef {
        adapter: "mqtt",
        listener: "mqtt".into(),
        principal: None,
        claims: None,
        client_id: "sensor-7".into(),
        address: None,
    }));
    envelope
}

/// An ACL rule that allows everything to every authenticated peer.
pub(crate) const ANY_PEER: &str = r#"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["*"]
subscribe = ["*"]
"#;
