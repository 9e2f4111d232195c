//! Tests of request/reply.

use weida::{Error, Replier, TransferMeta, Trust};

use crate::common::{Server, client, with_timeout};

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
async fn reply_inherits_the_trace_unless_it_has_its_own() {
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
