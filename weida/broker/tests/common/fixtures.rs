//! Fixtures: a served queue, its clients and a relay that loses packets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;
use weida::{
    ClientTls, ClientTrust, ConsumerOptions, Identity, QueueConsumer, Runtime, RuntimeConfig,
    ServerTls, Trust,
};
use weida_broker::{MemoryStore, Message, OfferError, Queue, QueueKind, QueueLimits, QueueStore};
use weida_testkit::TIMEOUT;

/// Serves a queue on `store` while `test` runs, and passes it the queue and its URL.
pub(crate) async fn with_queue(
    kind: QueueKind,
    store: &Arc<MemoryStore>,
    test: impl AsyncFnOnce(&Queue, &str),
) {
    with_store(kind, Arc::<MemoryStore>::clone(store), test).await;
}

pub(crate) async fn with_store(
    kind: QueueKind,
    store: Arc<dyn QueueStore<Message>>,
    test: impl AsyncFnOnce(&Queue, &str),
) {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
    let binding = listener
        .bind_quic(([127, 0, 0, 1], 0).into(), tls)
        .await
        .unwrap();
    let url = format!("weida://{key}@{}/jobs", binding.local_addr());

    let queue = Queue::new("/jobs", kind, QueueLimits::default(), store);
    let test = async {
        timeout(TIMEOUT, Box::pin(test(&queue, &url)))
            .await
            .unwrap();
    };
    queue.run_on(&listener, test).await.unwrap();

    let late = queue.enqueue(Message::new("a", "late")).await;
    assert_eq!(late, Err(OfferError::StoreFull));
}

/// A peer that keeps its key across restarts of the queue.
pub(crate) struct Client {
    pub(crate) runtime: Runtime,
    pub(crate) tls: ClientTls,
}

impl Client {
    pub(crate) fn new() -> Self {
        // A client outlives its queue, so lingering would only delay the end of the test.
        let config = RuntimeConfig {
            linger: Duration::ZERO,
            ..RuntimeConfig::default()
        };
        Self {
            runtime: Runtime::new(config).unwrap(),
            tls: ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap()),
        }
    }

    pub(crate) async fn consume(&self, url: &str, durable_name: Option<&str>) -> QueueConsumer {
        let mut options = ConsumerOptions::default();
        options.durable_name = durable_name.map(str::to_owned);
        let consumer = self.runtime.queue_consumer(self.tls.clone(), options);
        consumer.connect(url).await.unwrap();
        consumer
    }
}

/// Forwards the datagrams of one client, and drops every 20th of the server's.
pub(crate) async fn lossy_relay(socket: UdpSocket, server: SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let mut client = server;
    let mut count = 0;
    loop {
        let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
        if from != server {
            client = from;
            socket.send_to(&buffer[..len], server).await.unwrap();
            continue;
        }
        count += 1;
        if count % 20 != 0 {
            socket.send_to(&buffer[..len], client).await.unwrap();
        }
    }
}

/// Returns a socket for [`lossy_relay`], the address in `url`, and the URL through that socket.
pub(crate) async fn bind_relay(url: &str) -> (UdpSocket, SocketAddr, String) {
    let server = url.split(['@', '/']).nth(3).unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let url = url.replace(server, &socket.local_addr().unwrap().to_string());
    (socket, server.parse().unwrap(), url)
}
