//! Fixtures: a server runtime and subscriber runtimes on loopback.

use std::net::SocketAddr;
use std::time::Duration;

use weida::{
    Binding, Fingerprint, Identity, IncomingTransfer, Limits, Listener, Runtime, RuntimeConfig,
    ServerTls, Subscriber, Trust,
};
use weida_testkit::wait_until;

use crate::common::{loopback, test_config, with_timeout};

/// A server runtime with a QUIC listener.
pub(crate) struct Fixture {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    pub(crate) binding: Binding,
    pub(crate) key: Fingerprint,
    pub(crate) identity: Identity,
    /// Configuration for client runtimes. Each subscriber has its own runtime and thus its own
    /// connection.
    config: RuntimeConfig,
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Self::with_limits(Limits::default()).await
    }

    pub(crate) async fn with_limits(limits: Limits) -> Self {
        let identity = Identity::generate().unwrap();
        Self::bind(limits, identity.clone().into(), identity, loopback()).await
    }

    pub(crate) async fn bind(
        limits: Limits,
        tls: ServerTls,
        identity: Identity,
        addr: SocketAddr,
    ) -> Self {
        let config = RuntimeConfig {
            limits,
            ..test_config()
        };
        let runtime = Runtime::new(config.clone()).unwrap();
        let listener = runtime.listener();
        let binding = listener.bind_quic(addr, tls).await.unwrap();
        Self {
            runtime,
            listener,
            binding,
            key: identity.fingerprint().unwrap(),
            identity,
            config,
        }
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.binding.local_addr()
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key, self.addr())
    }

    /// Creates a client runtime.
    pub(crate) fn client(&self) -> Runtime {
        Runtime::new(self.config.clone()).unwrap()
    }

    /// Connects a subscriber with `filters` to `path`.
    pub(crate) async fn subscriber(&self, path: &str, filters: &[&str]) -> Client {
        let runtime = self.client();
        let subscriber = runtime.subscriber(Trust::by_address());
        for filter in filters {
            with_timeout(subscriber.subscribe(filter)).await.unwrap();
        }
        with_timeout(subscriber.connect(&self.url(path)))
            .await
            .unwrap();
        Client {
            subscriber,
            _runtime: runtime,
        }
    }
}

/// A subscriber with its runtime.
pub(crate) struct Client {
    pub(crate) subscriber: Subscriber,
    _runtime: Runtime,
}

impl Client {
    /// Receives the next message and returns its topic and payload.
    pub(crate) async fn next(&self) -> (String, Vec<u8>) {
        let transfer = with_timeout(self.subscriber.recv()).await.unwrap();
        read_message(transfer).await
    }

    /// Receives `count` messages and returns their topics, sorted.
    pub(crate) async fn topics(&self, count: usize) -> Vec<String> {
        let mut topics = Vec::new();
        for _ in 0..count {
            topics.push(self.next().await.0);
        }
        topics.sort_unstable();
        topics
    }

    /// Asserts that no message arrives for 150 ms.
    pub(crate) async fn assert_idle(&self) {
        let timeout = Duration::from_millis(150);
        let received = tokio::time::timeout(timeout, self.subscriber.recv()).await;
        assert!(received.is_err(), "{received:?}");
    }
}

pub(crate) async fn read_message(transfer: IncomingTransfer) -> (String, Vec<u8>) {
    let topic = transfer.meta().topic.clone().unwrap().to_string();
    let payload = with_timeout(transfer.collect(64 << 20)).await.unwrap();
    (topic, payload.to_vec())
}

/// Publishes `messages` to subscribers that keep up, and asserts that none is dropped.
pub(crate) async fn assert_no_drops(subscriber_count: usize, messages: u32) {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let mut clients = Vec::new();
    for _ in 0..subscriber_count {
        clients.push(fixture.subscriber("/p", &["t.#"]).await);
    }
    wait_until(|| publisher.subscriber_count() == subscriber_count).await;
    for n in 0..messages {
        let sent = publisher.publish("t.x", n.to_be_bytes().to_vec());
        assert_eq!(sent.unwrap(), subscriber_count);
    }
    for client in &clients {
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..messages {
            seen.insert(client.next().await.1);
        }
        assert_eq!(seen.len(), messages as usize);
    }
    assert_eq!(publisher.dropped(), 0);
}
