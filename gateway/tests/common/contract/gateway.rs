//! A gateway in this process, with one route to a scripted peer.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::metrics::RouteState;
use weida_engine::{Counters, Envelope, SourceHandle, SourceMode, Topic};
use weida_gateway::config::{self, ConfigInput};
use weida_gateway::monitor::{Command, GatewayState, ReloadResult};
use weida_gateway::process::{self, ExitReport};
use weida_gateway::route::RouteHandle;
use weida_mqtt::MQTT;

use crate::common::contract::peers::Peer;
use crate::common::contract::script::PASSWORD;

pub(crate) struct InProcessGateway {
    pub(crate) state: Arc<GatewayState>,
    route: Arc<RouteHandle>,
    source: SourceHandle,
    stop: CancellationToken,
    task: JoinSet<ExitReport>,
    pub(crate) folder: TempDir,
}

impl InProcessGateway {
    /// Starts a gateway that reaches `peer` at these `HOST:PORT` addresses.
    pub(crate) async fn start(peer: &dyn Peer, addresses: &[String]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), peer, addresses).await
    }

    /// Like [`start`](Self::start). The gateway uses TLS if `folder` has the files `ca.pem`,
    /// `client.crt` and `client.key`.
    pub(crate) async fn start_in(folder: TempDir, peer: &dyn Peer, addresses: &[String]) -> Self {
        let is_tls = folder.path().join("ca.pem").exists();
        let urls = Vec::from_iter(addresses.iter().map(|address| peer.url(address, is_tls)));
        let tls = if is_tls {
            "tls = { ca_file = 'ca.pem', cert_file = 'client.crt', key_file = 'client.key' }"
        } else {
            ""
        };
        let broker = peer.broker_keys(is_tls).map(|keys| {
            format!(
                "[[broker]]
                name = 'peer'
                url = {urls:?}
                username = 'gateway'
                password_file = 'password'
                allow_plaintext_password = true
                reconnect = {{ min = '10ms', max = '50ms' }}
                {tls}
                {keys}"
            )
        });
        let text = format!(
            "admin.bind = '127.0.0.1:0'
            store.min_free_disk = '0B'
            gateway.data_dir = 'data'
            [[listener]]
            name = 'devices'
            protocol = 'mqtt'
            bind = '127.0.0.1:0'
            auth = ['anonymous']
            [[route]]
            name = 'out'
            from = {{ listener = 'devices', topic = '#' }}
            dead_letter.max_attempts = 4
            retry = {{ backoff_min = '5ms', backoff_max = '20ms' }}
            {}
            {}",
            peer.route_keys(&urls[0]),
            broker.unwrap_or_default(),
        );
        write_private(folder.path(), "password", PASSWORD);
        write_private(folder.path(), "gateway.toml", &text);
        Self::run(folder, text).await
    }

    /// Shuts the gateway down, and starts it again with the same data.
    pub(crate) async fn restart(self) -> Self {
        let text = self.config();
        Self::run(self.shut_down().await, text).await
    }

    /// Shuts the gateway down, and returns its folder.
    pub(crate) async fn shut_down(mut self) -> TempDir {
        drop((self.source, self.route, self.state));
        self.stop.cancel();
        self.task.join_next().await.unwrap().unwrap();
        self.folder
    }

    async fn run(folder: TempDir, text: String) -> Self {
        let stop = CancellationToken::new();
        let input = ConfigInput {
            file: folder.path().join("gateway.toml"),
            environment: Vec::new(),
            allow_overcommit: true,
            adapters: weida_gateway::registry::adapters(),
        };
        let loaded = config::load_text(&input, text);
        let (mut config, _) = loaded.unwrap_or_else(|errors| panic!("{}", errors.to_text(false)));
        // Each memory sample lets an allocation fail, which the leak tests would count as live.
        config.memory = None;
        let (ready, started) = oneshot::channel();
        let mut task = JoinSet::new();
        let on_ready = |started: process::Started| drop(ready.send(started.state));
        task.spawn(Box::pin(weida_gateway::start(
            config,
            stop.clone(),
            on_ready,
        )));
        let Ok(state) = started.await else {
            panic!("the gateway did not start: {:?}", task.join_next().await);
        };
        let route = Arc::clone(&state.routes()[0]);
        Self {
            source: route.ends().source(),
            state,
            route,
            stop,
            task,
            folder,
        }
    }

    pub(crate) fn config(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("gateway.toml")).unwrap()
    }

    pub(crate) fn set_config(&self, text: &str) {
        write_private(self.folder.path(), "gateway.toml", text);
    }

    /// Reloads the configuration. The other methods then refer to its first route.
    pub(crate) async fn reload(&mut self) -> ReloadResult {
        let (sender, result) = oneshot::channel();
        self.state.commands().send(Command::Reload(sender)).unwrap();
        let result = result.await.unwrap();
        self.route = Arc::clone(&self.state.routes()[0]);
        self.source = self.route.ends().source();
        result
    }

    /// Passes messages to the route. The first letter of a payload is its topic.
    pub(crate) fn send(&mut self, payloads: &[&str]) {
        self.send_expiring(payloads, None);
    }

    /// Like [`send`](Self::send), for messages whose sender has set an expiry.
    pub(crate) fn send_expiring(&mut self, payloads: &[&str], expires_at: Option<Instant>) {
        for &payload in payloads {
            let topic = Topic::new(&MQTT, &payload[..1]);
            let mut envelope = Envelope::new(topic, payload.to_owned().into(), Instant::now());
            envelope.source_mode = SourceMode::Redelivers;
            envelope.expires_at = expires_at;
            self.source.push(Some(0), envelope);
        }
        // One poll admits them. The checks read the route's counters instead of the acknowledgements.
        let _: Option<()> = self.source.acks(&mut Vec::new()).now_or_never();
    }

    pub(crate) fn set_paused(&self, paused: bool) {
        self.route.engine().set_paused(paused);
    }

    pub(crate) fn counters(&self) -> Counters {
        self.route.engine().counters()
    }

    /// Returns the route's state, and its reason or an empty string.
    pub(crate) fn status(&self) -> (RouteState, String) {
        let (state, reason) = self.route.state(Instant::now());
        (state, reason.unwrap_or_default().into_owned())
    }

    pub(crate) async fn wait_for(&self, what: &str, condition: impl FnMut() -> bool) {
        assert!(
            weida_testkit::eventually(condition, crate::CONTRACT_TIMEOUT).await,
            "timed out waiting for {what}\n{:?}\n{:?}\n{:?}",
            self.status(),
            self.state.brokers(),
            self.counters(),
        );
    }
}

/// Replaces a file in one step, as programs that renew secrets do.
pub(crate) fn write_private(folder: &Path, name: &str, text: &str) {
    let next = folder.join("next");
    std::fs::write(&next, text).unwrap();
    std::fs::set_permissions(&next, std::fs::Permissions::from_mode(0o600)).unwrap();
    std::fs::rename(next, folder.join(name)).unwrap();
}
