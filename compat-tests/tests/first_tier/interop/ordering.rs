//! Interoperability of per-producer ordering and deduplication.

use std::time::Duration;

use weida_testkit::wait_until;

use super::{client, server};
use crate::common::config::TestConfig as _;
use crate::common::interop::with_timeout;

/// A guarantee set, independent of the implementation's types.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Guarantees {
    Core,
    Detect,
    Reassemble,
    /// Gap detection and deduplication with a window in milliseconds.
    DetectAndDedup(u64),
    /// Deduplication without ordering.
    DedupOnly(u64),
}

macro_rules! guarantees {
    ($side:ident, $asks:expr) => {{
        let mut set = $side::GuaranteeSet::CORE;
        set.ordering = match $asks {
            Guarantees::Core | Guarantees::DedupOnly(_) => $side::OrderingMode::None,
            Guarantees::Detect | Guarantees::DetectAndDedup(_) => {
                $side::OrderingMode::PerProducerDetect
            }
            Guarantees::Reassemble => $side::OrderingMode::PerProducerReassemble,
        };
        if let Guarantees::DetectAndDedup(window_ms) | Guarantees::DedupOnly(window_ms) = $asks {
            set.deduplication = $side::Deduplication::Bounded;
            set.dedup_window_ms = Some(window_ms);
        }
        set
    }};
}

struct Server {
    runtime: server::Runtime,
    listener: server::Listener,
    binding: server::Binding,
    fingerprint: String,
}

impl Server {
    async fn start(
        guarantees: Guarantees,
        adjust: impl FnOnce(&mut server::RuntimeConfig),
    ) -> Self {
        let mut config = server::RuntimeConfig {
            guarantees: guarantees!(server, guarantees),
            ..server::RuntimeConfig::for_test()
        };
        adjust(&mut config);
        let runtime = server::Runtime::new(config).unwrap();
        let listener = runtime.listener();
        let identity = server::Identity::generate().unwrap();
        let fingerprint = identity.fingerprint().unwrap().to_string();
        let loopback = "127.0.0.1:0".parse().unwrap();
        let binding = with_timeout(listener.bind_quic(loopback, identity))
            .await
            .unwrap();
        Self {
            runtime,
            listener,
            binding,
            fingerprint,
        }
    }

    fn url(&self, path: &str) -> String {
        format!(
            "weida://{}@{}{path}",
            self.fingerprint,
            self.binding.local_addr()
        )
    }
}

fn client_runtime(
    guarantees: Guarantees,
    adjust: impl FnOnce(&mut client::RuntimeConfig),
) -> client::Runtime {
    let mut config = client::RuntimeConfig {
        guarantees: guarantees!(client, guarantees),
        ..client::RuntimeConfig::for_test()
    };
    adjust(&mut config);
    client::Runtime::new(config).unwrap()
}

/// Reads the next message and returns its sequence number and gap.
async fn next_sequence(puller: &server::Puller) -> (Option<u64>, Option<(u64, u64)>) {
    let mut transfer = with_timeout(puller.recv()).await.unwrap();
    with_timeout(transfer.read_capped(1 << 20)).await.unwrap();
    let gap = transfer.meta().gap.map(|gap| (gap.expected, gap.seen));
    (transfer.meta().sequence, gap)
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_are_numbered_from_zero_on_each_connection() {
    for guarantees in [
        Guarantees::Detect,
        Guarantees::Reassemble,
        Guarantees::DetectAndDedup(60_000),
    ] {
        let server = Server::start(guarantees, |_| {}).await;
        let puller = server.listener.puller("/jobs").unwrap();
        for _ in 0..2 {
            let client = client_runtime(guarantees, |_| {});
            let pusher = client.pusher(client::Trust::by_address());
            with_timeout(pusher.connect(&server.url("/jobs")))
                .await
                .unwrap();
            for number in 0..50 {
                if number % 2 == 0 {
                    with_timeout(pusher.send(b"x")).await.unwrap();
                } else {
                    let opened = pusher.open(client::TransferMeta::default());
                    let mut transfer = with_timeout(opened).await.unwrap();
                    transfer.write_all(&[7; 3000]).await.unwrap();
                    with_timeout(transfer.finish().unwrap().delivered())
                        .await
                        .unwrap();
                }
                assert_eq!(
                    next_sequence(&puller).await,
                    (Some(number), None),
                    "{guarantees:?}"
                );
            }
            with_timeout(client.shutdown()).await;
        }
        assert_eq!(server.runtime.suppressed_duplicates(), 0);
    }
}

/// On a single thread, a transfer that is canceled immediately sends no header.
#[tokio::test]
async fn detect_reports_a_canceled_message_as_a_gap() {
    let server = Server::start(Guarantees::Detect, |_| {}).await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime(Guarantees::Detect, |_| {});
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout(pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    with_timeout(pusher.send(b"0")).await.unwrap();
    for _ in 1..3 {
        with_timeout(pusher.open(client::TransferMeta::default()))
            .await
            .unwrap()
            .cancel();
    }
    with_timeout(pusher.send(b"3")).await.unwrap();
    with_timeout(pusher.send(b"4")).await.unwrap();
    let expected = [(Some(0), None), (Some(3), Some((1, 3))), (Some(4), None)];
    for message in expected {
        assert_eq!(next_sequence(&puller).await, message);
    }
}

/// When the buffer is full, the oldest message is delivered with a gap, followed by its successors.
#[tokio::test]
async fn reassembly_buffers_up_to_its_limit() {
    let server = Server::start(Guarantees::Reassemble, |config| {
        config.limits.max_reorder_hold = 3;
    })
    .await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime(Guarantees::Reassemble, |_| {});
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout(pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    with_timeout(pusher.send(b"0")).await.unwrap();
    with_timeout(pusher.open(client::TransferMeta::default()))
        .await
        .unwrap()
        .cancel();
    for _ in 2..5 {
        with_timeout(pusher.send(b"held")).await.unwrap();
    }
    assert_eq!(next_sequence(&puller).await, (Some(0), None));
    let timeout = Duration::from_millis(300);
    assert!(tokio::time::timeout(timeout, puller.recv()).await.is_err());
    with_timeout(pusher.send(b"one too many")).await.unwrap();
    assert_eq!(next_sequence(&puller).await, (Some(2), Some((1, 2))));
    for number in 3..6 {
        assert_eq!(next_sequence(&puller).await, (Some(number), None));
    }
}

/// Messages are numbered before fan-out. On a single thread, queued copies keep their order.
#[tokio::test]
async fn dropped_copies_appear_as_gaps() {
    const MESSAGES: u64 = 200;
    let server = Server::start(Guarantees::Detect, |config| {
        config.limits.subscriber_buffer_bytes = 8 << 10;
    })
    .await;
    let publisher = server.listener.publisher("/md").unwrap();
    let client = client_runtime(Guarantees::Detect, |config| {
        config.limits.max_concurrent_uni_streams = 8;
    });
    let subscriber = client.subscriber(client::Trust::by_address());
    with_timeout(subscriber.subscribe("px")).await.unwrap();
    with_timeout(subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    for _ in 0..MESSAGES {
        publisher.publish("px", vec![7; 1 << 10]).unwrap();
    }
    wait_until(|| publisher.dropped() > 0).await;
    let dropped = publisher.dropped();
    let mut received = 0;
    let mut missed = 0;
    let mut last = None;
    while last != Some(MESSAGES) {
        if received + dropped == MESSAGES {
            // The queue is empty, so this message is not dropped and reveals the last gap.
            publisher.publish("px", "last").unwrap();
        }
        let mut copy = with_timeout(subscriber.recv()).await.unwrap();
        with_timeout(copy.read_capped(1 << 20)).await.unwrap();
        received += 1;
        missed += copy.meta().gap.map_or(0, |gap| gap.missed());
        last = copy.meta().sequence;
    }
    assert_eq!((received, missed), (MESSAGES + 1 - dropped, dropped));
}

/// In both implementations, a pusher numbers per path while the receiver tracks each topic.
#[tokio::test]
async fn topics_on_numbered_pushes_look_like_gaps() {
    let server = Server::start(Guarantees::Detect, |_| {}).await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime(Guarantees::Detect, |_| {});
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout(pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for topic in ["a", "b", "a"] {
        let meta = client::TransferMeta::default().with_topic(topic);
        with_timeout(pusher.send_with(meta, b"x")).await.unwrap();
    }
    for message in [(0, None), (1, None), (2, Some((1, 2)))] {
        assert_eq!(next_sequence(&puller).await, (Some(message.0), message.1));
    }
}

#[tokio::test]
async fn requests_and_replies_are_not_numbered() {
    let server = Server::start(Guarantees::Detect, |_| {}).await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = client_runtime(Guarantees::Detect, |_| {});
    let requester = client.requester(client::Trust::by_address());
    with_timeout(requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    for _ in 0..3 {
        let serve = async {
            let request = replier.accept().await.unwrap();
            assert!(request.meta().sequence.is_none() && request.meta().gap.is_none());
            let reply = request
                .reply(server::TransferMeta::default())
                .await
                .unwrap();
            reply.finish().unwrap()
        };
        let (_receipt, reply) =
            with_timeout(async { tokio::join!(serve, requester.request(b"?")) }).await;
        let reply = reply.unwrap();
        assert!(reply.meta().sequence.is_none() && reply.meta().gap.is_none());
    }
}

#[tokio::test]
async fn peers_connect_only_with_equal_guarantees() {
    let all = [
        Guarantees::Core,
        Guarantees::Detect,
        Guarantees::Reassemble,
        Guarantees::DetectAndDedup(1000),
        Guarantees::DetectAndDedup(2000),
        Guarantees::DedupOnly(1000),
    ];
    for ours in all {
        let server = Server::start(ours, |_| {}).await;
        let puller = server.listener.puller("/jobs").unwrap();
        for theirs in all {
            let client = client_runtime(theirs, |config| {
                config.reconnect = client::ReconnectPolicy::never();
            });
            let pusher = client.pusher(client::Trust::by_address());
            let connected = with_timeout(pusher.connect(&server.url("/jobs"))).await;
            if ours == theirs {
                connected.unwrap();
                with_timeout(pusher.send(b"x")).await.unwrap();
                with_timeout(puller.recv()).await.unwrap();
            } else {
                let error = connected.unwrap_err();
                // The alpha.11 client reports its own close as a connection loss.
                let is_rejected = matches!(
                    error,
                    client::Error::Negotiation(_) | client::Error::ConnectionLost(_)
                );
                assert!(is_rejected, "{ours:?} {theirs:?}: {error}");
            }
        }
    }
}

/// The sequence restarts with each new client connection.
#[tokio::test]
async fn pushes_are_numbered_over_a_unix_socket() {
    let dir = weida_testkit::private_dir();
    for guarantees in [
        Guarantees::Detect,
        Guarantees::Reassemble,
        Guarantees::DetectAndDedup(60_000),
    ] {
        let config = server::RuntimeConfig {
            guarantees: guarantees!(server, guarantees),
            ..server::RuntimeConfig::for_test()
        };
        let runtime = server::Runtime::new(config).unwrap();
        let listener = runtime.listener();
        let binding = listener.bind_unix(dir.path().join("w.sock")).unwrap();
        let puller = listener.puller("/jobs").unwrap();
        let url = |path: &str| {
            client::UnixAddr {
                socket: binding.path().to_str().unwrap().to_owned(),
                path: path.to_owned(),
            }
            .to_string()
        };
        for _ in 0..2 {
            let client = client_runtime(guarantees, |_| {});
            let pusher = client.pusher(client::Trust::by_address());
            with_timeout(pusher.connect(&url("/jobs"))).await.unwrap();
            for number in 0..20 {
                with_timeout(pusher.send(b"x")).await.unwrap();
                assert_eq!(
                    next_sequence(&puller).await,
                    (Some(number), None),
                    "{guarantees:?}"
                );
            }
            with_timeout(client.shutdown()).await;
        }
        drop((binding, puller));
        with_timeout(runtime.shutdown()).await;
    }
}
