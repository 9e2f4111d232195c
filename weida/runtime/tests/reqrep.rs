//! Tests of request/reply.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod common;

use common::{Server, client, stays_pending, with_timeout};
use tokio::io::AsyncReadExt as _;
use weida::{Error, ErrorCode, Replier, TransferMeta, Trust};

/// Echoes every request until the replier closes.
async fn echo(replier: Replier) {
    while let Ok(mut request) = replier.accept().await {
        let body = request.body().read_capped(1 << 20).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    }
}

#[tokio::test]
async fn reply_carries_the_servers_identity() {
    let server = Server::start().await;
    let replier = server.listener.replier("/echo").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/echo")))
        .await
        .unwrap();
    assert_eq!(requester.peer_count(), 1);
    let echo_task = tokio::task::JoinSet::from_iter([echo(replier)]);
    let reply = with_timeout(requester.request(b"hello")).await.unwrap();
    let peer_key = reply.meta().peer.as_ref().and_then(|peer| peer.key());
    assert_eq!(peer_key, Some(server.fingerprint), "the server's key");
    assert_eq!(reply.meta().endpoint, None);
    assert_eq!(with_timeout(reply.collect(64)).await.unwrap(), b"hello");
    drop(echo_task);
}

#[tokio::test]
async fn concurrent_exchanges_do_not_interleave() {
    let server = Server::start().await;
    let replier = server.listener.replier("/echo").unwrap();
    let _echo_task = tokio::task::JoinSet::from_iter([echo(replier)]);
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/echo")))
        .await
        .unwrap();
    let request_one = |n: u32| {
        let requester = &requester;
        async move {
            let reply = requester.request(&n.to_be_bytes()).await.unwrap();
            assert_eq!(reply.collect(4).await.unwrap(), n.to_be_bytes());
        }
    };
    with_timeout(futures_util::future::join_all((0..200).map(request_one))).await;
}

#[tokio::test]
async fn dropped_request_fails_with_no_reply() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let (result, request) = tokio::join!(with_timeout(requester.request(b"?")), async {
        drop(with_timeout(replier.accept()).await.unwrap());
    });
    let () = request;
    let error = result.unwrap_err();
    assert!(matches!(error, Error::NoReply), "{error}");
    assert!(!error.is_definite_failure());
}

#[tokio::test]
async fn refuse_sends_the_given_code() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    for code in [
        ErrorCode::Rejected,
        ErrorCode::UnknownEndpoint,
        ErrorCode::Unsupported,
        ErrorCode::NoReply,
    ] {
        let (result, ()) = tokio::join!(with_timeout(requester.request(&[7; 4096])), async {
            with_timeout(replier.accept())
                .await
                .unwrap()
                .refuse(code)
                .await;
        });
        let expected = Error::from(code).to_string();
        assert_eq!(result.unwrap_err().to_string(), expected);
    }
}

#[tokio::test]
async fn unknown_and_wrong_paths_return_typed_errors() {
    let server = Server::start().await;
    let _puller = server.listener.puller("/pull").unwrap();
    let _publisher = server.listener.publisher("/pub").unwrap();
    let runtime = client();
    for (path, expected) in [
        ("/nope", Error::UnknownEndpoint),
        ("/pull", Error::Unsupported),
        ("/pub", Error::Unsupported),
    ] {
        let requester = runtime.requester(Trust::by_address());
        with_timeout(requester.connect(&server.url(path)))
            .await
            .unwrap();
        for body in [&b"small"[..], &[0; 2 << 20]] {
            let error = with_timeout(requester.request(body)).await.unwrap_err();
            assert_eq!(error.to_string(), expected.to_string(), "{path}");
        }
        assert_eq!(
            requester.peer_count(),
            1,
            "a rejection keeps the connection open"
        );
    }
}

#[tokio::test]
async fn request_and_reply_stream_concurrently() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let serve = async {
        let mut incoming = with_timeout(replier.accept()).await.unwrap();
        let mut body = incoming.take_body();
        let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
        let mut byte = [0];
        while with_timeout(body.read(&mut byte)).await.unwrap() == 1 {
            response.write_all(&byte).await.unwrap();
        }
        response.finish().unwrap();
    };
    let send = async {
        let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
            .await
            .unwrap();
        request.write_all(b"0").await.unwrap();
        let mut reply = with_timeout(reply.recv()).await.unwrap();
        for n in b'1'..b'9' {
            // Send each byte only after the previous one has been echoed.
            let mut echoed = [0];
            with_timeout(reply.read_exact(&mut echoed)).await.unwrap();
            assert_eq!(echoed, [n - 1]);
            request.write_all(&[n]).await.unwrap();
        }
        request.finish().unwrap();
        assert_eq!(
            with_timeout(reply.read_chunk(16)).await.unwrap().unwrap(),
            "8"
        );
        assert_eq!(with_timeout(reply.read_chunk(16)).await.unwrap(), None);
    };
    tokio::join!(serve, send);
}

#[tokio::test]
async fn canceled_resolves_when_the_requester_leaves() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    request.write_all(b"?").await.unwrap();
    let incoming = with_timeout(replier.accept()).await.unwrap();
    let mut canceled = Box::pin(incoming.canceled());
    assert!(stays_pending(&mut canceled).await);
    let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
    drop(reply);
    with_timeout(canceled).await;
    let error = with_timeout(async {
        loop {
            if let Err(error) = response.write_all(b"more").await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(matches!(error, Error::Canceled), "{error}");
}

#[tokio::test]
async fn a_reply_inherits_the_trace_unless_it_has_its_own() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let trace = weida::new_trace();
    let meta = TransferMeta::default().with_trace(trace);
    let (reply, ()) = tokio::join!(with_timeout(requester.request_with(meta, b"")), async {
        let incoming = with_timeout(replier.accept()).await.unwrap();
        assert_eq!(incoming.meta().trace, Some(trace));
        let meta = TransferMeta::default();
        incoming.reply(meta).await.unwrap().finish().unwrap();
    });
    assert_eq!(reply.unwrap().meta().trace, Some(trace));
    let (reply, ()) = tokio::join!(with_timeout(requester.request(b"")), async {
        let incoming = with_timeout(replier.accept()).await.unwrap();
        assert_eq!(incoming.meta().trace, None, "no trace context is generated");
        let meta = TransferMeta::default();
        incoming.reply(meta).await.unwrap().finish().unwrap();
    });
    assert_eq!(reply.unwrap().meta().trace, None);
}

#[tokio::test]
async fn full_accept_queue_applies_backpressure() {
    let config = weida::RuntimeConfig {
        endpoint_queue: 2,
        ..weida::RuntimeConfig::default()
    };
    let server = Server::with_config(config).await;
    let replier = server.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let mut requests: Vec<_> = (0..8).map(|_| Box::pin(requester.request(b"?"))).collect();
    for request in &mut requests {
        assert!(
            stays_pending(request).await,
            "no request has been accepted yet"
        );
    }
    // No request was dropped or rejected.
    let serve = async {
        for _ in 0..8 {
            let incoming = with_timeout(replier.accept()).await.unwrap();
            let meta = TransferMeta::default();
            incoming.reply(meta).await.unwrap().finish().unwrap();
        }
    };
    let (replies, ()) = tokio::join!(
        with_timeout(futures_util::future::join_all(requests)),
        serve
    );
    assert!(replies.iter().all(Result::is_ok));
}
