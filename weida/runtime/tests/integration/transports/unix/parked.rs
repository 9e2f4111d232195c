//! Tests of parked connections, which let a Unix socket server open streams to a client.
//!
//! A parked connection is an idle socket (type 3) that the client opens in advance. The server uses
//! one for each message that it sends. `docs/internals/wire-protocol.md#local-transports` specifies
//! them as reverse sockets.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixSocket, UnixStream};
use weida::{Error, Limits, Runtime, RuntimeConfig};
use weida_testkit::wait_until;

use super::Server;
use crate::common::{private_dir, stays_pending, test_config, with_timeout};
use crate::transports::fixture::{trust, unix_base};
use crate::transports::raw::{HELLO, RawPeer, hex, read_remaining};

/// The subscription is kept.
#[tokio::test]
async fn copy_without_a_parked_connection_is_a_counted_drop() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    peer.exchange(&hex("00 0B000000 57 03 08 A200632F6D640160 01"))
        .await;
    let first = peer.open(3, b"").await;
    let mut second = peer.open(3, b"").await;
    let mut published = 0;
    wait_until(|| {
        published += publisher.publish("t", "x").unwrap();
        published == 2
    })
    .await;
    let drops = publisher.drops();
    let before = publisher.dropped();
    assert_eq!(
        drops
            .iter()
            .map(|drops| drops.no_parked_connection)
            .sum::<u64>(),
        before
    );
    assert_eq!(publisher.publish("t", "x").unwrap(), 0);
    assert_eq!(publisher.dropped(), before + 1);
    let on_t = publisher.dropped_on("t").unwrap();
    assert_eq!(on_t.no_parked_connection, before + 1);
    assert_eq!(
        publisher.open("t").subscribers(),
        0,
        "the same applies to a streaming publish"
    );
    assert_eq!(publisher.dropped(), before + 2);
    assert_eq!(publisher.filter_count(), 1, "the subscription is kept");
    assert!(read_remaining(&mut second).await.ends_with(b"x\x01"));
    drop(first);
    // A closed parked connection is skipped.
    drop(peer.open(3, b"").await);
    let mut third = peer.open(3, b"").await;
    wait_until(|| publisher.publish("t", "y").unwrap() == 1).await;
    assert!(read_remaining(&mut third).await.ends_with(b"y\x01"));
}

/// The subscriber parks a replacement as soon as a copy starts to arrive.
#[tokio::test]
async fn subscriber_replaces_used_parked_connections() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 2,
            ..Limits::default()
        },
        ..test_config()
    })
    .unwrap();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("").await.unwrap();
    with_timeout(subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    for n in 0..60u8 {
        // None of them is read yet.
        wait_until(|| publisher.publish("t", vec![n]).unwrap() == 1).await;
    }
    let mut received = Vec::new();
    for _ in 0..60 {
        let copy = with_timeout(subscriber.recv()).await.unwrap();
        received.extend(with_timeout(copy.collect(1)).await.unwrap());
    }
    received.sort_unstable();
    assert_eq!(received, (0..60).collect::<Vec<u8>>());
}

/// If a `connect` is canceled while parking, the next one reuses its connection and completes the
/// parking.
#[tokio::test]
async fn canceled_connect_does_not_prevent_parking() {
    let dir = private_dir();
    let socket = dir.path().join("s");
    let server_socket = UnixSocket::new_stream().unwrap();
    server_socket.bind(&socket).unwrap();
    // A backlog of 0 allows one pending connection.
    let listener = server_socket.listen(0).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 1,
            ..Limits::default()
        },
        ..test_config()
    })
    .unwrap();
    let subscriber = runtime.subscriber(trust());
    let url = unix_base(&socket) + "/md";
    let mut connecting = Box::pin(subscriber.connect(&url));
    let handshake = async {
        let (mut control, _) = listener.accept().await.unwrap();
        control.read_exact(&mut [0]).await.unwrap();
        let blocker = UnixStream::connect(&socket).await.unwrap();
        let response = [vec![5; 16], hex(HELLO), vec![1]].concat();
        control.write_all(&response).await.unwrap();
        (control, blocker)
    };
    let _sockets = tokio::select! {
        connected = &mut connecting => panic!("{connected:?}"),
        sockets = handshake => sockets,
    };
    assert!(stays_pending(&mut connecting).await);
    drop(connecting);
    drop(listener.accept().await.unwrap());
    let parked = async {
        let (mut parked, _) = listener.accept().await.unwrap();
        let mut preface = [0; 17];
        parked.read_exact(&mut preface).await.unwrap();
        assert_eq!(preface[0], 3, "a reverse connection");
        parked
    };
    let (connected, _parked) =
        with_timeout(async { tokio::join!(subscriber.connect(&url), parked) }).await;
    connected.unwrap();
}

#[tokio::test]
async fn subscriber_without_parked_connections_fails_locally() {
    let dir = private_dir();
    let socket = dir.path().join("s");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 0,
            ..Limits::default()
        },
        ..test_config()
    })
    .unwrap();
    let subscriber = runtime.subscriber(trust());
    let url = unix_base(&socket) + "/md";
    let error = with_timeout(subscriber.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::Unsupported), "{error}");
    assert!(
        stays_pending(listener.accept()).await,
        "no connection was attempted"
    );
}
