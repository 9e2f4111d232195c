//! Our dialler against servers of any kind.

use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use weida::{Error, JoinTerms, Limits, ReconnectPolicy, Runtime, RuntimeConfig};

use super::{Server, quick};
use crate::raw::{chunk, frame, rest};
use crate::world::{client, eventually, soon, terms, unix_base};

#[tokio::test]
async fn ad_8_an_absent_socket_is_an_error_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = client();
    let pusher = runtime.pusher(terms());
    let url = unix_base(&dir.path().join("none")) + "/x";
    let error = soon(pusher.connect(&url)).await.unwrap_err();
    assert!(
        matches!(&error, Error::Io(io) if io.kind() == io::ErrorKind::NotFound),
        "{error}"
    );
    assert!(matches!(pusher.send(b"x").await, Err(Error::NotConnected)));
}

/// A server that talks nonsense, or nothing, fails the dial and hangs nobody.
#[tokio::test]
async fn hostile_servers_fail_the_dial() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: quick(),
        ..RuntimeConfig::default()
    })
    .unwrap();
    let url = unix_base(&socket) + "/x";
    let token = [5; 16].to_vec();
    for said in [
        vec![],                            // no token
        [5; 7].to_vec(),                   // half a token
        token.clone(),                     // no HELLO
        [token.clone(), vec![1]].concat(), // FIN instead
        [token.clone(), chunk(b"garbage")].concat(),
        [token.clone(), vec![9; 64]].concat(), // no such chunk
        [token, chunk(&frame("/x", b""))].concat(),
    ] {
        let pusher = runtime.pusher(terms());
        let mut dial = Box::pin(pusher.connect(&url));
        let (mut stream, _) = tokio::select! {
            accepted = listener.accept() => accepted.unwrap(),
            dialled = &mut dial => panic!("{dialled:?}"),
        };
        stream.write_all(&said).await.unwrap();
        let error = soon(dial).await.unwrap_err();
        let expected = match &error {
            Error::Io(late) => late.kind() == io::ErrorKind::TimedOut,
            other => matches!(other, Error::Negotiation(_) | Error::Protocol(_)),
        };
        assert!(expected, "{said:02x?}: {error}");
        assert_eq!(pusher.peer_count(), 0);
    }
}

/// A server that has no place for one more, or hangs, may have one later: its
/// silence ends an attempt and not the redial. `[weida RD-1]`
#[tokio::test]
async fn rd_1_a_server_that_says_nothing_is_dialled_again() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let serving = || {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/x").unwrap();
        let binding = listener.bind_unix(&socket).unwrap();
        (runtime, puller, binding)
    };
    let (server, _gone, _closed) = serving();
    let client = Runtime::new(RuntimeConfig {
        limits: quick(),
        ..RuntimeConfig::default()
    })
    .unwrap();
    let pusher = client.pusher(terms());
    soon(pusher.connect(&(unix_base(&socket) + "/x")))
        .await
        .unwrap();
    soon(server.shutdown()).await;
    let silent = tokio::net::UnixListener::bind(&socket).unwrap();
    let (mut attempt, _) = soon(silent.accept()).await.unwrap();
    assert_eq!(rest(&mut attempt).await, [1], "the attempt timed out");
    std::fs::remove_file(&socket).unwrap();
    drop((silent, attempt));
    let (_server, puller, _binding) = serving();
    soon(pusher.send(b"here again")).await.unwrap();
    let job = soon(puller.recv()).await.unwrap();
    assert_eq!(soon(job.collect(16)).await.unwrap(), b"here again");
}

/// The dialler sees the end of a server it says nothing to.
#[tokio::test]
async fn tr_8_a_server_that_vanished_is_noticed_without_a_word() {
    let server = Server::start(Limits::default());
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..RuntimeConfig::default()
    })
    .unwrap();
    let pusher = runtime.pusher(terms());
    soon(pusher.connect(&server.url("/x"))).await.unwrap();
    assert_eq!(pusher.peer_count(), 1);
    soon(server.runtime.shutdown()).await;
    eventually(|| pusher.peer_count() == 0).await;
}

/// `[wire 30]` item 19: what a killed client subscribed to is free at once.
#[tokio::test]
async fn wire_30_19_a_killed_client_frees_its_subscriptions() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let mut subscriber = tokio::process::Command::new(env!("CARGO_BIN_EXE_weida"))
        .args(["sub", "--filter", "a", &server.url("/md")])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    eventually(|| publisher.publish("a", "x").unwrap() == 1).await;
    let began = tokio::time::Instant::now();
    subscriber.kill().await.unwrap();
    eventually(|| publisher.filter_count() == 0).await;
    assert!(began.elapsed() < Duration::from_secs(5));
    server.serves_others().await;
}

/// A server on a socket closes without a word, so what it would close for is
/// refused here. `[wire 20.4]`
#[tokio::test]
async fn rd_8_s17_12_one_filter_too_many_for_a_socket_is_refused_here() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let radio = server.listener.radio("/radio").unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_subscriptions: 2,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    })
    .unwrap();
    let subscriber = runtime.subscriber(terms());
    for filter in ["a", "b", "c"] {
        // As long as no address is a socket nothing is known of a limit.
        subscriber.subscribe(filter).await.unwrap();
    }
    let url = server.url("/md");
    let refused = soon(subscriber.connect(&url)).await.unwrap_err();
    assert!(matches!(refused, Error::LimitExceeded(None)), "{refused}");
    subscriber.unsubscribe("c").await.unwrap();
    soon(subscriber.connect(&url)).await.unwrap();
    eventually(|| publisher.filter_count() == 2).await;
    let refused = soon(subscriber.subscribe("c")).await.unwrap_err();
    assert!(matches!(refused, Error::LimitExceeded(None)), "{refused}");
    assert_eq!(
        subscriber.filter_count(),
        2,
        "the rejected filter is not stored"
    );
    // A repeat is no more, and one that goes makes room.
    soon(subscriber.subscribe("a")).await.unwrap();
    for n in 0..50 {
        soon(subscriber.unsubscribe("b")).await.unwrap();
        soon(subscriber.subscribe(&n.to_string())).await.unwrap();
        soon(subscriber.unsubscribe(&n.to_string())).await.unwrap();
        soon(subscriber.subscribe("b")).await.unwrap();
    }
    eventually(|| publisher.publish("b", "x").unwrap() == 1).await;
    soon(subscriber.recv()).await.unwrap();
    assert_eq!(subscriber.connection_stats()[0].redials, 0);

    let dish = runtime.dish(terms());
    soon(dish.connect(&server.url("/radio"))).await.unwrap();
    let open = JoinTerms::default();
    for filter in ["a", "b"] {
        soon(dish.join(filter, open)).await.unwrap();
    }
    let refused = soon(dish.join("c", open)).await.unwrap_err();
    assert!(matches!(refused, Error::LimitExceeded(None)), "{refused}");
    soon(dish.join("a", open.with_max_layer(1))).await.unwrap();
    eventually(|| radio.dish_count() == 1).await;

    // While the server is away the address is a socket's all the same.
    soon(server.runtime.shutdown()).await;
    eventually(|| subscriber.peer_count() == 0).await;
    let refused = soon(subscriber.subscribe("c")).await.unwrap_err();
    assert!(matches!(refused, Error::LimitExceeded(None)), "{refused}");
    assert!(subscriber.disconnect(&url));
    soon(subscriber.subscribe("c")).await.unwrap();
}
