//! Interoperability of queues with the released `weida-broker` and `weida` crates, in both roles,
//! and the command `weida consume`.

use tokio::task::JoinSet;
use tokio::time::timeout;
use weida_broker_published::{Broker, BrokerConfig};
use weida_published as published;
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, bin, eventually, run_command};

use crate::common::config::TestConfig as _;

const PROCESSED: published::CursorLevel =
    published::CursorLevel::Known(published::Acknowledgement::Processed);

/// Runs a gateway with a queue at `/jobs`, which a route fills from `source`.
async fn gateway(source: &str) -> (Gateway, String) {
    let gateway = Gateway::run(&base_config(&format!(
        "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
        require_client_identity = false
        [[acl]]\nprincipals = ['anonymous']\nlistener = 'weida'
        publish = ['/jobs']\nsubscribe = ['/jobs']
        [store]\nmin_free_disk = '0B'
        [[route]]\nname = 'jobs'\nfrom = {{ {source} }}
        to = {{ weida = '/jobs', pattern = 'queue' }}"
    )))
    .await;
    let url = format!("{}/jobs", gateway.weida);
    (gateway, url)
}

/// The released broker with a queue at `/jobs`.
struct PublishedBroker {
    broker: Broker,
    url: String,
    _serving: JoinSet<()>,
}

impl PublishedBroker {
    async fn start() -> Self {
        let runtime = published::Runtime::new(published::RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let identity = published::Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let binding = listener.bind_quic("127.0.0.1:0".parse().unwrap(), identity);
        let binding = binding.await.unwrap();
        let url = format!("weida://{key}@{}/jobs", binding.local_addr());
        let broker = Broker::new(&listener, BrokerConfig::with_queues(["/jobs"])).unwrap();
        let mut serving = JoinSet::new();
        let served = broker.clone();
        serving.spawn(async move {
            let _server = (runtime, listener, binding);
            served.serve().await;
        });
        Self {
            broker,
            url,
            _serving: serving,
        }
    }

    /// Waits until the queue has this many waiting and unsettled messages.
    async fn wait_for(&self, messages: usize, unsettled: usize) {
        let stats = || self.broker.stats("/jobs").unwrap();
        let holds = || (stats().messages, stats().unsettled) == (messages, unsettled);
        assert!(eventually(holds, TIMEOUT).await, "{:?}", stats());
    }
}

fn runtime() -> weida::Runtime {
    weida::Runtime::new(weida::RuntimeConfig::for_test()).unwrap()
}

async fn producer(url: &str) -> weida::QueueProducer {
    let producer = runtime().queue_producer(weida::Trust::by_address());
    producer.connect(url).await.unwrap();
    producer
}

async fn consumer(runtime: &weida::Runtime, url: &str, prefetch: u32) -> weida::QueueConsumer {
    let options = weida::ConsumerOptions::default().with_prefetch(prefetch);
    let consumer = runtime.queue_consumer(weida::Trust::by_address(), options);
    consumer.connect(url).await.unwrap();
    consumer
}

async fn next(consumer: &weida::QueueConsumer) -> weida::Message {
    timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn published_clients_use_the_queue_of_a_gateway() {
    let (gateway, url) = gateway("weida = '/jobs'").await;
    let runtime = published::Runtime::new(published::RuntimeConfig::default()).unwrap();
    let requester = runtime.requester(published::Trust::by_address());
    requester.connect(&url).await.unwrap();
    let reply = requester.request(b"first").await.unwrap();
    let stored = published::Acknowledgement::Stored;
    assert_eq!(reply.meta().achieved, Some(stored));
    let pusher = runtime.pusher(published::Trust::by_address());
    pusher.connect(&url).await.unwrap();
    pusher.send(b"second").await.unwrap();

    let subscriber = runtime.subscriber(published::Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    subscriber.connect(&url).await.unwrap();
    let series = |name: &str| format!("weida_gateway_queue_{name}{{queue=\"/jobs\"}}");
    gateway.wait_for_metric(&series("messages"), 2.0).await;
    gateway.wait_for_metric(&series("consumers"), 1.0).await;
    assert_eq!(gateway.metric(&series("unacknowledged")).await, Some(0.0));
    // A report that ends short of the payload requeues the message.
    for (limit, expected, processed) in [(1, "first", 4), (2, "first", 5), (3, "second", 6)] {
        subscriber.grant("", limit).await.unwrap();
        let transfer = timeout(TIMEOUT, subscriber.recv()).await.unwrap().unwrap();
        let mut reporter = transfer.reporter().unwrap();
        assert_eq!(transfer.collect(64).await.unwrap(), expected.as_bytes());
        reporter.report(PROCESSED, processed).await.unwrap();
        reporter.finish().await.unwrap();
        gateway
            .wait_for_metric(&series("returned_total"), 1.0)
            .await;
    }
    let acknowledged = series("acknowledged_total");
    gateway.wait_for_metric(&acknowledged, 2.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn our_clients_use_the_published_broker() {
    let broker = PublishedBroker::start().await;
    let producer = producer(&broker.url).await;
    for payload in ["first", "", "third", "fourth"] {
        let level = producer.send(payload.as_bytes()).await.unwrap();
        assert_eq!(level, weida::Acknowledgement::Accepted);
    }
    let runtime = runtime();
    let single = consumer(&runtime, &broker.url, 1).await;
    next(&single).await.ack().await.unwrap();
    let empty = next(&single).await;
    assert_eq!(empty.payload(), b"");
    broker.wait_for(2, 1).await;
    empty.ack().await.unwrap();
    // The connection stays open, so only the consumer's reports can return a prefetched message.
    broker.wait_for(1, 1).await;
    single.close().await;
    broker.wait_for(2, 0).await;

    let both = consumer(&runtime, &broker.url, 2).await;
    // This broker does not tag its deliveries, so a late one for `single` arrives as a duplicate.
    let mut held = Vec::new();
    let mut message = next(&both).await;
    while message.payload() == b"third" {
        held.push(message);
        message = next(&both).await;
    }
    assert!(matches!(held.len(), 1 | 2), "{} copies", held.len());
    assert_eq!(message.payload(), b"fourth");
    message.requeue();
    let again = next(&both).await;
    assert_eq!(again.payload(), b"fourth");
    held.push(again);
    held.into_iter().for_each(weida::Message::ack_pipelined);
    broker.wait_for(0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_consumes_and_fills_the_published_broker() {
    let (upstream, downstream) = tokio::join!(PublishedBroker::start(), PublishedBroker::start());
    let _gateway = Gateway::run(&base_config(&format!(
        "[store]\nmin_free_disk = '0B'
        [[route]]\nname = 'jobs'\nfrom = {{ weida = '{}', pattern = 'queue' }}
        to = {{ weida = '{}' }}",
        upstream.url, downstream.url
    )))
    .await;
    let producer = producer(&upstream.url).await;
    // More than the gateway's first grant.
    for number in 0..600_u32 {
        producer.send(&number.to_be_bytes()).await.unwrap();
    }
    downstream.wait_for(600, 0).await;
    upstream.wait_for(0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consume_command_takes_only_the_messages_that_it_prints() {
    let (_gateway, url) = gateway("listener = 'mqtt', topic = '#'").await;
    let weida = bin("weida").unwrap();
    for payload in ["1", "2", "3"] {
        let (code, _, stderr) = run_command(&weida, &["request", &url], payload.as_bytes()).await;
        assert_eq!(code, Some(0), "{stderr}");
    }
    for (count, expected) in [("2", "1\n2"), ("1", "3")] {
        let arguments = ["consume", &url, "--count", count];
        let (code, stdout, stderr) = run_command(&weida, &arguments, b"").await;
        assert_eq!((code, &*stdout), (Some(0), expected), "{stderr}");
    }
    for topic in ["a", "b", "c"] {
        run_command(&weida, &["request", "-t", topic, "-m", "4", &url], b"").await;
    }
    let arguments = [
        "consume",
        &url,
        "-t",
        "b",
        "-t",
        "c",
        "--with-topic",
        "--count",
        "2",
    ];
    let (_, stdout, _) = run_command(&weida, &arguments, b"").await;
    assert!(matches!(&*stdout, "b 4\nc 4" | "c 4\nb 4"), "{stdout}");
    let (_, json, _) = run_command(&weida, &["consume", &url, "--json", "--count", "1"], b"").await;
    assert!(json.contains(r#""received_at":"2"#), "{json}");
}

#[tokio::test(flavor = "multi_thread")]
async fn consume_command_requeues_the_messages_on_which_its_command_fails() {
    let (gateway, url) = gateway("listener = 'mqtt', topic = '#'").await;
    let weida = bin("weida").unwrap();
    let topic = "a;$(echo b)";
    for payload in ["1", "2", "3"] {
        run_command(&weida, &["request", "-t", topic, "-m", payload, &url], b"").await;
    }
    let arguments = ["consume", &url, "--exec", "no-such-command"];
    let (code, _, stderr) = run_command(&weida, &arguments, b"").await;
    assert_eq!(code, Some(2), "{stderr}");

    // The first attempt at the second message fails.
    let marker = gateway.path("failed");
    let script = format!(
        r#"job=$(cat); [ $job = 2 ] && mkdir '{}' && exit 1; echo "$WEIDA_TOPIC $job""#,
        marker.display()
    );
    let arguments = ["consume", &url, "--exec", &script, "--count", "3"];
    let (code, stdout, stderr) = run_command(&weida, &arguments, b"").await;
    let expected = ["1", "2", "3"].map(|job| format!("{topic} {job}"));
    let mut done = Vec::from_iter(stdout.lines());
    // Later messages pass one that is requeued.
    done.sort_unstable();
    assert_eq!(
        (code, done.join("\n")),
        (Some(0), expected.join("\n")),
        "{stderr}"
    );
    assert!(stderr.contains("requeued"), "{stderr}");
    gateway
        .wait_for_page("/api/v1/queues", "\"messages\":0,", TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_pipe_costs_only_the_messages_that_it_has_read() {
    let (gateway, url) = gateway("listener = 'mqtt', topic = '#'").await;
    let producer = producer(&url).await;
    for number in 0..20 {
        producer.send(number.to_string()).await.unwrap();
    }
    // The pause would let a pipe fill up.
    let script = r#""$0" consume "$1" | { read a; read b; sleep 0.3; read c; echo $a $b $c; }"#;
    let weida = bin("weida").unwrap();
    let arguments = ["-c", script, weida.to_str().unwrap(), &url];
    let (_, stdout, stderr) = run_command("/bin/sh", &arguments, b"").await;
    assert_eq!(stdout, "0 1 2", "{stderr}");
    gateway
        .wait_for_page("/api/v1/queues", "\"messages\":17,", TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_worker_ends_its_whole_job_which_has_the_whole_payload() {
    // More than a pipe holds.
    const BYTES: usize = 200_000;
    let (gateway, url) = gateway("listener = 'mqtt', topic = '#'").await;
    producer(&url).await.send(vec![b'x'; BYTES]).await.unwrap();
    // A child of the job's shell reads the payload only after it receives a signal.
    let script =
        r#"sh -c 'trap "wc -c; exit 0" TERM; echo started $$; while :; do sleep 1; done'; :"#;
    for signal in ["TERM", "KILL"] {
        let worker = Process::builder(bin("weida").unwrap())
            .args(["consume", &url, "--exec", script])
            .ready(Ready::Line("started".to_owned()))
            .ready_within(TIMEOUT);
        let mut worker = worker.spawn().await.unwrap();
        let child = worker.stdout()[0].replace("started ", "");
        let kill = format!("kill -s {signal} {}", worker.pid());
        run_command("/bin/sh", &["-c", &kill], b"").await;
        let status = worker.wait(TIMEOUT).await.unwrap().unwrap();
        if signal == "TERM" {
            assert!(status.success());
            assert!(
                worker
                    .wait_for_line(&BYTES.to_string(), TIMEOUT)
                    .await
                    .is_some()
            );
        }
        // Nothing may reap an orphan in a container.
        let state = || std::fs::read_to_string(format!("/proc/{child}/stat")).unwrap_or_default();
        let has_ended = || state().is_empty() || state().contains(") Z ");
        assert!(eventually(has_ended, TIMEOUT).await, "{}", state());
    }
    gateway
        .wait_for_page("/api/v1/queues", "\"messages\":1,", TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_outside_the_filter_is_not_acknowledged_to_a_plain_queue() {
    let runtime = runtime();
    let listener = runtime.listener();
    let queue = listener.acceptor("/jobs").unwrap();
    let identity = weida::Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let binding = listener.bind_quic("127.0.0.1:0".parse().unwrap(), identity);
    let binding = binding.await.unwrap();
    let url = format!("weida://{key}@{}/jobs", binding.local_addr());
    let source = format!("weida = '{url}', pattern = 'queue', topic = 'cmd.#'");
    let (_gateway, _) = gateway(&source).await;

    let exchange = async {
        let consumer = loop {
            if let weida::Incoming::Subscribed(consumer) = queue.accept().await.unwrap() {
                break consumer;
            }
        };
        let processed = weida::CursorLevel::from(weida::Acknowledgement::Processed);
        for (topic, expected) in [("plc.valve", None), ("cmd.valve", Some(4))] {
            let meta = weida::TransferMeta::default().with_topic(topic);
            let mut transfer = consumer.open(meta.with_report([processed])).await.unwrap();
            let mut cursors = transfer.cursors().unwrap();
            transfer.write_all(b"open").await.unwrap();
            let _receipt = transfer.finish().unwrap();
            while cursors.changed().await.is_some() {}
            assert_eq!(cursors.offset(processed), expected, "{topic}");
        }
    };
    timeout(TIMEOUT, exchange).await.unwrap();
}
