//! Connections parked for copies. `[weida TR-5, TR-6]`

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixSocket, UnixStream};
use weida::{Error, Limits, Runtime, RuntimeConfig};

use super::Server;
use crate::raw::{HELLO, Peer, hex, rest};
use crate::world::{eventually, soon, stays_pending, terms, unix_base};

/// TR-5, PS-9: a copy without a parked connection is dropped and counted, and
/// the subscription lives.
#[tokio::test]
async fn tr_5_a_copy_without_a_parked_connection_is_counted() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let peer = Peer::enter(server.socket()).await;
    peer.exchange(&hex("00 0B000000 57 03 08 A200632F6D640160 01"))
        .await;
    let first = peer.open(3, b"").await;
    let mut second = peer.open(3, b"").await;
    let mut published = 0;
    eventually(|| {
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
    assert!(rest(&mut second).await.ends_with(b"x\x01"));
    drop(first);
    // One that is parked now is used, one whose peer is gone is not.
    drop(peer.open(3, b"").await);
    let mut third = peer.open(3, b"").await;
    eventually(|| publisher.publish("t", "y").unwrap() == 1).await;
    assert!(rest(&mut third).await.ends_with(b"y\x01"));
}

/// TR-5: our subscriber parks another one at the first byte of a copy.
#[tokio::test]
async fn tr_5_a_subscriber_parks_again() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 2,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    })
    .unwrap();
    let subscriber = runtime.subscriber(terms());
    subscriber.subscribe("").await.unwrap();
    soon(subscriber.connect(&server.url("/md"))).await.unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    for n in 0..60u8 {
        // None of them is read yet.
        eventually(|| publisher.publish("t", vec![n]).unwrap() == 1).await;
    }
    let mut seen = Vec::new();
    for _ in 0..60 {
        let copy = soon(subscriber.recv()).await.unwrap();
        seen.extend(soon(copy.collect(1)).await.unwrap());
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..60).collect::<Vec<u8>>());
}

/// A `connect` that is given up while it waits for room to park leaves the work to
/// the next one, which joins its connection.
#[tokio::test]
async fn tr_5_a_connect_given_up_makes_no_subscriber_deaf() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let place = UnixSocket::new_stream().unwrap();
    place.bind(&socket).unwrap();
    // Room for one connection that is not accepted.
    let listener = place.listen(0).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 1,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    })
    .unwrap();
    let subscriber = runtime.subscriber(terms());
    let url = unix_base(&socket) + "/md";
    let mut connecting = Box::pin(subscriber.connect(&url));
    let greeting = async {
        let (mut control, _) = listener.accept().await.unwrap();
        control.read_exact(&mut [0]).await.unwrap();
        let in_the_way = UnixStream::connect(&socket).await.unwrap();
        let said = [vec![5; 16], hex(HELLO), vec![1]].concat();
        control.write_all(&said).await.unwrap();
        (control, in_the_way)
    };
    let _held = tokio::select! {
        connected = &mut connecting => panic!("{connected:?}"),
        greeted = greeting => greeted,
    };
    assert!(stays_pending(&mut connecting).await);
    drop(connecting);
    drop(listener.accept().await.unwrap());
    let parked = async {
        let (mut parked, _) = listener.accept().await.unwrap();
        let mut opening = [0; 17];
        parked.read_exact(&mut opening).await.unwrap();
        assert_eq!(opening[0], 3, "a reverse connection");
        parked
    };
    let (connected, _parked) = soon(async { tokio::join!(subscriber.connect(&url), parked) }).await;
    connected.unwrap();
}

/// S17-24: decided on local knowledge, before anything crosses the socket.
#[tokio::test]
async fn tr_6_s17_24_a_subscriber_that_parks_none_is_refused_locally() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_parked_reverse: 0,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    })
    .unwrap();
    let subscriber = runtime.subscriber(terms());
    let url = unix_base(&socket) + "/md";
    let error = soon(subscriber.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::Unsupported), "{error}");
    assert!(
        stays_pending(listener.accept()).await,
        "no connection was attempted"
    );
}
