//! A simulated network with one server on it.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weida::{
    Binding, Identity, Limits, Listener, Network, PeerEvent, PeerEvents, Runtime, RuntimeConfig,
    SimLink, SimNet,
};

/// Virtual: longer than any timeout under test, and gone in a moment.
const PATIENCE: Duration = Duration::from_secs(600);

/// The server's private capability. Only clients that configure it too are affected.
pub(crate) const CAPABILITY: u64 = 0x1234_5678;

/// The server's port.
const PORT: u16 = 7443;

/// A network, and a server that can be stopped and started again.
pub(crate) struct World {
    pub(crate) net: SimNet,
    pub(crate) identity: Identity,
    host: Network,
    server: Option<(Runtime, Listener, Binding)>,
}

impl World {
    pub(crate) async fn start(seed: u64) -> Self {
        Self::with(seed, Limits::default()).await
    }

    pub(crate) async fn with(seed: u64, limits: Limits) -> Self {
        let net = SimNet::new(seed);
        let mut world = Self {
            host: Network::sim(&net),
            net,
            identity: Identity::generate().unwrap(),
            server: None,
        };
        world.start_again_with(limits).await;
        world
    }

    pub(crate) async fn start_again(&mut self) {
        self.start_again_with(Limits::default()).await;
    }

    async fn start_again_with(&mut self, limits: Limits) {
        let runtime = Runtime::new(RuntimeConfig {
            limits,
            private_capability: Some(CAPABILITY),
            network: self.host.clone(),
            ..RuntimeConfig::default()
        })
        .unwrap();
        let listener = runtime.listener();
        let addr = SocketAddr::from(([0, 0, 0, 0], PORT));
        let binding = listener.bind_quic(addr, self.identity.clone());
        let binding = binding.await.unwrap();
        assert_eq!(binding.local_addr(), SocketAddr::new(self.ip(), PORT));
        self.server = Some((runtime, listener, binding));
    }

    /// Shuts the server down; its clients are told, if the network lets them.
    pub(crate) async fn stop(&mut self) {
        let (runtime, ..) = self.server.take().unwrap();
        soon(runtime.shutdown()).await;
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        &self.server.as_ref().unwrap().0
    }

    pub(crate) fn listener(&self) -> &Listener {
        &self.server.as_ref().unwrap().1
    }

    pub(crate) fn binding(&self) -> &Binding {
        &self.server.as_ref().unwrap().2
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.host.ip().unwrap()
    }

    pub(crate) fn url(&self, path: &str) -> String {
        let key = self.identity.fingerprint().unwrap();
        format!("weida://{key}@{}:{PORT}{path}", self.ip())
    }

    /// A runtime on a host of its own.
    pub(crate) fn client(&self) -> (Runtime, IpAddr) {
        self.client_with(RuntimeConfig::default())
    }

    pub(crate) fn client_with(&self, config: RuntimeConfig) -> (Runtime, IpAddr) {
        let network = Network::sim(&self.net);
        let ip = network.ip().unwrap();
        let config = RuntimeConfig { network, ..config };
        (Runtime::new(config).unwrap(), ip)
    }

    pub(crate) fn cut(&self, client: IpAddr) {
        self.net.partition(client, self.ip());
    }

    pub(crate) fn heal(&self, client: IpAddr) {
        self.net.heal(client, self.ip());
    }
}

/// Everything that can go wrong with a datagram, at once.
pub(crate) fn rough() -> SimLink {
    SimLink {
        latency: Duration::from_millis(20),
        jitter: Duration::from_millis(5),
        loss: 0.1,
        duplicate: 0.1,
        reorder: 0.1,
        ..SimLink::default()
    }
}

/// Fails the test instead of hanging it.
pub(crate) async fn soon<F: Future>(what: F) -> F::Output {
    let done = tokio::time::timeout(PATIENCE, what).await;
    done.expect("took too long")
}

/// Waits until `condition` holds.
pub(crate) async fn eventually(mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    soon(wait).await;
}

/// The next event that is not another attempt.
pub(crate) async fn settled(events: &mut PeerEvents) -> PeerEvent {
    loop {
        match soon(events.recv()).await.expect("the endpoint is alive") {
            PeerEvent::Retrying { .. } => {}
            other => return other,
        }
    }
}
