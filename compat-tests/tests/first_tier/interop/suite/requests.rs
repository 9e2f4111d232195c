//! Interoperability of requests and replies.

use super::*;

async fn echo(replier: server::Replier) {
    loop {
        let Ok(mut request) = replier.accept().await else {
            return;
        };
        let mut meta = server::TransferMeta::default();
        if let Some(content_type) = request.meta().content_type.clone() {
            meta = meta.with_content_type(content_type);
        }
        if let Some(topic) = request.meta().topic.clone() {
            meta = meta.with_topic(topic);
        }
        let mut body = request.take_body();
        let mut reply = request.reply(meta).await.unwrap();
        tokio::io::copy(&mut body, &mut reply).await.unwrap();
        drop(reply.finish().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_and_metadata_are_echoed() {
    let server = Server::start().await;
    let serving = echo(server.listener.replier("/echo").unwrap());
    let client = client_runtime();
    let requester = client.requester(client::Trust::by_address());
    let requesting = async {
        with_timeout("connect", requester.connect(&server.url("/echo")))
            .await
            .unwrap();
        for len in [0, 1, 64, 16_383, 16_384, 1_048_576] {
            let body = test_payload(len);
            let meta = client::TransferMeta::default()
                .with_content_type("x/y")
                .with_topic("a.k")
                .with_content_len(len as u64);
            let reply = with_timeout("reply", requester.request_with(meta, &body))
                .await
                .unwrap();
            assert_eq!(reply.meta().content_type.as_deref(), Some("x/y"));
            assert_eq!(reply.meta().topic.as_deref(), Some("a.k"));
            assert!(
                with_timeout("body", reply.collect(len + 1)).await.unwrap() == body,
                "{len} bytes"
            );
        }
    };
    tokio::select! {
        () = serving => panic!("the replier ended"),
        () = requesting => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_and_reply_exceed_the_connection_window() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = Server::start().await;
    let serving = echo(server.listener.replier("/echo").unwrap());
    let client = client_runtime();
    let requester = client.requester(client::Trust::by_address());
    let requesting = async {
        with_timeout("connect", requester.connect(&server.url("/echo")))
            .await
            .unwrap();
        let body = test_payload(20 * 1024 * 1024);
        let (mut transfer, reply) = requester
            .open(client::TransferMeta::default())
            .await
            .unwrap();
        let sending = async {
            AsyncWriteExt::write_all(&mut transfer, &body)
                .await
                .unwrap();
            transfer.finish().unwrap().delivered().await.unwrap();
        };
        let receiving = async {
            let mut incoming = reply.recv().await.unwrap();
            let mut received = Vec::new();
            incoming.read_to_end(&mut received).await.unwrap();
            received
        };
        let ((), received) = with_timeout("echo", async { tokio::join!(sending, receiving) }).await;
        assert!(received == body);
    };
    tokio::select! {
        () = serving => panic!("the replier ended"),
        () = requesting => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rejection_maps_to_its_error() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let _puller = server.listener.puller("/jobs").unwrap();
    let _publisher = server.listener.publisher("/md").unwrap();
    let client = client_runtime();

    let request_to = async |path: &str| {
        let requester = client.requester(client::Trust::by_address());
        with_timeout("connect", requester.connect(&server.url(path)))
            .await
            .unwrap();
        with_timeout("outcome", requester.request(b"x")).await
    };
    assert!(matches!(
        request_to("/nope").await,
        Err(client::Error::UnknownEndpoint)
    ));
    assert!(matches!(
        request_to("/ask/").await,
        Err(client::Error::UnknownEndpoint)
    ));
    assert!(matches!(
        request_to("/jobs").await,
        Err(client::Error::Unsupported)
    ));
    assert!(matches!(
        request_to("/md").await,
        Err(client::Error::Unsupported)
    ));

    let responding = async {
        replier
            .accept()
            .await
            .unwrap()
            .refuse(server::ErrorCode::Rejected)
            .await;
        replier
            .accept()
            .await
            .unwrap()
            .refuse(server::ErrorCode::UnknownEndpoint)
            .await;
        drop(replier.accept().await.unwrap());
        replier
            .accept()
            .await
            .unwrap()
            .reply(server::TransferMeta::default())
            .await
            .unwrap()
            .finish()
            .unwrap()
    };
    let requesting = async {
        assert!(matches!(
            request_to("/ask").await,
            Err(client::Error::Rejected)
        ));
        assert!(matches!(
            request_to("/ask").await,
            Err(client::Error::UnknownEndpoint)
        ));
        assert!(matches!(
            request_to("/ask").await,
            Err(client::Error::NoReply)
        ));
        let reply = request_to("/ask").await.unwrap();
        assert_eq!(
            with_timeout("empty reply", reply.collect(10))
                .await
                .unwrap(),
            b""
        );
    };
    let (_delivery, ()) = tokio::join!(responding, requesting);
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_inherits_the_trace_context() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = client_runtime();
    let requester = client.requester(client::Trust::by_address());
    with_timeout("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let trace = client::new_trace();
    let meta = client::TransferMeta::default().with_trace(trace);
    let serve = async {
        let request = replier.accept().await.unwrap();
        assert_eq!(
            request.meta().trace.as_ref().map(ToString::to_string),
            Some(trace.to_string())
        );
        request
            .reply(server::TransferMeta::default())
            .await
            .unwrap()
            .finish()
            .unwrap()
    };
    let (_delivery, reply) = with_timeout("exchange", async {
        tokio::join!(serve, requester.request_with(meta, b"x"))
    })
    .await;
    assert_eq!(
        reply
            .unwrap()
            .meta()
            .trace
            .as_ref()
            .map(ToString::to_string),
        Some(trace.to_string())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_reply_stream_cancels_the_request() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = client_runtime();
    let requester = client.requester(client::Trust::by_address());
    with_timeout("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let (transfer, reply) = requester
        .open(client::TransferMeta::default())
        .await
        .unwrap();
    drop(transfer.finish().unwrap());
    let request = with_timeout("request", replier.accept()).await.unwrap();
    let canceled = request.canceled();
    drop(reply);
    with_timeout("the cancel", canceled).await;
}
