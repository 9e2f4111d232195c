//! Tests of what the messaging patterns do and do not guarantee.

use std::time::Duration;

use weida::{Admission, Error, Limits, OrderingMode, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::RawServer;
use crate::common::{Server, client, stays_pending, test_config, with_timeout};

/// Round-robin distribution ignores capacity: the pusher waits for a slow puller instead of
/// skipping it.
#[tokio::test]
async fn slow_puller_is_not_skipped() {
    let _clock = SteppedClock::start();
    let few_streams = RuntimeConfig {
        limits: Limits {
            max_concurrent_uni_streams: 4,
            ..Limits::default()
        },
        ..test_config()
    };
    let slow = Server::with_config(few_streams).await;
    let fast = Server::start().await;
    let slow_puller = slow.listener.puller("/x").unwrap();
    let fast_puller = fast.listener.puller("/x").unwrap();
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    for server in [&slow, &fast] {
        with_timeout(pusher.connect(&server.url("/x")))
            .await
            .unwrap();
    }
    let fast_count = async {
        let mut received = 0_u32;
        while let Ok(transfer) = fast_puller.recv().await {
            transfer.collect(16).await.unwrap();
            received += 1;
            if received == 4 {
                break;
            }
        }
        received
    };
    let send = async {
        let mut sent = 0_u32;
        let timeout = Duration::from_millis(300);
        while let Ok(result) = tokio::time::timeout(timeout, pusher.send(b"x")).await {
            result.unwrap();
            sent += 1;
            assert!(sent < 100, "the slow one was skipped");
        }
        sent
    };
    let (fast_count, sent) = tokio::join!(with_timeout(fast_count), with_timeout(send));
    // Each puller got four messages. The ninth waits for the slow one although the fast one is
    // idle.
    assert_eq!((fast_count, sent), (4, 8));
    assert!(stays_pending(fast_puller.recv()).await);
    for _ in 0..4 {
        let transfer = with_timeout(slow_puller.recv()).await.unwrap();
        transfer.collect(16).await.unwrap();
    }
    with_timeout(pusher.send(b"x")).await.unwrap();
}

#[tokio::test]
async fn subscribe_is_sent_on_its_paths_connection() {
    let server = RawServer::start("/one");
    let runtime = client();
    let subscriber = runtime.subscriber(Trust::by_address());
    with_timeout(subscriber.subscribe("x")).await.unwrap();
    let other = server.url.replace("/one", "/two");
    let mut connections = Vec::new();
    for url in [&server.url, &other] {
        let (connected, connection) = tokio::join!(
            with_timeout(subscriber.connect(url)),
            server.accept_with_hello()
        );
        connected.unwrap();
        connections.push(connection);
    }
    for (connection, path) in connections.iter().zip(["/one", "/two"]) {
        let mut stream = with_timeout(connection.accept_uni()).await.unwrap();
        let frame = with_timeout(stream.read_to_end(1024)).await.unwrap();
        let expected = [
            &b"\x57\x03\x0A\xA2\x00\x64"[..],
            path.as_bytes(),
            b"\x01\x61x",
        ]
        .concat();
        assert_eq!(frame, expected);
        assert!(stays_pending(connection.accept_uni()).await);
        assert!(stays_pending(connection.accept_bi()).await);
    }
}

/// Gaps are reported only with an ordering guarantee.
#[tokio::test]
async fn declined_copy_is_undetectable_without_ordering() {
    let server = Server::start().await;
    assert_eq!(
        server.runtime.config().guarantees.ordering,
        OrderingMode::None
    );
    let publisher = server.listener.publisher("/p").unwrap();
    let publisher = publisher.with_admission(|request| match request.filter {
        "secret" => Admission::DeclineCopies,
        _ => Admission::Record,
    });
    let runtime = client();
    let subscriber = runtime.subscriber(Trust::by_address());
    for filter in ["secret", "open"] {
        with_timeout(subscriber.subscribe(filter)).await.unwrap();
    }
    with_timeout(subscriber.connect(&server.url("/p")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("open", "1").unwrap(), 1);
    assert_eq!(publisher.publish("secret", "2").unwrap(), 0);
    assert_eq!(publisher.publish("open", "3").unwrap(), 1);
    assert_eq!(publisher.dropped_on("secret").unwrap().declined, 1);
    for _ in 0..2 {
        let copy = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(copy.meta().topic.as_deref(), Some("open"));
        assert!(copy.meta().sequence.is_none() && copy.meta().gap.is_none());
    }
    assert!(stays_pending(subscriber.recv()).await);
}

#[tokio::test]
async fn rejection_does_not_affect_other_connections() {
    let server = Server::start().await;
    let closed = server.listener.puller("/closed").unwrap();
    let open = server.listener.puller("/open").unwrap();
    let runtime = client();
    let rejected = runtime.pusher(Trust::by_address());
    let accepted = runtime.pusher(Trust::by_address());
    with_timeout(rejected.connect(&server.url("/closed")))
        .await
        .unwrap();
    with_timeout(accepted.connect(&server.url("/open")))
        .await
        .unwrap();
    with_timeout(accepted.send(b"before")).await.unwrap();
    let before = with_timeout(open.recv()).await.unwrap().connection();
    let mut events = accepted.events();

    let mut transfer = with_timeout(rejected.open(TransferMeta::default()))
        .await
        .unwrap();
    let reject = async { drop(with_timeout(closed.recv()).await.unwrap()) };
    let write = async {
        loop {
            if let Err(error) = transfer.write_all(&[0; 4096]).await {
                return error;
            }
            tokio::task::yield_now().await;
        }
    };
    let ((), error) = tokio::join!(reject, with_timeout(write));
    assert!(matches!(error, Error::Rejected), "{error}");
    assert_eq!(rejected.peer_count(), 1, "only the stream was rejected");

    with_timeout(accepted.send(b"after")).await.unwrap();
    assert_eq!(
        with_timeout(open.recv()).await.unwrap().connection(),
        before
    );
    assert!(stays_pending(events.recv()).await);
}
