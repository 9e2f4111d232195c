//! Tests specific to the in-process transport, on which a server binds a bus name instead of a
//! socket address.

use std::time::Duration;

use weida::{
    Error, Incoming, Limits, Listener, LocalBinding, LossCause, PeerEvent, ReconnectPolicy,
    Runtime, RuntimeConfig,
};
use weida_testkit::wait_until;

use crate::common::{client, stays_pending, test_config, with_timeout};
use crate::transports::fixture::{trust, unique_bus_name};

#[tokio::test]
async fn bus_name_is_exclusive_until_unbound() {
    let one = client();
    let two = client();
    let bus = unique_bus_name();
    let binding = one.listener().bind_inproc(&bus).unwrap();
    let error = two.listener().bind_inproc(&bus).map(drop).unwrap_err();
    assert!(matches!(error, Error::AlreadyRegistered), "{error}");
    drop(binding);
    let binding = two.listener().bind_inproc(&bus).unwrap();
    // Shutdown frees the name even though the binding handle is alive.
    with_timeout(two.close_now()).await;
    drop(one.listener().bind_inproc(&bus).unwrap());
    drop(binding);
}

#[tokio::test]
async fn invalid_bus_names_cannot_be_bound() {
    let runtime = client();
    let long = "x".repeat(257);
    for bad in ["", "a/b", "a@b", "a\nb", &long] {
        let error = runtime.listener().bind_inproc(bad).map(drop).unwrap_err();
        assert!(
            matches!(error, Error::InvalidAddress(_)),
            "{bad:?}: {error}"
        );
    }
    drop(runtime.listener().bind_inproc(&"x".repeat(256)).unwrap());
}

#[tokio::test]
async fn connecting_to_an_unbound_bus_fails_immediately() {
    let runtime = client();
    let pusher = runtime.pusher(trust());
    let url = format!("weida+inproc://{}/x", unique_bus_name());
    let error = with_timeout(pusher.connect(&url)).await.unwrap_err();
    assert!(
        matches!(&error, Error::Io(io) if io.kind() == std::io::ErrorKind::ConnectionRefused),
        "{error}"
    );
    assert_eq!(pusher.peer_count(), 0);
}

/// The backoff is one hour, so only a notification can trigger the reconnect.
#[tokio::test]
async fn reconnect_happens_as_soon_as_the_name_is_bound() {
    let server = client();
    let bus = unique_bus_name();
    let listener = server.listener();
    let _puller = listener.puller("/x").unwrap();
    let binding = listener.bind_inproc(&bus).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_secs(3600),
            max: Duration::from_secs(3600),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    })
    .unwrap();
    let pusher = runtime.pusher(trust());
    let url = format!("weida+inproc://{bus}/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    let mut events = pusher.events();
    drop(binding);
    with_timeout(server.close_now()).await;
    wait_until(|| pusher.peer_count() == 0).await;
    assert!(stays_pending(pusher.open(weida::TransferMeta::default())).await);
    let server = client();
    let listener = server.listener();
    let puller = listener.puller("/x").unwrap();
    let _binding = listener.bind_inproc(&bus).unwrap();
    with_timeout(pusher.send(b"back")).await.unwrap();
    let body = with_timeout(puller.recv())
        .await
        .unwrap()
        .collect(8)
        .await
        .unwrap();
    assert_eq!(body, b"back");
    let lost = with_timeout(events.recv()).await.unwrap();
    let PeerEvent::Lost { cause, .. } = lost else {
        panic!("{lost:?}");
    };
    let LossCause::PeerClosed(Some(reason)) = cause else {
        panic!("close codes are visible to the other end: {cause}");
    };
    assert_eq!(reason.code(), weida::codes::SHUTDOWN);
}

#[tokio::test]
async fn bus_enforces_max_connections() {
    let server = Runtime::new(RuntimeConfig {
        max_connections: 1,
        ..test_config()
    })
    .unwrap();
    let bus = unique_bus_name();
    let _binding = server.listener().bind_inproc(&bus).unwrap();
    let runtime = client();
    let pusher = runtime.pusher(trust());
    let url = |path: &str| format!("weida+inproc://{bus}{path}");
    with_timeout(pusher.connect(&url("/a"))).await.unwrap();
    let error = with_timeout(pusher.connect(&url("/b"))).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(Some(_))), "{error}");
    with_timeout(runtime.close_now()).await;
    let runtime = client();
    let pusher = runtime.pusher(trust());
    let deadline = tokio::time::Instant::now() + crate::common::TEST_TIMEOUT;
    while pusher.connect(&url("/b")).await.is_err() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the connection slot is released"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A server with a low connection limit and a queue of one.
struct LimitedServer {
    listener: Listener,
    bus: String,
    _binding: LocalBinding,
}

impl LimitedServer {
    fn with_max_connections(max_connections: usize) -> Self {
        let runtime = Runtime::new(RuntimeConfig {
            max_connections,
            endpoint_queue: 1,
            ..test_config()
        })
        .unwrap();
        let bus = unique_bus_name();
        let listener = runtime.listener();
        let _binding = listener.bind_inproc(&bus).unwrap();
        Self {
            listener,
            bus,
            _binding,
        }
    }

    fn url(&self) -> String {
        format!("weida+inproc://{}/x", self.bus)
    }

    /// Returns `true` if new connections are rejected for 200 ms, which is long enough for closed
    /// ones to be released.
    async fn is_full(&self) -> bool {
        let runtime = client();
        let pusher = runtime.pusher(trust());
        for _ in 0..40 {
            if pusher.connect(&self.url()).await.is_ok() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }
}

/// A closed connection counts against `max_connections` until its messages have been read. This
/// bounds the memory used by unread messages.
#[tokio::test]
async fn unread_messages_hold_their_connections_slot() {
    let server = LimitedServer::with_max_connections(1);
    let puller = server.listener.puller("/x").unwrap();
    let runtime = client();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&server.url())).await.unwrap();
    for _ in 0..3 {
        with_timeout(pusher.send(b"job")).await.unwrap();
    }
    with_timeout(runtime.close_now()).await;
    assert!(server.is_full().await, "two messages are still waiting");
    for _ in 0..3 {
        let job = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(with_timeout(job.collect(3)).await.unwrap(), b"job");
    }
    with_timeout(async { while server.is_full().await {} }).await;
}

/// While the acceptor is not read, pending events hold connection slots. Every `Subscribed` is
/// followed by an `Unsubscribed`.
#[tokio::test]
async fn subscriber_churn_is_bounded_by_max_connections() {
    let server = LimitedServer::with_max_connections(2);
    let acceptor = server.listener.acceptor("/x").unwrap();
    let mut admitted = 0;
    while admitted < 20 && !server.is_full().await {
        let runtime = client();
        let subscriber = runtime.subscriber(trust());
        subscriber.subscribe("a").await.unwrap();
        // The probe connection of `is_full` may still hold a slot.
        let connected = async {
            while subscriber.connect(&server.url()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        with_timeout(connected).await;
        with_timeout(runtime.close_now()).await;
        admitted += 1;
    }
    // At most five subscribers get in: one whose event is in the acceptor's queue, two whose
    // disconnects are buffered, and two that still count against `max_connections`.
    assert!(
        (1..=5).contains(&admitted),
        "{admitted} subscribers were admitted"
    );
    let mut subscribed = Vec::new();
    let mut unsubscribed = Vec::new();
    for _ in 0..2 * admitted {
        match with_timeout(acceptor.accept()).await.unwrap() {
            Incoming::Subscribed(consumer) => subscribed.push(consumer.id()),
            Incoming::Unsubscribed { id, filter: None } => unsubscribed.push(id),
            other => panic!("{other:?}"),
        }
    }
    subscribed.sort();
    unsubscribed.sort();
    assert_eq!((subscribed.len(), &subscribed), (admitted, &unsubscribed));
    with_timeout(async { while server.is_full().await {} }).await;
}

#[tokio::test]
async fn chunks_are_passed_without_copying() {
    let server = client();
    let bus = unique_bus_name();
    let listener = server.listener();
    let puller = listener.puller("/x").unwrap();
    let _binding = listener.bind_inproc(&bus).unwrap();
    let runtime = client();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&format!("weida+inproc://{bus}/x")))
        .await
        .unwrap();
    let body = bytes::Bytes::from(vec![3; 100_000]);
    let mut transfer = with_timeout(pusher.open(weida::TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_chunk(body.clone()).await.unwrap();
    transfer.finish().unwrap();
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    let chunk = with_timeout(incoming.read_chunk(1 << 20))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(chunk.as_ptr(), body.as_ptr());
    assert_eq!(chunk.len(), body.len());
}

#[tokio::test]
async fn unread_bytes_are_limited_by_the_stream_window() {
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Runtime::new(config).unwrap();
    let bus = unique_bus_name();
    let listener = server.listener();
    let puller = listener.puller("/x").unwrap();
    let _binding = listener.bind_inproc(&bus).unwrap();
    let runtime = client();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&format!("weida+inproc://{bus}/x")))
        .await
        .unwrap();
    let mut transfer = with_timeout(pusher.open(weida::TransferMeta::default()))
        .await
        .unwrap();
    let mut write = Box::pin(transfer.write_chunk(vec![3; 160 << 10]));
    assert!(
        stays_pending(&mut write).await,
        "the write exceeds the window"
    );
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    let mut read = 0;
    with_timeout(async {
        tokio::join!(async { write.await.unwrap() }, async {
            while read < 160 << 10 {
                let chunk = incoming.read_chunk(1 << 20).await.unwrap().unwrap();
                assert!(chunk.len() <= 64 << 10);
                read += chunk.len();
            }
        });
    })
    .await;
}
