//! What is peculiar to a bus: its name. `[wire 20.6]`

use std::time::Duration;

use weida::{
    Error, Incoming, Limits, Listener, LocalBinding, LossCause, PeerEvent, ReconnectPolicy,
    Runtime, RuntimeConfig,
};

use super::world::{client, eventually, soon, stays_pending, terms, unique};

#[tokio::test]
async fn a_bus_name_is_unique_in_the_process_and_free_after_its_binding() {
    let (one, two) = (client(), client());
    let bus = unique();
    let binding = one.listener().bind_inproc(&bus).unwrap();
    let again = two.listener().bind_inproc(&bus).map(drop).unwrap_err();
    assert!(matches!(again, Error::AlreadyRegistered), "{again}");
    drop(binding);
    let binding = two.listener().bind_inproc(&bus).unwrap();
    // DR-7: the end of the runtime frees it under a handle that survives.
    soon(two.shutdown()).await;
    drop(one.listener().bind_inproc(&bus).unwrap());
    drop(binding);
}

/// AD-6: what an address cannot say cannot be bound either.
#[tokio::test]
async fn ad_6_a_bus_is_what_an_address_can_say() {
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
async fn ad_8_an_unbound_bus_is_refused_at_once() {
    let runtime = client();
    let pusher = runtime.pusher(terms());
    let url = format!("weida+inproc://{}/x", unique());
    let error = soon(pusher.connect(&url)).await.unwrap_err();
    assert!(
        matches!(&error, Error::Io(io) if io.kind() == std::io::ErrorKind::ConnectionRefused),
        "{error}"
    );
    assert_eq!(pusher.peer_count(), 0);
}

/// RD-6: no timer is due for an hour, and yet the address is back at once.
#[tokio::test]
async fn rd_6_a_redial_waits_for_the_name_instead_of_polling() {
    let server = client();
    let bus = unique();
    let listener = server.listener();
    let _puller = listener.puller("/x").unwrap();
    let binding = listener.bind_inproc(&bus).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_secs(3600),
            max: Duration::from_secs(3600),
            ..ReconnectPolicy::default()
        },
        ..RuntimeConfig::default()
    })
    .unwrap();
    let pusher = runtime.pusher(terms());
    let url = format!("weida+inproc://{bus}/x");
    soon(pusher.connect(&url)).await.unwrap();
    let mut events = pusher.events();
    drop(binding);
    soon(server.shutdown()).await;
    eventually(|| pusher.peer_count() == 0).await;
    assert!(stays_pending(pusher.open(weida::TransferMeta::default())).await);
    let server = client();
    let listener = server.listener();
    let puller = listener.puller("/x").unwrap();
    let _binding = listener.bind_inproc(&bus).unwrap();
    soon(pusher.send(b"back")).await.unwrap();
    let body = soon(puller.recv()).await.unwrap().collect(8).await.unwrap();
    assert_eq!(body, b"back");
    let lost = soon(events.recv()).await.unwrap();
    let PeerEvent::Lost { cause, .. } = lost else {
        panic!("{lost:?}");
    };
    let LossCause::PeerClosed(Some(reason)) = cause else {
        panic!("close codes are visible to the other end: {cause}");
    };
    assert_eq!(reason.code(), weida::codes::SHUTDOWN);
}

/// CN-8 on a bus: one above `max_connections` is refused and says so.
#[tokio::test]
async fn cn_8_a_bus_admits_max_connections() {
    let server = Runtime::new(RuntimeConfig {
        max_connections: 1,
        ..RuntimeConfig::default()
    })
    .unwrap();
    let bus = unique();
    let _binding = server.listener().bind_inproc(&bus).unwrap();
    let runtime = client();
    let pusher = runtime.pusher(terms());
    let url = |path: &str| format!("weida+inproc://{bus}{path}");
    soon(pusher.connect(&url("/a"))).await.unwrap();
    let error = soon(pusher.connect(&url("/b"))).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(Some(_))), "{error}");
    soon(runtime.shutdown()).await;
    let runtime = client();
    let pusher = runtime.pusher(terms());
    let deadline = tokio::time::Instant::now() + super::world::PATIENCE;
    while pusher.connect(&url("/b")).await.is_err() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the connection slot is released"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A server that lets in few, and reads nothing yet.
struct Crowded {
    listener: Listener,
    bus: String,
    _binding: LocalBinding,
}

impl Crowded {
    fn admitting(max_connections: usize) -> Self {
        let runtime = Runtime::new(RuntimeConfig {
            max_connections,
            endpoint_queue: 1,
            ..RuntimeConfig::default()
        })
        .unwrap();
        let bus = unique();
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

    /// Whether somebody new is refused, and not only for the moment in which
    /// whoever left is noticed.
    async fn is_full(&self) -> bool {
        let runtime = client();
        let pusher = runtime.pusher(terms());
        for _ in 0..40 {
            if pusher.connect(&self.url()).await.is_ok() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }
}

/// What lost connections sent and nobody read is bounded by their places.
#[tokio::test]
async fn inv_3_what_waits_for_a_reader_keeps_the_place_of_its_connection() {
    let server = Crowded::admitting(1);
    let puller = server.listener.puller("/x").unwrap();
    let runtime = client();
    let pusher = runtime.pusher(terms());
    soon(pusher.connect(&server.url())).await.unwrap();
    for _ in 0..3 {
        soon(pusher.send(b"job")).await.unwrap();
    }
    soon(runtime.shutdown()).await;
    assert!(server.is_full().await, "two messages are still waiting");
    for _ in 0..3 {
        let job = soon(puller.recv()).await.unwrap();
        assert_eq!(soon(job.collect(3)).await.unwrap(), b"job");
    }
    soon(async { while server.is_full().await {} }).await;
}

/// Consumers that come, subscribe and go find no place in the end, while the
/// acceptor reads nothing; and of each that it heard of it hears the end.
#[tokio::test]
async fn inv_14_consumers_that_come_and_go_are_bounded_by_places() {
    let server = Crowded::admitting(2);
    let acceptor = server.listener.acceptor("/x").unwrap();
    let mut let_in = 0;
    while let_in < 20 && !server.is_full().await {
        let runtime = client();
        let subscriber = runtime.subscriber(terms());
        subscriber.subscribe("a").await.unwrap();
        // The one that looked for room may not be gone yet.
        let connected = async {
            while subscriber.connect(&server.url()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        soon(connected).await;
        soon(runtime.shutdown()).await;
        let_in += 1;
    }
    // One is queued, two departures have room, two wait with their places.
    assert!(
        (1..=5).contains(&let_in),
        "{let_in} subscribers were admitted"
    );
    let (mut came, mut went) = (Vec::new(), Vec::new());
    for _ in 0..2 * let_in {
        match soon(acceptor.accept()).await.unwrap() {
            Incoming::Subscribed(consumer) => came.push(consumer.id()),
            Incoming::Unsubscribed { id, filter: None } => went.push(id),
            other => panic!("{other:?}"),
        }
    }
    came.sort();
    went.sort();
    assert_eq!((came.len(), &came), (let_in, &went));
    soon(async { while server.is_full().await {} }).await;
}

/// A body is handed over, not copied: what arrives is the very buffer.
#[tokio::test]
async fn a_chunk_crosses_without_a_copy() {
    let server = client();
    let bus = unique();
    let listener = server.listener();
    let puller = listener.puller("/x").unwrap();
    let _binding = listener.bind_inproc(&bus).unwrap();
    let runtime = client();
    let pusher = runtime.pusher(terms());
    soon(pusher.connect(&format!("weida+inproc://{bus}/x")))
        .await
        .unwrap();
    let body = bytes::Bytes::from(vec![3; 100_000]);
    let mut transfer = soon(pusher.open(weida::TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_chunk(body.clone()).await.unwrap();
    transfer.finish().unwrap();
    let mut arrived = soon(puller.recv()).await.unwrap();
    let chunk = soon(arrived.read_chunk(1 << 20)).await.unwrap().unwrap();
    assert_eq!(chunk.as_ptr(), body.as_ptr());
    assert_eq!(chunk.len(), body.len());
}

/// INV-2: unread bytes stop at the stream window, whatever the chunks are.
#[tokio::test]
async fn inv_2_unread_bytes_stop_at_the_window() {
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let server = Runtime::new(config).unwrap();
    let bus = unique();
    let listener = server.listener();
    let puller = listener.puller("/x").unwrap();
    let _binding = listener.bind_inproc(&bus).unwrap();
    let runtime = client();
    let pusher = runtime.pusher(terms());
    soon(pusher.connect(&format!("weida+inproc://{bus}/x")))
        .await
        .unwrap();
    let mut transfer = soon(pusher.open(weida::TransferMeta::default()))
        .await
        .unwrap();
    let mut write = Box::pin(transfer.write_chunk(vec![3; 160 << 10]));
    assert!(
        stays_pending(&mut write).await,
        "the write exceeds the window"
    );
    let mut arrived = soon(puller.recv()).await.unwrap();
    let mut read = 0;
    soon(async {
        tokio::join!(async { write.await.unwrap() }, async {
            while read < 160 << 10 {
                let chunk = arrived.read_chunk(1 << 20).await.unwrap().unwrap();
                assert!(chunk.len() <= 64 << 10);
                read += chunk.len();
            }
        });
    })
    .await;
}
