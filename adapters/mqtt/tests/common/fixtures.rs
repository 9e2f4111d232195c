//! A test server with an in-memory route table, and configuration helpers.

mod clock;
pub(crate) mod disk;
pub(crate) mod log;
pub(crate) mod users;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::access::auth::Security;
use weida_engine::access::auth::testing::Users;
use weida_engine::adapter::Process;
use weida_engine::config::Time;
use weida_engine::store::StoreClock;
use weida_engine::{
    AckOn, Component as _, ComponentContext, DeliveryClass, Envelope, GatewayId, MemoryRouteTable,
    Route, RouteId, RouteTable, Store, Template, Topic, WEIDA,
};
use weida_mqtt::config::{
    AclFilter, AuthMethod, Config, EgressRoute, IngressRoute, Listener, ParsedAclRule,
    SessionExpiry, TopicFilter,
};
use weida_mqtt::metrics::ListenerMetrics;
use weida_mqtt::{DrainReport, MQTT, MqttServer, RunError};

pub(crate) use disk::Disk;
pub(crate) use weida_mqtt::testing::{Client, ConnectOptions};
use weida_testkit::{TIMEOUT, wait_for};

pub(crate) const HOUR: u32 = 3600;

/// A running MQTT server, stopped on drop. Starting one switches the test to virtual time; see
/// [`clock`].
pub(crate) struct TestServer {
    /// The first IP address. It is unspecified if there are only Unix sockets.
    pub(crate) addr: SocketAddr,
    pub(crate) addrs: Vec<SocketAddr>,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) handle: MqttServer,
    /// Initially `ann` and `bob`, whose passwords equal their names.
    pub(crate) users: Users,
    pub(crate) security: Arc<Security>,
    pub(crate) cx: ComponentContext,
    stop: CancellationToken,
    tasks: JoinSet<Result<DrainReport, RunError>>,
    store: Option<Arc<disk::DiskHandle>>,
}

/// Returns a configuration with one anonymous loopback listener named `mqtt`.
pub(crate) fn config() -> Config {
    Config {
        listeners: vec![listener("mqtt", "127.0.0.1:0")],
        acl: vec![allow("anonymous", &["#"], &["#"])],
        drain_timeout: Duration::from_secs(5),
        ..Config::default()
    }
}

/// Like [`config`], but sessions may outlive their connections by an hour.
pub(crate) fn persistent_config() -> Config {
    let mut config = config();
    let options = &mut config.listeners[0].options;
    options.session_expiry_max = Some(SessionExpiry::After(Duration::from_secs(HOUR.into())));
    options.anonymous_sessions = Some(true);
    config
}

/// Returns the options of a 5.0 client whose session expires after an hour.
pub(crate) fn persistent_options(id: &str) -> ConnectOptions {
    ConnectOptions::v5(id).not_clean().expiry(HOUR)
}

pub(crate) fn listener(name: &str, bind: &str) -> Listener {
    let mut listener = Listener::new(name, bind.parse().unwrap(), AuthMethod::Anonymous);
    // A test that expects a bad handshake to be closed must not pass through this timeout.
    listener.common.handshake_timeout = Some(Time::new(u64::from(HOUR) * 1000));
    listener
}

/// Returns the context of a new process.
pub(crate) fn context(
    routes: Arc<dyn RouteTable>,
    store: Option<Arc<dyn Store>>,
) -> ComponentContext {
    let process = Process {
        gateway_id: GatewayId([0xab; 8]),
        store,
        ..Process::default()
    };
    ComponentContext {
        process: Arc::new(process),
        ..ComponentContext::new(routes)
    }
}

pub(crate) fn allow(principal: &str, publish: &[&str], subscribe: &[&str]) -> ParsedAclRule {
    ParsedAclRule {
        principals: vec![principal.parse().unwrap()],
        publish: filters(publish),
        subscribe: filters(subscribe),
        ..ParsedAclRule::default()
    }
}

pub(crate) fn filters(texts: &[&str]) -> Vec<AclFilter> {
    texts
        .iter()
        .map(|text| AclFilter::parse(text).unwrap())
        .collect()
}

fn route(id: &str, ack_on: AckOn) -> Route {
    Route {
        is_request: ack_on == AckOn::Reply,
        plan: match ack_on {
            AckOn::Sent => DeliveryClass::AtMostOnce.into(),
            _ => DeliveryClass::AtLeastOnce.into(),
        },
        ack_on,
        timeout: Some(Duration::from_secs(2)),
        ..Route::new(RouteId::new(id), Template::parse("{topic}", &MQTT).unwrap())
    }
}

pub(crate) fn ingress(id: &str, filter: &str, ack_on: AckOn) -> IngressRoute {
    let filter = TopicFilter::parse(filter).unwrap();
    IngressRoute {
        route: route(id, ack_on),
        listener: "mqtt".into(),
        filters: vec![filter],
        qos_cap: 2,
    }
}

pub(crate) fn push_route(id: &str, filter: &str) -> IngressRoute {
    ingress(id, filter, AckOn::Receipt)
}

pub(crate) fn request_route(id: &str, filter: &str, ack_on: AckOn) -> IngressRoute {
    let mut ingress = ingress(id, filter, ack_on);
    ingress.route.is_request = true;
    ingress
}

pub(crate) fn egress(id: &str, ack_on: AckOn) -> EgressRoute {
    EgressRoute {
        route: route(id, ack_on),
        listener: "mqtt".into(),
        to: Default::default(),
    }
}

/// Creates a message with a topic in weida syntax.
pub(crate) fn envelope(topic: &str, payload: &[u8]) -> Envelope {
    let payload = Bytes::copy_from_slice(payload);
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}

impl TestServer {
    /// Starts a server without routes.
    pub(crate) async fn local() -> Self {
        Self::with_config(config()).await
    }

    pub(crate) async fn start(config: Config, route_table: MemoryRouteTable) -> Self {
        let mut cx = context(Arc::new(route_table.clone()), None);
        Arc::get_mut(&mut cx.process).unwrap().pressure = route_table.context().pressure();
        Self::serve(&config, &cx, None).await
    }

    pub(crate) async fn with_route_table(config: Config, route_table: Arc<dyn RouteTable>) -> Self {
        Self::serve(&config, &context(route_table, None), None).await
    }

    /// Starts a server with `config` and no routes.
    pub(crate) async fn with_config(config: Config) -> Self {
        Self::start(config, MemoryRouteTable::new()).await
    }

    /// Waits until exactly `count` sessions are offline.
    pub(crate) async fn wait_offline(&self, count: u64) {
        let is_reached = || self.metrics.sessions_offline.get() == count;
        wait_for("the number of offline sessions", is_reached).await;
    }

    /// Starts a server that restores from and persists to `disk`.
    pub(crate) async fn with_disk(config: Config, disk: &Disk) -> Self {
        Self::with_disk_and_routes(config, disk, MemoryRouteTable::new()).await
    }

    /// Like `with_disk`, with the clock of a simulated boot.
    pub(crate) async fn with_clock(config: Config, disk: &Disk, clock: &StoreClock) -> Self {
        let store = disk.open();
        let routes = Arc::new(MemoryRouteTable::new());
        let mut cx = context(routes, Some(Arc::clone(&store) as Arc<dyn Store>));
        Arc::get_mut(&mut cx.process).unwrap().clock = clock.clone();
        Self::serve(&config, &cx, Some(store)).await
    }

    /// Like `with_disk`, with routes.
    pub(crate) async fn with_disk_and_routes(
        config: Config,
        disk: &Disk,
        route_table: MemoryRouteTable,
    ) -> Self {
        let store = disk.open();
        let mut cx = context(
            Arc::new(route_table.clone()),
            Some(Arc::clone(&store) as Arc<dyn Store>),
        );
        Arc::get_mut(&mut cx.process).unwrap().pressure = route_table.context().pressure();
        Self::serve(&config, &cx, Some(store)).await
    }

    pub(crate) async fn serve(
        config: &Config,
        cx: &ComponentContext,
        store: Option<Arc<disk::DiskHandle>>,
    ) -> Self {
        clock::start();
        let users = Users::new(&[("ann", "ann"), ("bob", "bob")]);
        cx.security().set_authenticator(Arc::new(users.clone()));
        let (handle, task) = MqttServer::new(config, cx).await.unwrap();
        let addrs: Vec<_> = handle
            .addresses()
            .iter()
            .filter_map(|(_, bind)| bind.ip())
            .collect();
        let metrics = Arc::clone(&handle.metrics()[0].1);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(task.run(stop.clone()));
        Self {
            addr: addrs.first().copied().unwrap_or_else(|| ([0; 4], 0).into()),
            addrs,
            metrics,
            handle,
            users,
            security: Arc::clone(cx.security()),
            cx: cx.clone(),
            stop,
            tasks,
            store,
        }
    }

    /// Applies a new configuration with the same routes.
    pub(crate) async fn reload(&self, config: &Config) {
        self.handle.prepare(config, &self.cx).unwrap().apply().await;
    }

    /// Disconnects the session with this client ID. If `purge` is set, also deletes it.
    pub(crate) fn end_session(&self, client_id: &str, purge: bool) -> bool {
        let mut sessions = self.handle.sessions().into_iter();
        let session = sessions.find(|session| session.client_id == client_id);
        session.is_some_and(|session| self.handle.end_session(session.number, purge))
    }

    /// Makes all further store operations fail.
    pub(crate) fn fail_disk(&self) {
        if let Some(store) = &self.store {
            store.kill();
        }
    }

    /// Makes store operations succeed again.
    pub(crate) fn restore_disk(&self) {
        if let Some(store) = &self.store {
            store.restore();
        }
    }

    /// Makes the store report that another gateway may have taken over.
    pub(crate) fn fence(&self) {
        self.store.as_ref().unwrap().fence();
    }

    /// Simulates a crash.
    pub(crate) async fn kill(&mut self) {
        self.fail_disk();
        self.tasks.shutdown().await;
    }

    pub(crate) async fn client(&self, id: &str) -> Client {
        Client::connect(self.addr, ConnectOptions::v5(id)).await
    }

    pub(crate) async fn client_v4(&self, id: &str) -> Client {
        Client::connect(self.addr, ConnectOptions::v4(id)).await
    }

    /// Stops the server and returns its drain report.
    pub(crate) async fn stop(mut self) -> DrainReport {
        self.stop.cancel();
        let mut joined = timeout(Duration::from_millis(100), self.tasks.join_next()).await;
        if joined.is_err() {
            // Skip the second for which the server waits for its clients to close their sockets.
            advance_clock(Duration::from_millis(900)).await;
            joined = timeout(TIMEOUT, self.tasks.join_next()).await;
        }
        joined.unwrap().unwrap().unwrap().unwrap()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Advances the virtual time that a [`TestServer`] has started.
pub(crate) async fn advance_clock(time: Duration) {
    tokio::time::advance(time).await;
}

/// Like [`config`], with password authentication.
pub(crate) fn password_config() -> Config {
    let mut config = config();
    config.listeners[0].common.auth = vec![AuthMethod::Password];
    config.acl = vec![allow("user:*", &["#"], &["#"])];
    config
}
