//! Interoperability of one-way transfers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn pushes_arrive_with_their_metadata() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for len in [0, 1, 64, 1024, 70_000] {
        let meta = client::TransferMeta::default()
            .with_topic("cmd.7")
            .with_content_type("t/x");
        with_timeout("send", pusher.send_with(meta, &test_payload(len)))
            .await
            .unwrap();
        let transfer = with_timeout("arrival", puller.recv()).await.unwrap();
        assert_eq!(transfer.meta().endpoint.as_deref(), Some("/jobs"));
        assert_eq!(transfer.meta().topic.as_deref(), Some("cmd.7"));
        assert_eq!(transfer.meta().content_type.as_deref(), Some("t/x"));
        assert!(
            transfer.meta().peer.is_none(),
            "an anonymous client has no identity"
        );
        assert!(
            with_timeout("body", transfer.collect(len + 1))
                .await
                .unwrap()
                == test_payload(len)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_small_pushes_arrive_once_each() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let sending = async {
        for number in 0..1000u32 {
            pusher.send(&number.to_be_bytes()).await.unwrap();
        }
    };
    let receiving = async {
        let mut seen = std::collections::BTreeSet::new();
        while seen.len() < 1000 {
            let body = puller.recv().await.unwrap().collect(16).await.unwrap();
            assert!(
                seen.insert(u32::from_be_bytes(body.try_into().unwrap())),
                "no duplicate"
            );
        }
    };
    with_timeout("a thousand", async { tokio::join!(sending, receiving) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_large_push_reports_the_cause() {
    let server = Server::start().await;
    let _replier = server.listener.replier("/ask").unwrap();
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let push = async |path: &str| {
        let pusher = client.pusher(client::Trust::by_address());
        with_timeout("connect", pusher.connect(&server.url(path)))
            .await
            .unwrap();
        let mut transfer = pusher.open(client::TransferMeta::default()).await.unwrap();
        // Exceeds the stream window, so that the rejection is always observed.
        let written = with_timeout(
            "the write",
            transfer.write_all(&test_payload(2 * 1024 * 1024)),
        )
        .await;
        match written {
            Ok(()) => with_timeout("the receipt", transfer.finish().unwrap().delivered()).await,
            Err(error) => Err(error),
        }
    };
    assert!(matches!(
        push("/nope").await,
        Err(client::Error::UnknownEndpoint)
    ));
    assert!(matches!(
        push("/ask").await,
        Err(client::Error::Unsupported)
    ));
    let dropping = async { drop(puller.recv().await.unwrap()) };
    let ((), result) = tokio::join!(dropping, push("/jobs"));
    assert!(matches!(result, Err(client::Error::Rejected)), "{result:?}");
    let capped = async { puller.recv().await.unwrap().collect(1000).await };
    let (oversized, result) = tokio::join!(capped, push("/jobs"));
    assert!(oversized.is_err());
    assert!(matches!(result, Err(client::Error::Rejected)), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_push_fails_the_reader() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let mut transfer = pusher.open(client::TransferMeta::default()).await.unwrap();
    transfer.write_all(&test_payload(4096)).await.unwrap();
    let incoming = with_timeout("arrival", puller.recv()).await.unwrap();
    transfer.cancel();
    assert!(matches!(
        with_timeout("the end", incoming.collect(1 << 20)).await,
        Err(server::Error::Canceled)
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_stream_arrives_intact() {
    use tokio::io::AsyncReadExt;
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let body = test_payload(64 * 1024 * 1024);
    let sending = async {
        let mut transfer = pusher.open(client::TransferMeta::default()).await.unwrap();
        for chunk in body.chunks(256 * 1024) {
            transfer.write_all(chunk).await.unwrap();
        }
        transfer.finish().unwrap().delivered().await.unwrap();
    };
    let receiving = async {
        let mut received = Vec::new();
        puller
            .recv()
            .await
            .unwrap()
            .read_to_end(&mut received)
            .await
            .unwrap();
        received
    };
    let ((), received) = with_timeout("64 MiB", async { tokio::join!(sending, receiving) }).await;
    assert!(received == body);
}
