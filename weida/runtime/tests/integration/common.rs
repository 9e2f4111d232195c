//! Shared test fixtures: a loopback server, a client runtime and timeout helpers.

pub(crate) mod raw;
pub(crate) mod relay;

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use weida::{
    Binding, Error, Fingerprint, Identity, Listener, OutgoingTransfer, Puller, Pusher, Runtime,
    RuntimeConfig, Trust,
};
use weida_testkit::free_address;
pub(crate) use weida_testkit::private_dir;

/// Timeout for operations that are expected to succeed.
pub(crate) const TEST_TIMEOUT: Duration = weida_testkit::TIMEOUT;

/// A runtime with a QUIC listener on loopback.
pub(crate) struct Server {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    pub(crate) binding: Binding,
    pub(crate) identity: Identity,
    pub(crate) fingerprint: Fingerprint,
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::with_config(test_config()).await
    }

    pub(crate) async fn with_config(config: RuntimeConfig) -> Self {
        let identity = Identity::generate().unwrap();
        Self::bind(config, identity, loopback()).await
    }

    /// Starts a server on a port that no other test takes while the server is stopped.
    pub(crate) async fn restartable() -> Self {
        let identity = Identity::generate().unwrap();
        Self::bind(test_config(), identity, free_address()).await
    }

    pub(crate) async fn bind(config: RuntimeConfig, identity: Identity, addr: SocketAddr) -> Self {
        let runtime = Runtime::new(config).unwrap();
        let listener = runtime.listener();
        let binding = listener.bind_quic(addr, identity.clone()).await.unwrap();
        Self {
            fingerprint: identity.fingerprint().unwrap(),
            runtime,
            listener,
            binding,
            identity,
        }
    }

    /// Returns the address of `path`, with this server's key pinned.
    pub(crate) fn url(&self, path: &str) -> String {
        format!(
            "weida://{}@{}{path}",
            self.fingerprint,
            self.binding.local_addr()
        )
    }

    /// Creates a puller at `path` and connects a pusher of `client` to it.
    pub(crate) async fn push_pull(&self, client: &Runtime, path: &str) -> (Pusher, Puller) {
        let puller = self.listener.puller(path).unwrap();
        let pusher = client.pusher(Trust::by_address());
        with_timeout(pusher.connect(&self.url(path))).await.unwrap();
        (pusher, puller)
    }

    /// Like [`Self::url`], but routed through the relay at `via`.
    pub(crate) fn url_via(&self, via: SocketAddr, path: &str) -> String {
        format!("weida://{}@{via}{path}", self.fingerprint)
    }
}

pub(crate) fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// Returns the default configuration without lingering, which would delay the end of every test
/// that leaves a message unacknowledged by five seconds. `quic/ending.rs` tests lingering.
pub(crate) fn test_config() -> RuntimeConfig {
    RuntimeConfig {
        linger: Duration::ZERO,
        ..RuntimeConfig::default()
    }
}

pub(crate) fn client() -> Runtime {
    Runtime::new(test_config()).unwrap()
}

/// Awaits `future`, and panics if it exceeds the test timeout.
pub(crate) async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TEST_TIMEOUT, future)
        .await
        .expect("took too long")
}

/// Returns `true` if `future` is still pending after at least 200 ms.
pub(crate) async fn stays_pending<F: Future>(future: F) -> bool {
    tokio::select! {
        biased;
        _ = future => false,
        () = let_tasks_run() => true,
    }
}

/// Waits for 200 ms in many steps. A single timer could expire while the thread is not scheduled,
/// before its other tasks have run.
async fn let_tasks_run() {
    let mut steps = tokio::time::interval(Duration::from_millis(5));
    steps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for _ in 0..=40 {
        steps.tick().await;
    }
}

/// Writes to `transfer` until a write fails, and returns the error.
pub(crate) async fn write_until_error(transfer: &mut OutgoingTransfer) -> Error {
    with_timeout(async {
        loop {
            if let Err(error) = transfer.write_all(&[0; 1024]).await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await
}
