//! Tests of the outbox, which buffers sends while no peer is connected.

use std::time::Duration;

use weida::{
    Error, OutboxFull, PeerEvent, PeerEvents, Puller, Pusher, ReconnectPolicy, Runtime,
    RuntimeConfig, TransferMeta, Trust,
};
use weida_testkit::wait_until;

use crate::common::{Server, TEST_TIMEOUT, stays_pending, test_config, with_timeout};

fn config() -> RuntimeConfig {
    RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(100),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    }
}

/// Stops the server and returns a function that restarts it with the same key and port.
async fn stop(server: Server) -> impl AsyncFn() -> Server {
    let identity = server.identity.clone();
    let addr = server.binding.local_addr();
    with_timeout(server.runtime.close_now()).await;
    async move || Server::bind(test_config(), identity.clone(), addr).await
}

async fn wait_for_connected(events: &mut PeerEvents) {
    while !matches!(
        with_timeout(events.recv()).await.unwrap(),
        PeerEvent::Connected { .. }
    ) {}
}

/// A body that exceeds the outbox is sent while connected, and rejected while disconnected.
#[tokio::test]
async fn outbox_is_bypassed_while_connected() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let config = RuntimeConfig {
        outbox_messages: 1,
        outbox_bytes: 16,
        outbox_full: OutboxFull::Reject,
        ..config()
    };
    let runtime = Runtime::new(config).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    let body = vec![5; 64 << 10];
    for _ in 0..3 {
        with_timeout(pusher.send(&body)).await.unwrap();
        let received = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(with_timeout(received.collect(1 << 20)).await.unwrap(), body);
    }
    let _restart = stop(server).await;
    wait_until(|| pusher.peer_count() == 0).await;
    let error = with_timeout(pusher.send(&body)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    with_timeout(pusher.send(b"fits")).await.unwrap();
    assert_eq!(pusher.dropped(), 0);
}

#[tokio::test]
async fn outbox_is_not_persisted() {
    let server = Server::restartable().await;
    let url = server.url("/x");
    let runtime = Runtime::new(config()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&url)).await.unwrap();
    let restart = stop(server).await;
    wait_until(|| pusher.peer_count() == 0).await;
    with_timeout(pusher.send(b"queued")).await.unwrap();
    drop(pusher);
    with_timeout(runtime.close_now()).await;

    let server = restart().await;
    let puller = server.listener.puller("/x").unwrap();
    let runtime = Runtime::new(config()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&url)).await.unwrap();
    with_timeout(pusher.send(b"fresh")).await.unwrap();
    let received = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(received.collect(16)).await.unwrap(), b"fresh");
    assert!(stays_pending(puller.recv()).await);
}

const MESSAGE_COUNT: u8 = 50;

/// Returns a pusher that has just reconnected and is slowly flushing its outbox.
async fn flushing_pusher() -> (Runtime, Pusher, Server, Puller) {
    let server = Server::restartable().await;
    let identity = server.identity.clone();
    let addr = server.binding.local_addr();
    let runtime = Runtime::new(config()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    with_timeout(server.runtime.close_now()).await;
    wait_until(|| pusher.peer_count() == 0).await;
    for n in 0..MESSAGE_COUNT {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    let mut few_streams = test_config();
    few_streams.limits.max_concurrent_uni_streams = 4;
    let server = Server::bind(few_streams, identity, addr).await;
    let puller = server.listener.puller("/x").unwrap();
    wait_until(|| pusher.peer_count() == 1).await;
    assert!(pusher.outbox_messages() > 0);
    (runtime, pusher, server, puller)
}

async fn assert_all_arrive(puller: &Puller) {
    let mut received = Vec::new();
    for _ in 0..MESSAGE_COUNT {
        let body = with_timeout(puller.recv()).await.unwrap();
        received.extend(with_timeout(body.collect(1)).await.unwrap());
    }
    received.sort_unstable();
    assert_eq!(received, (0..MESSAGE_COUNT).collect::<Vec<u8>>());
}

#[tokio::test]
async fn dropped_pusher_still_flushes_its_outbox() {
    let (runtime, pusher, _server, puller) = flushing_pusher().await;
    drop(pusher);
    assert_all_arrive(&puller).await;
    assert_eq!(runtime.abandoned_bodies(), 0);
}

#[tokio::test]
async fn drain_flushes_the_outbox_to_a_connected_peer() {
    let (runtime, pusher, _server, puller) = flushing_pusher().await;
    let draining = with_timeout(runtime.clone().drain(TEST_TIMEOUT));
    let (drained, ()) = tokio::join!(draining, assert_all_arrive(&puller));
    assert_eq!((drained.outstanding, pusher.dropped()), (0, 0));
}

/// A draining runtime does not reconnect, so the drain returns immediately.
#[tokio::test]
async fn drain_counts_messages_for_a_disconnected_peer() {
    let server = Server::start().await;
    let runtime = Runtime::new(config()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    with_timeout(server.runtime.close_now()).await;
    wait_until(|| pusher.peer_count() == 0).await;
    for _ in 0..3 {
        with_timeout(pusher.send(b"too late")).await.unwrap();
    }
    let drained = with_timeout(runtime.clone().drain(Duration::from_secs(3600))).await;
    assert_eq!((drained.delivered, drained.outstanding), (0, 3));
    assert_eq!((pusher.dropped(), runtime.abandoned_bodies()), (3, 3));
    let late = with_timeout(pusher.send(b"later still")).await;
    assert!(matches!(late, Err(Error::ConnectionLost(_))), "{late:?}");
}

/// Only `send` uses the outbox; `open` and `request` wait for a reconnect and then fail.
#[tokio::test]
async fn open_and_request_are_not_buffered() {
    let server = Server::restartable().await;
    let url = server.url("/x");
    let config = RuntimeConfig {
        send_timeout: Some(Duration::from_millis(100)),
        ..config()
    };
    let runtime = Runtime::new(config).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&url)).await.unwrap();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let restart = stop(server).await;
    wait_until(|| pusher.peer_count() + requester.peer_count() == 0).await;
    let opened = with_timeout(pusher.open(TransferMeta::default())).await;
    assert!(
        matches!(opened, Err(Error::ConnectionLost(_))),
        "{opened:?}"
    );
    let requested = with_timeout(requester.request(b"lost")).await;
    assert!(
        matches!(requested, Err(Error::ConnectionLost(_))),
        "{requested:?}"
    );
    with_timeout(pusher.send(b"kept")).await.unwrap();

    let mut events = (pusher.events(), requester.events());
    let server = restart().await;
    let puller = server.listener.puller("/x").unwrap();
    let replier = server.listener.replier("/ask").unwrap();
    wait_for_connected(&mut events.1).await;
    let received = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(received.collect(16)).await.unwrap(), b"kept");
    assert!(stays_pending(puller.recv()).await);
    assert!(stays_pending(replier.accept()).await);
    drop(events.0);
}
