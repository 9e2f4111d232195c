//! Fixture: a simulated network with one server.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weida::{
    Binding, Identity, Limits, Listener, Network, PeerEvent, PeerEvents, Runtime, RuntimeConfig,
    SimLink, SimNet,
};

/// Test timeout in virtual time, longer than any timeout under test.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

/// The server's `private_capability`, an application-defined code in its HELLO. It affects only
/// clients that configure the same code.
pub(crate) const CAPABILITY: u64 = 0x1234_5678;

/// The server's port.
const PORT: u16 = 7443;

/// A simulated network with a restartable server.
pub(crate) struct Fixture {
    pub(crate) net: SimNet,
    pub(crate) identity: Identity,
    host: Network,
    server: Option<(Runtime, Listener, Binding)>,
}

impl Fixture {
    pub(crate) async fn start(seed: u64) -> Self {
        Self::with_limits(seed, Limits::default()).await
    }

    pub(crate) async fn with_limits(seed: u64, limits: Limits) -> Self {
        let net = SimNet::new(seed);
        let mut fixture = Self {
            host: Network::sim(&net),
            net,
            identity: Identity::generate().unwrap(),
            server: None,
        };
        fixture.start_server(limits).await;
        fixture
    }

    pub(crate) async fn restart(&mut self) {
        self.start_server(Limits::default()).await;
    }

    async fn start_server(&mut self, limits: Limits) {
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

    /// Shuts the server down gracefully.
    pub(crate) async fn stop(&mut self) {
        let (runtime, ..) = self.server.take().unwrap();
        with_timeout(runtime.close_now()).await;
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

    /// Creates a client runtime on a new simulated host.
    pub(crate) fn client(&self) -> (Runtime, IpAddr) {
        self.client_with(RuntimeConfig::default())
    }

    pub(crate) fn client_with(&self, config: RuntimeConfig) -> (Runtime, IpAddr) {
        let network = Network::sim(&self.net);
        let ip = network.ip().unwrap();
        let config = RuntimeConfig { network, ..config };
        (Runtime::new(config).unwrap(), ip)
    }

    pub(crate) fn partition(&self, client: IpAddr) {
        self.net.partition(client, self.ip());
    }

    pub(crate) fn heal(&self, client: IpAddr) {
        self.net.heal(client, self.ip());
    }
}

/// Returns a link with jitter, loss, duplication and reordering.
pub(crate) fn unreliable_link() -> SimLink {
    SimLink::default()
        .with_latency(Duration::from_millis(20))
        .with_jitter(Duration::from_millis(5))
        .with_loss(0.1)
        .with_duplicate(0.1)
        .with_reorder(0.1)
}

/// Awaits `future`, and panics if it exceeds the test timeout.
pub(crate) async fn with_timeout<F: Future>(future: F) -> F::Output {
    let result = tokio::time::timeout(TEST_TIMEOUT, future).await;
    result.expect("took too long")
}

/// Waits until `condition` holds.
pub(crate) async fn run_until(condition: impl FnMut() -> bool) {
    assert!(weida_testkit::eventually(condition, TEST_TIMEOUT).await);
}

/// Returns the next event other than `Retrying`.
pub(crate) async fn next_after_retries(events: &mut PeerEvents) -> PeerEvent {
    loop {
        match with_timeout(events.recv())
            .await
            .expect("the endpoint is alive")
        {
            PeerEvent::Retrying { .. } => {}
            other => return other,
        }
    }
}
