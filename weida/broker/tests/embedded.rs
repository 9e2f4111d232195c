//! Embeds a queue in a program without the gateway, and restarts it on the same store.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida::{
    Acknowledgement, ClientTls, ClientTrust, ConsumerOptions, Identity, QueueConsumer,
    QueueMessage, Runtime, RuntimeConfig, ServerTls, Trust, codes,
};
use weida_broker::{
    DeadLetterCause, MemoryStore, Message, OfferError, Queue, QueueKind, QueueLimits,
};
use weida_testkit::eventually;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Serves a queue on `store` while `test` runs, and passes it the queue and its URL.
async fn with_queue(
    kind: QueueKind,
    store: &Arc<MemoryStore>,
    test: impl AsyncFnOnce(&Queue, &str),
) {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let (listener, identity) = (runtime.listener(), Identity::generate().unwrap());
    let key = identity.fingerprint().unwrap();
    let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
    let binding = listener
        .bind_quic(([127, 0, 0, 1], 0).into(), tls)
        .await
        .unwrap();
    let url = format!("weida://{key}@{}/jobs", binding.local_addr());

    let store = Arc::<MemoryStore>::clone(store);
    let queue = Queue::new("/jobs", kind, QueueLimits::default(), store);
    let acceptor = listener.acceptor(queue.path()).unwrap();
    let (stop_endpoint, stop_queue) = (CancellationToken::new(), CancellationToken::new());
    let test = async {
        timeout(TIMEOUT, Box::pin(test(&queue, &url)))
            .await
            .unwrap();
        stop_endpoint.cancel();
    };
    let serve = async {
        queue.serve(acceptor, listener, stop_endpoint.clone()).await;
        stop_queue.cancel();
    };
    tokio::join!(test, serve, queue.run(stop_queue.clone()));

    let late = queue.enqueue(Message::new("a", "late")).await;
    assert_eq!(late, Err(OfferError::StoreFull));
}

/// A peer that keeps its key across restarts of the queue.
struct Client {
    runtime: Runtime,
    tls: ClientTls,
}

impl Client {
    fn new() -> Self {
        Self {
            runtime: Runtime::new(RuntimeConfig::default()).unwrap(),
            tls: ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap()),
        }
    }

    async fn consume(&self, url: &str, durable_name: Option<&str>) -> QueueConsumer {
        let options = ConsumerOptions {
            durable_name: durable_name.map(str::to_owned),
            ..ConsumerOptions::default()
        };
        let consumer = self.runtime.queue_consumer(self.tls.clone(), options);
        consumer.connect(url).await.unwrap();
        consumer
    }
}

async fn receive(consumer: &QueueConsumer, payload: &str) -> QueueMessage {
    let message = consumer.recv().await.unwrap();
    assert_eq!(message.payload(), payload.as_bytes());
    message
}

#[tokio::test]
async fn only_unacknowledged_messages_survive_a_restart() {
    let (store, client) = (Arc::default(), Client::new());
    with_queue(QueueKind::Shared, &store, async |queue, url| {
        let producer = client.runtime.queue_producer(client.tls.clone());
        producer.connect(url).await.unwrap();
        for payload in ["acknowledged", "rejected", "held"] {
            let level = producer.send(payload.as_bytes()).await.unwrap();
            assert_eq!(level, Acknowledgement::Accepted);
        }
        queue.enqueue(Message::new("a.b", "local")).await.unwrap();

        let consumer = client.consume(url, None).await;
        receive(&consumer, "acknowledged").await.ack();
        receive(&consumer, "rejected").await.reject();
        let _held = receive(&consumer, "held").await;
        assert!(eventually(|| queue.stats().messages == 2, TIMEOUT).await);
    })
    .await;
    let [(message, cause)] = store.take_dead_letters().try_into().unwrap();
    assert_eq!(message.payload, "rejected");
    assert_eq!(cause, DeadLetterCause::Rejected(codes::REJECTED));

    with_queue(QueueKind::Shared, &store, async |queue, url| {
        queue.enqueue(Message::new("", "later")).await.unwrap();
        let consumer = client.consume(url, None).await;
        for (payload, topic) in [("held", None), ("local", Some("a.b")), ("later", None)] {
            let message = receive(&consumer, payload).await;
            assert_eq!(message.meta().topic.as_deref(), topic);
            message.ack();
        }
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
}

#[tokio::test]
async fn durable_subscription_collects_messages_across_a_restart() {
    let (store, client) = (Arc::default(), Client::new());
    with_queue(QueueKind::Subscriptions, &store, async |queue, url| {
        let early = queue.enqueue(Message::new("a", "early")).await;
        assert_eq!(early, Err(OfferError::NoSubscription));
        let consumer = client.consume(url, Some("audit")).await;
        assert!(eventually(|| queue.stats().consumers == 1, TIMEOUT).await);
        queue.enqueue(Message::new("a", "first")).await.unwrap();
        receive(&consumer, "first").await.ack();
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;

    with_queue(QueueKind::Subscriptions, &store, async |queue, url| {
        queue.enqueue(Message::new("a", "second")).await.unwrap();
        assert_eq!(queue.subscriptions()[0].name, "audit");
        let consumer = client.consume(url, Some("audit")).await;
        receive(&consumer, "second").await.ack();
    })
    .await;
}
