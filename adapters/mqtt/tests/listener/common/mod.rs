//! A world of one adapter over a fabric in memory, and clients that speak bytes.

pub(crate) mod client;
pub(crate) mod disk;
pub(crate) mod log;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::Process;
use weida_bridge::auth::CredentialFile;
use weida_bridge::{
    AckOn, Component as _, ComponentContext, DeliveryClass, Envelope, Fabric, GatewayId,
    MemoryFabric, Route, RouteId, Store, Template, Topic, WEIDA,
};
use weida_mqtt::config::{
    AuthMethod, Config, EgressRoute, Grant, GrantFilter, IngressRoute, Listener, TopicFilter,
};
use weida_mqtt::metrics::ListenerMetrics;
use weida_mqtt::{Drained, MQTT, MqttServer, RunError};

pub(crate) use client::{Client, Options};
pub(crate) use disk::Disk;

/// A running adapter; dropping it stops everything.
pub(crate) struct World {
    pub(crate) addr: SocketAddr,
    pub(crate) addrs: Vec<SocketAddr>,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) server: MqttServer,
    stop: CancellationToken,
    tasks: JoinSet<Result<Drained, RunError>>,
    run: Option<Arc<disk::Run>>,
}

/// A configuration with one anonymous loopback listener called `mqtt`.
pub(crate) fn config() -> Config {
    Config {
        listeners: vec![listener("mqtt", "127.0.0.1:0")],
        grants: vec![allow("anonymous", &["#"], &["#"])],
        drain_timeout: Duration::from_secs(5),
        ..Config::default()
    }
}

pub(crate) fn listener(name: &str, bind: &str) -> Listener {
    Listener::new(name, bind.parse().unwrap(), AuthMethod::Anonymous)
}

/// Returns the context of a new process.
pub(crate) fn context(routes: Arc<dyn Fabric>, store: Option<Arc<dyn Store>>) -> ComponentContext {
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

pub(crate) fn allow(who: &str, publish: &[&str], subscribe: &[&str]) -> Grant {
    Grant {
        principals: vec![who.parse().unwrap()],
        publish: filters(publish),
        subscribe: filters(subscribe),
        ..Grant::default()
    }
}

pub(crate) fn filters(texts: &[&str]) -> Vec<GrantFilter> {
    texts
        .iter()
        .map(|text| GrantFilter::parse(text).unwrap())
        .collect()
}

fn route(id: &str, ack_on: AckOn) -> Route {
    Route {
        is_request: ack_on == AckOn::Reply,
        delivery: match ack_on {
            AckOn::Sent => DeliveryClass::AtMostOnce,
            _ => DeliveryClass::AtLeastOnce,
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

pub(crate) fn push(id: &str, filter: &str) -> IngressRoute {
    ingress(id, filter, AckOn::Receipt)
}

pub(crate) fn requests(id: &str, filter: &str, ack_on: AckOn) -> IngressRoute {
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

impl World {
    /// Local exchange only.
    pub(crate) async fn local() -> Self {
        Self::start(config(), MemoryFabric::new()).await
    }

    pub(crate) async fn start(config: Config, fabric: MemoryFabric) -> Self {
        let mut cx = context(Arc::new(fabric.clone()), None);
        Arc::get_mut(&mut cx.process).unwrap().pressure = fabric.context().pressure();
        Self::serve(&config, &cx, None).await
    }

    pub(crate) async fn over(config: Config, fabric: Arc<dyn Fabric>) -> Self {
        Self::serve(&config, &context(fabric, None), None).await
    }

    /// Whatever is on the disk is back; what is promised is written there.
    pub(crate) async fn on(config: Config, disk: &Disk) -> Self {
        Self::on_with(config, disk, MemoryFabric::new()).await
    }

    /// The same with routes.
    pub(crate) async fn on_with(config: Config, disk: &Disk, fabric: MemoryFabric) -> Self {
        let run = disk.run();
        let mut cx = context(
            Arc::new(fabric.clone()),
            Some(Arc::clone(&run) as Arc<dyn Store>),
        );
        Arc::get_mut(&mut cx.process).unwrap().pressure = fabric.context().pressure();
        Self::serve(&config, &cx, Some(run)).await
    }

    pub(crate) async fn serve(
        config: &Config,
        cx: &ComponentContext,
        run: Option<Arc<disk::Run>>,
    ) -> Self {
        let (server, task) = MqttServer::new(config, cx).await.unwrap();
        let addrs: Vec<_> = server
            .addresses()
            .iter()
            .filter_map(|(_, bind)| bind.ip())
            .collect();
        let metrics = Arc::clone(&server.metrics()[0].1);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(task.run(stop.clone()));
        Self {
            addr: addrs[0],
            addrs,
            metrics,
            server,
            stop,
            tasks,
            run,
        }
    }

    /// Disconnects the session with this client ID, and with `purge` deletes it.
    pub(crate) fn end_session(&self, client_id: &str, purge: bool) -> bool {
        let mut sessions = self.server.sessions().into_iter();
        let session = sessions.find(|session| session.client_id == client_id);
        session.is_some_and(|session| self.server.end_session(session.number, purge))
    }

    /// From now on nothing of what happens reaches the disk.
    pub(crate) fn cut_disk(&self) {
        if let Some(run) = &self.run {
            run.kill();
        }
    }

    /// The disk works again.
    pub(crate) fn mend_disk(&self) {
        if let Some(run) = &self.run {
            run.mend();
        }
    }

    /// Ends the process from one moment to the next.
    pub(crate) async fn kill(&mut self) {
        self.cut_disk();
        self.tasks.shutdown().await;
    }

    pub(crate) async fn client(&self, id: &str) -> Client {
        Client::connect(self.addr, Options::v5(id)).await
    }

    pub(crate) async fn client_v4(&self, id: &str) -> Client {
        Client::connect(self.addr, Options::v4(id)).await
    }

    /// Stops the adapter and returns its report.
    pub(crate) async fn stop(mut self) -> Drained {
        self.stop.cancel();
        let joined = tokio::time::timeout(Duration::from_secs(20), self.tasks.join_next()).await;
        joined.unwrap().unwrap().unwrap().unwrap()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Moves the clock of everything that runs here forward.
pub(crate) async fn later(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Waits until `condition` holds, with a deadline.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// A configuration whose listener wants passwords, with one user per name; each password is the
/// name. The file lives as long as the guard.
pub(crate) fn with_passwords(users: &[&str]) -> (Config, tempfile::TempDir) {
    with_hashes(users, argon2::Params::new(8, 1, 1, None).unwrap())
}

/// The same with one user, whose password takes as long to check as a real one.
pub(crate) fn with_slow_password(user: &str) -> (Config, tempfile::TempDir) {
    with_hashes(&[user], argon2::Params::new(19_456, 4, 1, None).unwrap())
}

fn with_hashes(users: &[&str], params: argon2::Params) -> (Config, tempfile::TempDir) {
    use argon2::password_hash::{PasswordHasher, SaltString};
    use argon2::{Algorithm, Argon2, Version};
    let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let salt = SaltString::encode_b64(&[7; 16]).unwrap();
    let mut lines = String::new();
    for user in users {
        let hash = argon.hash_password(user.as_bytes(), &salt).unwrap();
        lines.push_str(&format!("{user}:{hash}\n"));
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("passwd");
    std::fs::write(&path, lines).unwrap();
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    let mut config = config();
    config.listeners[0].common.auth = vec![AuthMethod::Password];
    config.credentials = vec![CredentialFile {
        file: path.into(),
        tenant: None,
    }];
    config.grants = vec![allow("user:*", &["#"], &["#"])];
    (config, dir)
}
