//! Embeds a queue in a program without the gateway, and restarts it on the same store.

#![expect(clippy::unwrap_used, reason = "test helpers")]

#[path = "common/fixtures.rs"]
mod common;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida::extension_keys::{DELIVERY_COUNT, MESSAGE_ID, SUBSCRIPTION_TAG};
use weida::{
    Acknowledgement, ClientTls, ConsumerOptions, Identity, Incoming, PeerEvent, QueueConsumer,
    Runtime, RuntimeConfig, ServerTls, TransferMeta, Trust, codes,
};
use weida_broker::{
    DeadLetterCause, MemoryStore, Message, OfferError, Queue, QueueKind, QueueLimits, QueueStore,
};
use weida_testkit::{TIMEOUT, eventually};

use crate::common::{Client, bind_relay, lossy_relay, with_queue};

async fn receive(consumer: &QueueConsumer, payload: &str) -> weida::Message {
    let message = consumer.recv().await.unwrap();
    assert_eq!(message.payload(), payload.as_bytes());
    message
}

#[tokio::test]
async fn sender_tells_a_full_queue_from_a_large_message() {
    let store = Arc::new(MemoryStore::default());
    let client = Client::new();
    with_queue(QueueKind::Shared, &store, async |queue, url| {
        queue.set_limits(QueueLimits::default().with_max_messages(1));
        let pusher = client.runtime.pusher(client.tls.clone());
        pusher.connect(url).await.unwrap();
        let meta = TransferMeta::default;
        pusher.send_confirmed(meta(), b"1").await.unwrap();
        let full = pusher.send_confirmed(meta(), b"2").await;
        assert!(matches!(full, Err(weida::Error::Full)), "{full:?}");
        let long_topic = meta().with_topic("t".repeat(257));
        let large = pusher.send_confirmed(long_topic, b"3").await;
        assert!(
            matches!(large, Err(weida::Error::LimitExceeded(None))),
            "{large:?}"
        );
    })
    .await;
}

#[tokio::test]
async fn endpoint_that_is_replaced_keeps_the_pushes_that_wait_for_room() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), ServerTls::new(identity));
    let binding = binding.await.unwrap();
    let limits = QueueLimits::default().with_max_messages(1);
    let store: Arc<dyn QueueStore<Message>> = Arc::new(MemoryStore::default());
    let queue: Arc<Queue> = Queue::new("/jobs", QueueKind::Shared, limits, store);
    let acceptor = Arc::new(listener.acceptor("/jobs").unwrap());
    let (host, hosts) = watch::channel(listener.clone());
    let stop = CancellationToken::new();
    let serve = async {
        queue.serve_reloadable(acceptor, hosts, stop.clone()).await;
        stop.cancel();
    };
    let client = Client::new();
    let pusher = client.runtime.pusher(client.tls.clone());
    let push = async {
        let url = format!("weida://{key}@{}/jobs", binding.local_addr());
        pusher.connect(&url).await.unwrap();
        let meta = TransferMeta::default;
        pusher.send_confirmed(meta(), b"first").await.unwrap();
        for _ in 0..5 {
            pusher.send(b"waits").await.unwrap();
        }
        pusher.send_confirmed(meta(), b"full").await.unwrap_err();
        assert_eq!(queue.stats().messages, 1);
        tokio::time::pause();
        drop(host);
    };
    tokio::join!(serve, push, Box::pin(queue.run(stop.clone())));
    assert_eq!(queue.stats().messages, 6);
}

#[tokio::test]
async fn only_unacknowledged_messages_survive_a_restart() {
    let store = Arc::default();
    let client = Client::new();
    with_queue(QueueKind::Shared, &store, async |queue, url| {
        let producer = client.runtime.queue_producer(client.tls.clone());
        producer.connect(url).await.unwrap();
        for payload in ["acknowledged", "rejected", "held"] {
            let level = producer.send(payload.as_bytes()).await.unwrap();
            assert_eq!(level, Acknowledgement::Accepted);
        }
        queue.enqueue(Message::new("a.b", "local")).await.unwrap();

        let consumer = client.consume(url, None).await;
        receive(&consumer, "acknowledged")
            .await
            .ack()
            .await
            .unwrap();
        receive(&consumer, "rejected").await.reject().await.unwrap();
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
            message.ack().await.unwrap();
        }
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
}

#[tokio::test]
async fn durable_subscription_collects_messages_across_a_restart() {
    let store = Arc::default();
    let client = Client::new();
    with_queue(QueueKind::Subscriptions, &store, async |queue, url| {
        let early = queue.enqueue(Message::new("a", "early")).await;
        assert_eq!(early, Err(OfferError::NoSubscription));
        let consumer = client.consume(url, Some("audit")).await;
        assert!(eventually(|| queue.stats().consumers == 1, TIMEOUT).await);
        queue.enqueue(Message::new("a", "first")).await.unwrap();
        receive(&consumer, "first").await.ack().await.unwrap();
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;

    with_queue(QueueKind::Subscriptions, &store, async |queue, url| {
        queue.enqueue(Message::new("a", "second")).await.unwrap();
        assert_eq!(queue.subscriptions()[0].name, "audit");
        let consumer = client.consume(url, Some("audit")).await;
        receive(&consumer, "second").await.ack().await.unwrap();
    })
    .await;
}

/// Runs `work` in a runtime of its own, and then stops that, as a return from `main` does.
async fn run_process(tls: &ClientTls, work: impl AsyncFnOnce(&Client) + Send + 'static) {
    let tls = tls.clone();
    let process = tokio::task::spawn_blocking(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap().block_on(async {
            let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
            work(&Client { runtime, tls }).await;
        });
    });
    process.await.unwrap();
}

#[tokio::test]
async fn worker_that_exits_after_each_job_does_every_job_once() {
    let tls = Client::new().tls;
    with_queue(QueueKind::Shared, &Arc::default(), async |queue, url| {
        for job in 0..6 {
            queue
                .enqueue(Message::new("", job.to_string()))
                .await
                .unwrap();
        }
        for job in 0..6 {
            let url = url.to_owned();
            run_process(&tls, async move |client| {
                let mut options = ConsumerOptions::default();
                // Only Linux has a default that survives a restart.
                options.instance = (!cfg!(target_os = "linux")).then(|| "worker".to_owned());
                let consumer = client.runtime.queue_consumer(client.tls.clone(), options);
                consumer.connect(&url).await.unwrap();
                let message = receive(&consumer, &job.to_string()).await;
                message.ack_pipelined();
            })
            .await;
        }
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
}

#[tokio::test]
async fn job_that_makes_its_worker_return_from_main_is_dead_lettered() {
    const GOOD_JOBS: usize = 5;

    let tls = Client::new().tls;
    let store = Arc::default();
    with_queue(QueueKind::Shared, &store, async |queue, url| {
        let limits = QueueLimits::default().with_max_attempts(2);
        queue.set_limits(limits.with_backoff(Duration::ZERO, Duration::ZERO));
        queue.enqueue(Message::new("bad", "bad")).await.unwrap();
        for job in 0..GOOD_JOBS {
            let job = Message::new(job.to_string(), "good");
            queue.enqueue(job).await.unwrap();
        }
        let done = Arc::new(AtomicUsize::new(0));
        while done.load(Ordering::Relaxed) < GOOD_JOBS {
            let url = url.to_owned();
            let done = Arc::clone(&done);
            run_process(&tls, async move |client| {
                let consumer = client.consume(&url, None).await;
                let job = consumer.recv().await.unwrap();
                if job.payload() == b"good" {
                    job.ack().await.unwrap();
                    done.fetch_add(1, Ordering::Relaxed);
                }
            })
            .await;
            assert!(eventually(|| queue.stats().consumers == 0, TIMEOUT).await);
        }
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
    let [(message, _)] = store.take_dead_letters().try_into().unwrap();
    assert_eq!(message.payload, "bad");
}

#[tokio::test]
async fn consumers_of_one_runtime_have_their_own_filters_and_clones_close_together() {
    let client = Client::new();
    with_queue(QueueKind::Shared, &Arc::default(), async |queue, url| {
        let consumer = |options| client.runtime.queue_consumer(client.tls.clone(), options);
        let [valves, lamps] = ["valve", "lamp"]
            .map(|filter| consumer(ConsumerOptions::default().with_filter(filter)));
        for (consumer, job) in [(&valves, "valve"), (&lamps, "lamp")] {
            consumer.connect(url).await.unwrap();
            queue.enqueue(Message::new(job, job)).await.unwrap();
        }
        receive(&lamps.clone(), "lamp").await.ack().await.unwrap();
        receive(&valves, "valve").await.ack().await.unwrap();

        let (waiting, ()) = tokio::join!(lamps.recv(), lamps.clone().close());
        assert!(matches!(waiting, Err(weida::Error::NotConnected)));
        assert!(eventually(|| queue.stats().consumers == 1, TIMEOUT).await);

        let greedy = consumer(ConsumerOptions::default().with_prefetch(1025));
        let error = greedy.connect(url).await.unwrap_err().to_string();
        assert!(error.contains("at most 1024"), "{error}");
    })
    .await;
}

#[tokio::test]
async fn workers_with_one_key_share_a_queue() {
    let first = Client::new();
    let mut second = Client::new();
    second.tls = first.tls.clone();
    with_queue(QueueKind::Shared, &Arc::default(), async |queue, url| {
        queue.enqueue(Message::new("", "held")).await.unwrap();
        let one = first.consume(url, None).await;
        let held = receive(&one, "held").await;
        let two = second.consume(url, None).await;
        one.close().await;
        queue.enqueue(Message::new("", "next")).await.unwrap();
        receive(&two, "next").await.ack_pipelined();
        held.ack().await.unwrap();
        two.close().await;
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
}

#[tokio::test]
async fn replaced_consumer_waits_as_a_standby_and_can_delete_its_subscription() {
    let first = Client::new();
    let mut second = Client::new();
    second.tls = first.tls.clone();
    with_queue(
        QueueKind::Subscriptions,
        &Arc::default(),
        async |queue, url| {
            let old = first.consume(url, Some("audit")).await;
            queue.enqueue(Message::new("", "1")).await.unwrap();
            let _held = receive(&old, "1").await;
            let mut events = old.events();
            let new = second.consume(url, Some("audit")).await;
            while !matches!(events.recv().await.unwrap(), PeerEvent::Lost { .. }) {}
            let taken = receive(&new, "1").await;
            assert!(eventually(|| queue.stats().consumers == 2, TIMEOUT).await);
            taken.ack().await.unwrap();
            for payload in ["2", "3", "4"] {
                queue.enqueue(Message::new("", payload)).await.unwrap();
                let message = receive(&new, payload).await;
                assert!(!message.meta().is_redelivery());
                message.ack().await.unwrap();
            }
            new.close().await;
            queue.enqueue(Message::new("", "5")).await.unwrap();
            let _held = receive(&old, "5").await;
            old.delete_subscription().await.unwrap();
            assert_eq!((queue.subscription_count(), queue.stats().messages), (0, 0));
        },
    )
    .await;
}

#[tokio::test]
async fn only_consumer_gets_messages_in_order_despite_packet_loss() {
    let client = Client::new();
    with_queue(QueueKind::Shared, &Arc::default(), async |queue, url| {
        let payloads = Vec::from_iter((0..600).map(|number| format!("{number:300}")));
        for payload in payloads.clone() {
            queue.enqueue(Message::new("t", payload)).await.unwrap();
        }
        let (socket, server, url) = bind_relay(url).await;
        let consume = async {
            let consumer = client.consume(&url, None).await;
            for payload in &payloads {
                receive(&consumer, payload).await.ack_pipelined();
            }
            consumer.close().await;
        };
        tokio::select! {
            () = lossy_relay(socket, server) => {}
            () = Box::pin(consume) => {}
        }
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
}

/// A queue finds a subscription in this way if it is older than the queue.
#[tokio::test]
async fn consumer_that_is_found_by_its_credit_keeps_its_tag() {
    let server = Client::new();
    let client = Client::new();
    let listener = server.runtime.listener();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), ServerTls::new(identity));
    let binding = binding.await.unwrap();
    let acceptor = listener.acceptor("/jobs").unwrap();
    let url = format!("weida://{key}@{}/jobs", binding.local_addr());
    let consumer = client.consume(&url, None).await;
    let grant = loop {
        if let Incoming::Credit(grant) = acceptor.accept().await.unwrap() {
            break grant;
        }
    };
    let found = acceptor.consumer(grant.id, &grant.filter).unwrap();
    found.deliver(TransferMeta::default(), b"1").await.unwrap();
    let message = receive(&consumer, "1").await;
    assert!(message.meta().extension(SUBSCRIPTION_TAG).is_some());
}

#[tokio::test]
async fn resend_is_recognized_after_its_original_was_consumed_and_after_a_restart() {
    let store = Arc::default();
    let client = Client::new();
    let key = client.tls.identity.as_ref().unwrap().fingerprint().unwrap();
    for stored in [1, 2] {
        with_queue(QueueKind::Shared, &store, async |queue, url| {
            let producer = client.runtime.queue_producer(client.tls.clone());
            producer.connect(url).await.unwrap();
            for number in [1, stored, stored] {
                let meta = TransferMeta::default().with_producer_sequence("till", number);
                let payload = number.to_string();
                producer
                    .send_with(meta.unwrap(), payload.as_bytes())
                    .await
                    .unwrap();
            }
            assert_eq!(queue.stats().messages, 1);
            let worker = Client::new();
            let consumer = worker.consume(url, None).await;
            let message = receive(&consumer, &stored.to_string()).await;
            let producer = message.meta().producer().unwrap();
            assert!(producer.trusting(&[]).unwrap().is(&key));
            message.ack().await.unwrap();
            assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
        })
        .await;
    }
}

#[tokio::test]
async fn blocking_clients_produce_and_consume() {
    with_queue(QueueKind::Shared, &Arc::default(), async |queue, url| {
        let url = url.to_owned();
        let tls = Client::new().tls;
        let program = std::thread::spawn(move || {
            let runtime = weida::blocking::Runtime::new(RuntimeConfig::default())?;
            let producer = runtime.queue_producer(tls.clone());
            producer.connect(&url)?;
            producer.send(b"job")?;
            let consumer = runtime.queue_consumer(tls, ConsumerOptions::default());
            consumer.connect(&url)?;
            consumer.recv()?.requeue();
            let message = consumer.recv()?;
            assert!(message.payload() == b"job" && message.meta().is_redelivery());
            message.ack()?;
            consumer.close()
        });
        assert!(eventually(|| program.is_finished(), TIMEOUT).await);
        program.join().unwrap().unwrap();
        assert!(eventually(|| queue.stats().messages == 0, TIMEOUT).await);
    })
    .await;
}

/// Sends a message with metadata, in which the producer also names a principal.
async fn send_with_metadata(runtime: &Runtime, tls: ClientTls, url: &str) {
    let producer = runtime.queue_producer(tls);
    producer.connect(url).await.unwrap();
    let headers = [("unit", "celsius"), ("gateway.principal", "user:ann")];
    let meta = TransferMeta::default()
        .with_trace(weida::new_trace())
        .with_original_topic("plant/v1.0")
        .and_then(|meta| meta.with_headers(headers))
        .and_then(|meta| meta.with_extension(1000, &7.into()));
    producer.send_with(meta.unwrap(), b"21.5").await.unwrap();
}

fn assert_metadata(meta: &weida::IncomingMeta, producer: &ClientTls) {
    let key = producer.identity.as_ref().unwrap().fingerprint().unwrap();
    assert_eq!(Vec::from_iter(meta.headers()), [("unit", "celsius")]);
    assert_eq!(meta.topic.as_deref(), Some("plant.v1%2E0"));
    assert_eq!(meta.original_topic(), Some("plant/v1.0"));
    assert_eq!(meta.extension(1000), Some(7.into()));
    assert!(meta.trace.is_some());
    assert!(meta.producer().unwrap().unverified().is(&key));
    // The principal is the producer's claim, and not the queue's.
    let principal = meta.principal().unwrap();
    assert_eq!(principal.trusting(&[]), None);
    assert_eq!(principal.trusting(&[key]).unwrap().as_str(), "user:ann");
}

#[tokio::test]
async fn unconfirmed_pushes_behind_an_unfinished_one_wait_for_room() {
    const MAX_MESSAGES: u64 = 5;

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let _binding = listener.bind_inproc("full-queue").unwrap();
    let url = "weida+inproc://full-queue/jobs";
    let limits = QueueLimits::default().with_max_messages(MAX_MESSAGES);
    let store: Arc<dyn QueueStore<Message>> = Arc::new(MemoryStore::default());
    let queue: Arc<Queue> = Queue::new("/jobs", QueueKind::Shared, limits, store);
    let test = async {
        let client = Client::new();
        let pusher = client.runtime.pusher(Trust::by_address());
        pusher.connect(url).await.unwrap();
        let mut first = pusher.open(TransferMeta::default()).await.unwrap();
        first.write_all(b"0").await.unwrap();
        for number in 1..50 {
            pusher.send(number.to_string().as_bytes()).await.unwrap();
        }
        // Once this is stored, the queue has taken the earlier transfers.
        let other = TransferMeta::default().with_topic("other");
        pusher.send_confirmed(other, b"other").await.unwrap();
        first.finish().unwrap();
        assert!(eventually(|| queue.stats().messages >= MAX_MESSAGES, TIMEOUT).await);

        let consumer = client.consume(url, None).await;
        receive(&consumer, "other").await.ack().await.unwrap();
        for number in 0..50 {
            let message = receive(&consumer, &number.to_string()).await;
            assert!(queue.stats().messages <= MAX_MESSAGES);
            message.ack().await.unwrap();
        }
    };
    let test = async { timeout(TIMEOUT, Box::pin(test)).await.unwrap() };
    queue.run_on(&listener, test).await.unwrap();
}

#[tokio::test]
async fn queue_keeps_headers_topic_and_sender() {
    let client = Client::new();
    with_queue(QueueKind::Shared, &Arc::default(), async |_, url| {
        send_with_metadata(&client.runtime, client.tls.clone(), url).await;
        let consumer = client.consume(url, None).await;
        assert_metadata(receive(&consumer, "21.5").await.meta(), &client.tls);
    })
    .await;
}

/// Sends a message that has the ID "7" and was delivered five times, and checks two deliveries.
async fn assert_delivered_id(url: &str, id: Option<&str>) {
    let client = Client::new();
    let consumer = client.consume(url, None).await;
    let producer = client.runtime.queue_producer(client.tls.clone());
    producer.connect(url).await.unwrap();
    let meta = TransferMeta::default()
        .with_extension(MESSAGE_ID, &"7".into())
        .and_then(|meta| meta.with_extension(DELIVERY_COUNT, &5_u64.into()));
    producer.send_with(meta.unwrap(), b"job").await.unwrap();

    let first = receive(&consumer, "job").await;
    assert_eq!((first.id(), first.delivery_count()), (id, 1));
    first.requeue();
    let second = receive(&consumer, "job").await;
    assert_eq!((second.id(), second.delivery_count()), (id, 2));
    second.ack().await.unwrap();
}

#[tokio::test]
async fn queue_keeps_the_id_from_a_key_and_counts_its_own_deliveries() {
    with_queue(QueueKind::Shared, &Arc::default(), async |_, url| {
        Box::pin(assert_delivered_id(url, Some("7"))).await;
    })
    .await;
}

#[tokio::test]
async fn queue_removes_the_id_from_a_producer_without_a_key() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let _binding = listener.bind_inproc("no-key").unwrap();
    let store: Arc<dyn QueueStore<Message>> = Arc::new(MemoryStore::default());
    let queue: Arc<Queue> = Queue::new("/jobs", QueueKind::Shared, QueueLimits::default(), store);
    let test = Box::pin(assert_delivered_id("weida+inproc://no-key/jobs", None));
    let test = async { timeout(TIMEOUT, test).await.unwrap() };
    queue.run_on(&listener, test).await.unwrap();
}

#[tokio::test]
async fn failing_job_is_dead_lettered_only_while_others_succeed() {
    let client = Client::new();
    let store = Arc::default();
    with_queue(QueueKind::Shared, &store, async |queue, url| {
        queue.set_limits(
            QueueLimits::default()
                .with_max_attempts(2)
                .with_backoff(Duration::from_millis(1), Duration::from_millis(5)),
        );
        for job in ["bad", "one", "two"] {
            queue.enqueue(Message::new(job, job)).await.unwrap();
        }
        let options = ConsumerOptions::default().with_prefetch(1);
        let consumer = client.runtime.queue_consumer(client.tls.clone(), options);
        consumer.connect(url).await.unwrap();
        for _ in 0..20 {
            consumer.recv().await.unwrap().requeue();
        }
        assert_eq!(queue.stats().messages, 3);
        let work = async {
            while let Ok(job) = consumer.recv().await {
                if job.payload() != b"bad" {
                    job.ack_pipelined();
                }
            }
        };
        tokio::select! {
            () = work => panic!("the consumer has ended"),
            is_empty = eventually(|| queue.stats().messages == 0, TIMEOUT) => assert!(is_empty),
        }
    })
    .await;
    let [(message, cause)] = store.take_dead_letters().try_into().unwrap();
    assert_eq!(message.payload, "bad");
    assert_eq!(cause, DeadLetterCause::Requeued(2));
}

#[cfg(feature = "store")]
#[test]
fn failure_to_open_a_disk_store_keeps_its_kind_and_source() {
    use std::error::Error as _;

    let file = tempfile::NamedTempFile::new().unwrap();
    let error = weida_broker::DiskStore::open(file.path().join("jobs")).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::NotADirectory);
    assert!(error.to_string().contains("jobs"), "{error}");
    assert!(error.source().is_some());
}

#[cfg(feature = "store")]
#[tokio::test]
async fn disk_store_keeps_messages_subscriptions_and_dead_letters_across_restarts() {
    use weida_broker::DiskStore;

    use crate::common::with_store;

    let folder = tempfile::tempdir().unwrap();
    let open = |name: &str| DiskStore::open(folder.path().join(name));
    let client = Client::new();
    with_store(
        QueueKind::Shared,
        open("jobs").unwrap(),
        async |queue, url| {
            assert!(open("jobs").is_err(), "a folder has one writer");
            queue.enqueue(Message::new("", "done")).await.unwrap();
            queue.enqueue(Message::new("", "rejected")).await.unwrap();
            send_with_metadata(&client.runtime, client.tls.clone(), url).await;
            let consumer = client.consume(url, None).await;
            receive(&consumer, "done").await.ack_pipelined();
            receive(&consumer, "rejected").await.reject().await.unwrap();
            assert!(eventually(|| queue.stats().messages == 1, TIMEOUT).await);
        },
    )
    .await;

    let store = open("jobs").unwrap();
    let [dead] = store.dead_letters(9).await.unwrap().try_into().unwrap();
    assert_eq!(dead.message.payload, "rejected");
    assert_eq!(dead.cause, DeadLetterCause::Rejected(codes::REJECTED));
    store.remove_dead_letter(dead.id).await.unwrap();
    assert!(store.dead_letters(9).await.unwrap().is_empty());
    with_store(QueueKind::Shared, store, async |_, url| {
        let consumer = client.consume(url, None).await;
        assert_metadata(receive(&consumer, "21.5").await.meta(), &client.tls);
    })
    .await;

    let kind = QueueKind::Subscriptions;
    with_store(kind, open("prices").unwrap(), async |queue, url| {
        client.consume(url, Some("till")).await.close().await;
        queue.enqueue(Message::new("a", "")).await.unwrap();
    })
    .await;
    with_store(kind, open("prices").unwrap(), async |queue, _| {
        queue.loaded().await;
        let [till] = queue.subscriptions().try_into().unwrap();
        assert_eq!((till.name.as_str(), till.stats.messages), ("till", 1));
    })
    .await;
}

#[tokio::test]
async fn message_that_is_requeued_with_a_delay_returns_no_earlier() {
    let delay = Duration::from_millis(600);
    let store = Arc::new(MemoryStore::default());
    let client = Client::new();
    with_queue(QueueKind::Shared, &store, async |queue, url| {
        queue.enqueue(Message::new("a", "later")).await.unwrap();
        let consumer = client.consume(url, None).await;
        let first = receive(&consumer, "later").await;
        let start = tokio::time::Instant::now();
        first.requeue_after(delay);
        receive(&consumer, "later").await.ack().await.unwrap();
        assert!(start.elapsed() >= delay);
    })
    .await;
}
