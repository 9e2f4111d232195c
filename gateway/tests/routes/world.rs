//! Two weida runtimes and a gateway between the test and one of them.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::{
    Binding, ClientTls, ClientTrust, Identity, Limits, Listener, ReconnectPolicy, Runtime,
    RuntimeConfig, ServerTls, Trust,
};
use weida_bridge::metrics::RouteState;
use weida_bridge::{
    Completer, ConnectionState, Counters, DeliveryId, Envelope, Fabric, GatewayId, Outcome,
    RouteId, Scope, SessionRef, SinkHandle, Topic,
};
use weida_core::Fingerprint;
use weida_gateway::config::{Config, Input, load};
use weida_gateway::fabric::{CAPABILITY, GatewayFabric};
use weida_gateway::route::RouteHandle;
use weida_mqtt::MQTT;
use weida_testkit::free_port;

/// How long anything may take on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Waits until `condition` holds.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "{what} did not come true within {PATIENCE:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits for a future that must come to an end.
pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(PATIENCE, future).await {
        Ok(value) => value,
        Err(_) => panic!("{what} took longer than {PATIENCE:?}"),
    }
}

pub(crate) fn quick() -> RuntimeConfig {
    RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(200),
            ..ReconnectPolicy::default()
        },
        // The one packet that says goodbye may get lost on a busy machine: who dials finds out soon, and not after the default
        // of 10 s.
        limits: Limits {
            keep_alive: Duration::from_millis(500),
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    }
}

/// A weida peer of the gateway: dials it, and is dialled by it.
pub(crate) struct Peer {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    pub(crate) identity: Identity,
}

impl Peer {
    pub(crate) fn new() -> Self {
        let runtime = Runtime::new(quick()).unwrap();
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

    /// Binds to `port`, or to a reserved one if it is 0. Clients must prove a key.
    pub(crate) async fn bind(&self, port: u16) -> Binding {
        let tls = ServerTls::new(self.identity.clone()).require_client(ClientTrust::AnyKey);
        let port = if port == 0 { free_port() } else { port };
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        self.listener.bind_quic(address, tls).await.unwrap()
    }

    /// The URL of one of its paths.
    pub(crate) fn url(&self, binding: &Binding, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key(), binding.local_addr())
    }

    /// How it dials the gateway, as itself.
    pub(crate) fn client(&self, gate: &Gate) -> ClientTls {
        ClientTls::new(Trust::pin(gate.key)).with_identity(self.identity.clone())
    }
}

/// A running gateway without adapters: the test is the adapter.
pub(crate) struct Gate {
    pub(crate) fabric: Arc<GatewayFabric>,
    pub(crate) key: Fingerprint,
    pub(crate) address: SocketAddr,
    addresses: Vec<SocketAddr>,
    sources: Scope,
    dials: Scope,
    _runtime: Runtime,
    pub(crate) cut: CancellationToken,
    bindings: Vec<Binding>,
    folder: TempDir,
}

/// Checks a configuration: the tables given, beside listeners, a grant for MQTT and what else every file needs.
pub(crate) fn configure(folder: &Path, tables: &str) -> Config {
    let file = folder.join("gateway.toml");
    let text = format!(
        r#"
[gateway]
data_dir = "{data}"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[listen]]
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
    let input = Input {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
    };
    match load(&input) {
        Ok((config, _warnings)) => config,
        Err(report) => panic!("refused: {:#?}", report.findings()),
    }
}

impl Gate {
    /// Starts a gateway with these `[[route]]` and `[[grant]]` tables.
    pub(crate) async fn start(tables: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = configure(folder.path(), tables);
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let runtime = Runtime::new(RuntimeConfig {
            private_capability: Some(CAPABILITY),
            ..quick()
        })
        .unwrap();
        let tls = ClientTls::new(Trust::by_address()).with_identity(identity.clone());
        let cut = CancellationToken::new();
        let own = GatewayId(key.as_bytes()[..8].try_into().unwrap());
        let fabric = GatewayFabric::build(&config, &runtime, &tls, own, &cut, None).unwrap();
        let parent = CancellationToken::new();
        let mut sources = Scope::new(&parent, Duration::from_secs(5));
        let mut dials = Scope::new(&parent, Duration::from_secs(5));
        fabric.start(&mut sources, &mut dials);
        let mut bindings = Vec::new();
        for side in fabric.sides() {
            let tls = ServerTls::new(identity.clone()).require_client(ClientTrust::AnyKey);
            let address = SocketAddr::from(([127, 0, 0, 1], 0));
            bindings.push(side.listener.bind_quic(address, tls).await.unwrap());
        }
        Self {
            fabric,
            key,
            address: bindings[0].local_addr(),
            addresses: bindings.iter().map(Binding::local_addr).collect(),
            sources,
            dials,
            _runtime: runtime,
            cut,
            bindings,
            folder,
        }
    }

    /// URL of one of the gateway's own paths.
    pub(crate) fn url(&self, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key, self.address)
    }

    /// The same on the weida listener of that number.
    pub(crate) fn url_at(&self, listener: usize, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key, self.addresses[listener])
    }

    pub(crate) fn route(&self, name: &str) -> Arc<RouteHandle> {
        let routes = self.fabric.routes();
        let found = routes.iter().find(|route| route.id().as_str() == name);
        Arc::clone(found.unwrap())
    }

    pub(crate) fn row(&self, name: &str) -> Counters {
        self.route(name).engine().counters()
    }

    /// Returns a route's state and its reason, which is empty if there is none.
    pub(crate) fn state(&self, name: &str) -> (RouteState, String) {
        let (state, reason) = self.route(name).state(Instant::now());
        (state, reason.unwrap_or_default().into_owned())
    }

    /// Replaces the `[[route]]` and `[[grant]]` tables.
    pub(crate) fn reload(&mut self, tables: &str) {
        let next = configure(self.folder.path(), tables);
        let draft = self.fabric.prepare(&next, &self.fabric.others(&next));
        draft
            .unwrap()
            .commit(&next, &mut self.sources, &mut self.dials);
    }

    /// Closes the connections that a peer has opened.
    pub(crate) fn disconnect(&self, peer: Fingerprint) {
        self.bindings[0].disconnect(peer);
    }

    /// Takes the place of a route's destination adapter.
    pub(crate) fn sink(&self, name: &str) -> TestSink {
        let sink = self.fabric.sink(&RouteId::new(name)).unwrap();
        sink.set_state(ConnectionState::Connected);
        TestSink(sink)
    }

    /// Waits until the route's destination is connected.
    pub(crate) async fn reached(&self, name: &str) {
        let route = self.route(name);
        eventually("the destination", || route.engine().is_connected()).await;
    }

    /// Offers messages to a route at once, and returns a future for their outcomes in that order.
    pub(crate) fn offer<I: IntoIterator<Item = Envelope>>(
        &self,
        name: &str,
        messages: I,
    ) -> impl Future<Output = Vec<Outcome>> + use<I> {
        let mut source = self.fabric.source(&RouteId::new(name)).unwrap();
        for (tag, message) in (0..).zip(messages) {
            source.push(Some(tag), message);
        }
        let mut acks = Vec::new();
        let _: Option<()> = source.acks(&mut acks).now_or_never();
        async move {
            while source.outstanding() > 0 {
                within("an outcome", source.acks(&mut acks)).await;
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

/// A sink that takes one message at a time.
pub(crate) struct TestSink(SinkHandle);

/// A message that a [`TestSink`] has taken.
pub(crate) struct Taken {
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) deadline: Option<Instant>,
    id: DeliveryId,
    sink: Completer,
}

impl TestSink {
    pub(crate) async fn next(&mut self) -> Taken {
        let mut batch = Vec::new();
        self.0.recv_many(&mut batch, 1).await.unwrap();
        let delivery = batch.remove(0);
        Taken {
            envelope: delivery.envelope,
            deadline: delivery.deadline,
            id: delivery.id,
            sink: self.0.completer(),
        }
    }

    pub(crate) fn try_next(&mut self) -> Option<Taken> {
        self.next().now_or_never()
    }

    /// Takes a message and confirms it.
    pub(crate) async fn accept(&mut self) -> Arc<Envelope> {
        let taken = within("a delivery", self.next()).await;
        taken.settle(Outcome::Receipt);
        taken.envelope
    }
}

impl Taken {
    pub(crate) fn settle(&self, outcome: Outcome) {
        self.sink.complete([(self.id, outcome)]);
    }
}

/// A message as an MQTT session would bring it. Dots in `topic` separate its levels.
pub(crate) fn message(topic: &str, payload: impl Into<Bytes>) -> Envelope {
    let topic = Topic::new(&MQTT, topic.replace('.', "/"));
    let mut envelope = Envelope::new(topic, payload.into(), Instant::now());
    envelope.redeliverable = true;
    envelope.session = Some(Arc::new(SessionRef {
        adapter: "mqtt",
        listener: "mqtt".into(),
        principal: None,
        foreign: "sensor-7".into(),
        address: None,
    }));
    envelope
}

/// A grant for everybody who proves a key.
pub(crate) const ANY_PEER: &str = r#"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["*"]
subscribe = ["*"]
"#;
