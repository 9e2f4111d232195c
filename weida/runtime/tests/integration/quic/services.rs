//! Tests of what a long-running service relies on: owned streams, errors that end it, and a
//! graceful end.
#![expect(clippy::disallowed_methods, reason = "a program spawns its own tasks")]

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use weida::{
    ConsumerOptions, Error, Identity, ReconnectPolicy, Requester, Runtime, RuntimeConfig,
    TransferMeta, Trust,
};

use crate::common::{Server, TEST_TIMEOUT, client, stays_pending, test_config, with_timeout};

async fn connect(server: &Server) -> Requester {
    let requester = client().requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    requester
}

async fn ask(requester: Requester, text: &'static str) -> weida::Result<Vec<u8>> {
    requester.request(text).await?.collect(64).await
}

#[tokio::test]
async fn stream_owns_its_endpoint_and_sends_take_any_bytes() {
    let server = Server::start().await;
    let (pusher, puller) = server.push_pull(&client(), "/x").await;
    let messages = puller.messages(8);
    drop(puller);
    let received = tokio::spawn(messages.take(4).collect::<Vec<_>>());
    pusher.send(b"1").await.unwrap();
    pusher.send("2").await.unwrap();
    pusher.send(vec![b'3']).await.unwrap();
    pusher.send(Bytes::from("4")).await.unwrap();
    let received = with_timeout(received).await.unwrap();
    for (message, expected) in received.into_iter().zip(["1", "2", "3", "4"]) {
        let message = message.unwrap();
        assert_eq!(message.payload_bytes(), expected);
        assert_eq!(message.payload_bytes().as_ptr(), message.payload().as_ptr());
    }
}

#[tokio::test]
async fn every_pattern_returns_the_error_with_which_it_gave_up() {
    let server = Server::start().await;
    let other = Identity::generate().unwrap().fingerprint().unwrap();
    let url = format!("weida://{other}@{}/x", server.binding.local_addr());
    let runtime = client();
    macro_rules! assert_gives_up {
        ($endpoint:expr, $($call:tt)*) => {
            let endpoint = $endpoint;
            endpoint.connect_lazy(&url).unwrap();
            // A send succeeds for as long as the endpoint is connecting.
            let error = with_timeout(Box::pin(async {
                loop {
                    match endpoint.$($call)*.await {
                        Ok(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                        Err(error) => break error,
                    }
                }
            }));
            let error = error.await;
            assert!(matches!(error, Error::Untrusted(_)), "{endpoint:?}: {error}");
        };
    }
    let trust = Trust::by_address;
    assert_gives_up!(runtime.subscriber(trust()), recv_message(8));
    assert_gives_up!(runtime.dish(trust()), recv());
    assert_gives_up!(runtime.pair(trust()), recv());
    assert_gives_up!(runtime.pair(trust()), send("x"));
    assert_gives_up!(runtime.pusher(trust()), send("x"));
    assert_gives_up!(runtime.requester(trust()), request("x"));
    assert_gives_up!(runtime.surveyor(trust()), survey("x", TEST_TIMEOUT));
    assert_gives_up!(runtime.listener().bus("/bus", trust()).unwrap(), send("x"));
    assert_gives_up!(runtime.queue_producer(trust()), send("x"));
    assert_gives_up!(
        runtime.queue_consumer(trust(), ConsumerOptions::default()),
        recv()
    );
}

#[tokio::test(start_paused = true)]
async fn server_that_never_answered_is_unreachable() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let key = Identity::generate().unwrap().fingerprint().unwrap();
    let url = format!("weida://{key}@{}/x", silent.local_addr().unwrap());
    let impatient = RuntimeConfig {
        send_timeout: Some(Duration::from_secs(1)),
        ..test_config()
    };
    let without_retries = RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..test_config()
    };
    for config in [impatient, without_retries] {
        let requester = Runtime::new(config).unwrap().requester(Trust::by_address());
        let error = requester.connect(&url).await.unwrap_err();
        assert!(matches!(error, Error::Unreachable), "{error}");
        requester.connect_lazy(&url).unwrap();
        let error = requester.request("?").await.unwrap_err();
        assert!(matches!(error, Error::Unreachable), "{error}");
    }
}

#[tokio::test]
async fn shutdown_and_drain_answer_accepted_requests_and_refuse_the_others() {
    for is_drain in [false, true] {
        let config = RuntimeConfig {
            linger: TEST_TIMEOUT,
            ..test_config()
        };
        let server = Server::with_config(config).await;
        let replier = server.listener.replier("/x").unwrap();
        let requester = connect(&server).await;
        let accepted = tokio::spawn(ask(requester.clone(), "accepted"));
        let mut request = with_timeout(replier.accept()).await.unwrap();
        request.body().read_capped(64).await.unwrap();
        let (queued, refusal) = requester.open(TransferMeta::default()).await.unwrap();
        with_timeout(queued.finish().unwrap().delivered())
            .await
            .unwrap();

        let runtime = server.runtime.clone();
        let mut ended = tokio::spawn(async move {
            if is_drain {
                assert_eq!(runtime.drain(TEST_TIMEOUT).await.outstanding, 0);
            } else {
                runtime.shutdown().await;
            }
        });
        let failure = with_timeout(refusal.recv_detailed()).await.unwrap_err();
        assert!(failure.is_shutdown(), "{failure}");
        let late = with_timeout(ask(requester, "late")).await;
        assert!(matches!(late, Err(Error::Rejected)), "{late:?}");
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        assert!(stays_pending(&mut ended).await, "the reply is not finished");
        reply.write_all(b"answered").await.unwrap();
        reply.finish().unwrap();
        assert_eq!(with_timeout(accepted).await.unwrap().unwrap(), b"answered");
        with_timeout(ended).await.unwrap();
    }
}

#[tokio::test]
async fn drain_counts_a_request_that_outlasts_its_deadline() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let _asked = tokio::spawn(ask(connect(&server).await, "slow"));
    let _request = with_timeout(replier.accept()).await.unwrap();
    let drained = with_timeout(server.runtime.drain(Duration::from_millis(10))).await;
    assert_eq!(drained.outstanding, 1);
}

#[cfg(feature = "tower")]
#[tokio::test]
async fn service_outlives_panics_and_finishes_its_calls_after_the_signal() {
    use std::sync::Arc;

    use tokio::sync::{Barrier, oneshot};
    use weida::service::IncomingMessage;

    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let requester = connect(&server).await;
    let step = Arc::new(Barrier::new(2));
    let service_step = Arc::clone(&step);
    let service = tower::service_fn(move |request: IncomingMessage| {
        assert_ne!(request.payload(), b"in the call");
        let step = Arc::clone(&service_step);
        async move {
            assert_ne!(request.payload(), b"in the future");
            step.wait().await;
            step.wait().await;
            Ok::<_, Error>(request.payload_bytes())
        }
    });
    let (stop, stopped) = oneshot::channel();
    let serving = tokio::spawn(replier.serve_with_shutdown(64, service, stopped));
    let slow = tokio::spawn(ask(requester.clone(), "slow"));
    with_timeout(step.wait()).await;
    for text in ["in the call", "in the future"] {
        let reply = with_timeout(ask(requester.clone(), text)).await;
        assert!(matches!(reply, Err(Error::NoReply)), "{reply:?}");
    }
    stop.send(()).unwrap();
    let late = with_timeout(ask(requester.clone(), "late")).await;
    assert!(matches!(late, Err(Error::Rejected)), "{late:?}");
    step.wait().await;
    assert_eq!(with_timeout(slow).await.unwrap().unwrap(), b"slow");
    with_timeout(serving).await.unwrap().unwrap();
}

#[cfg(all(feature = "serde", feature = "cli"))]
#[test]
fn fingerprint_is_serialized_as_its_text() {
    use weida::Fingerprint;

    let key = Fingerprint::from_bytes([7; 32]);
    let json = serde_json::to_string(&key).unwrap();
    assert_eq!(json, format!("\"{key}\""));
    assert_eq!(serde_json::from_str::<Fingerprint>(&json).unwrap(), key);
    assert!(serde_json::from_str::<Fingerprint>("\"sha256:07\"").is_err());
}
