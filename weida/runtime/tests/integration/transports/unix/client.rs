//! Tests of the Unix socket client against faulty servers.

use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use weida::{Error, JoinTerms, Limits, ReconnectPolicy, Runtime, RuntimeConfig};
use weida_testkit::{SteppedClock, wait_until};

use super::{Server, short_timeouts};
use crate::common::{client, private_dir, test_config, with_timeout};
use crate::transports::fixture::{trust, unix_base};
use crate::transports::raw::{chunk, frame, read_remaining};

#[tokio::test]
async fn missing_socket_fails_the_connect() {
    let dir = private_dir();
    let runtime = client();
    let pusher = runtime.pusher(trust());
    let url = unix_base(&dir.path().join("none")) + "/x";
    let error = with_timeout(pusher.connect(&url)).await.unwrap_err();
    assert!(
        matches!(&error, Error::Io(io) if io.kind() == io::ErrorKind::NotFound),
        "{error}"
    );
    assert!(matches!(pusher.send(b"x").await, Err(Error::NotConnected)));
}

#[tokio::test]
async fn invalid_server_handshake_fails_the_connect() {
    let _clock = SteppedClock::start();
    let dir = private_dir();
    let socket = dir.path().join("s");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: short_timeouts(),
        ..test_config()
    })
    .unwrap();
    let url = unix_base(&socket) + "/x";
    let token = [5; 16].to_vec();
    for response in [
        vec![],                            // no token
        [5; 7].to_vec(),                   // half a token
        token.clone(),                     // no HELLO
        [token.clone(), vec![1]].concat(), // FIN instead
        [token.clone(), chunk(b"garbage")].concat(),
        [token.clone(), vec![9; 64]].concat(), // unknown chunk kind
        [token, chunk(&frame("/x", b""))].concat(),
    ] {
        let pusher = runtime.pusher(trust());
        let mut dial = Box::pin(pusher.connect(&url));
        let (mut stream, _) = tokio::select! {
            accepted = listener.accept() => accepted.unwrap(),
            result = &mut dial => panic!("{result:?}"),
        };
        stream.write_all(&response).await.unwrap();
        let error = with_timeout(dial).await.unwrap_err();
        let expected = match &error {
            Error::Io(source) => source.kind() == io::ErrorKind::TimedOut,
            other => matches!(other, Error::Negotiation(_) | Error::Protocol(_)),
        };
        assert!(expected, "{response:02x?}: {error}");
        assert_eq!(pusher.peer_count(), 0);
    }
}

/// A full or hung server may recover, so a timeout ends only the current attempt.
#[tokio::test]
async fn unresponsive_server_is_retried() {
    let _clock = SteppedClock::start();
    let dir = private_dir();
    let socket = dir.path().join("s");
    let start_server = || {
        let runtime = Runtime::new(test_config()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/x").unwrap();
        let binding = listener.bind_unix(&socket).unwrap();
        (runtime, puller, binding)
    };
    let (server, _puller, _old_binding) = start_server();
    let client = Runtime::new(RuntimeConfig {
        limits: short_timeouts(),
        ..test_config()
    })
    .unwrap();
    let pusher = client.pusher(trust());
    with_timeout(pusher.connect(&(unix_base(&socket) + "/x")))
        .await
        .unwrap();
    with_timeout(server.close_now()).await;
    let unresponsive = tokio::net::UnixListener::bind(&socket).unwrap();
    let (mut attempt, _) = with_timeout(unresponsive.accept()).await.unwrap();
    assert_eq!(
        read_remaining(&mut attempt).await,
        [1],
        "the attempt timed out"
    );
    std::fs::remove_file(&socket).unwrap();
    drop((unresponsive, attempt));
    let (_server, puller, _binding) = start_server();
    with_timeout(pusher.send(b"here again")).await.unwrap();
    let job = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(job.collect(16)).await.unwrap(), b"here again");
}

#[tokio::test]
async fn idle_client_notices_server_shutdown() {
    let server = Server::start(Limits::default());
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..test_config()
    })
    .unwrap();
    let pusher = runtime.pusher(trust());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    assert_eq!(pusher.peer_count(), 1);
    with_timeout(server.runtime.close_now()).await;
    wait_until(|| pusher.peer_count() == 0).await;
}

#[tokio::test]
async fn killed_client_frees_its_subscriptions() {
    let server = Server::start(Limits {
        idle_timeout: Duration::from_secs(3600),
        ..Limits::default()
    });
    let publisher = server.listener.publisher("/md").unwrap();
    let mut subscriber = tokio::process::Command::new(env!("CARGO_BIN_EXE_weida"))
        .args(["sub", "--filter", "a", &server.url("/md")])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    wait_until(|| publisher.publish("a", "x").unwrap() == 1).await;
    subscriber.kill().await.unwrap();
    wait_until(|| publisher.filter_count() == 0).await;
    server.assert_serves_others().await;
}

/// A Unix socket server closes without a reason, so the client enforces the limit itself.
#[tokio::test]
async fn max_subscriptions_is_enforced_locally() {
    let server = Server::start(Limits::default());
    let publisher = server.listener.publisher("/md").unwrap();
    let radio = server.listener.radio("/radio").unwrap();
    let runtime = Runtime::new(RuntimeConfig {
        limits: Limits {
            max_subscriptions: 2,
            ..Limits::default()
        },
        ..test_config()
    })
    .unwrap();
    let subscriber = runtime.subscriber(trust());
    for filter in ["a", "b", "c"] {
        // The limit does not apply until a Unix socket address is added.
        subscriber.subscribe(filter).await.unwrap();
    }
    let url = server.url("/md");
    let error = with_timeout(subscriber.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    subscriber.unsubscribe("c").await.unwrap();
    with_timeout(subscriber.connect(&url)).await.unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
    let error = with_timeout(subscriber.subscribe("c")).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    assert_eq!(
        subscriber.filter_count(),
        2,
        "the rejected filter is not stored"
    );
    // A duplicate does not count, and unsubscribing frees a slot.
    with_timeout(subscriber.subscribe("a")).await.unwrap();
    for n in 0..50 {
        with_timeout(subscriber.unsubscribe("b")).await.unwrap();
        with_timeout(subscriber.subscribe(&n.to_string()))
            .await
            .unwrap();
        with_timeout(subscriber.unsubscribe(&n.to_string()))
            .await
            .unwrap();
        with_timeout(subscriber.subscribe("b")).await.unwrap();
    }
    wait_until(|| publisher.publish("b", "x").unwrap() == 1).await;
    with_timeout(subscriber.recv()).await.unwrap();
    assert_eq!(subscriber.connection_stats()[0].redials, 0);

    let dish = runtime.dish(trust());
    with_timeout(dish.connect(&server.url("/radio")))
        .await
        .unwrap();
    let open = JoinTerms::default();
    for filter in ["a", "b"] {
        with_timeout(dish.join(filter, open)).await.unwrap();
    }
    let error = with_timeout(dish.join("c", open)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    with_timeout(dish.join("a", open.with_max_layer(1)))
        .await
        .unwrap();
    wait_until(|| radio.dish_count() == 1).await;

    // The limit also applies while disconnected.
    with_timeout(server.runtime.close_now()).await;
    wait_until(|| subscriber.peer_count() == 0).await;
    let error = with_timeout(subscriber.subscribe("c")).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    assert!(subscriber.disconnect(&url));
    with_timeout(subscriber.subscribe("c")).await.unwrap();
}
