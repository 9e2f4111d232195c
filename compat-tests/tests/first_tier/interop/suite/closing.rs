//! Interoperability of drains, shutdowns and disconnects.

use weida_testkit::{TIMEOUT, wait_for};

use super::*;

#[tokio::test]
async fn drain_delivers_finished_pushes() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for number in 0..100u8 {
        pusher.send(&[number]).await.unwrap();
    }
    drop(pusher);
    // Receive during the drain: alpha.11 delivers only the streams that it has accepted before the
    // close. On a single thread, the server cannot fall behind the client.
    let receiving = async {
        for _ in 0..100 {
            let transfer = with_timeout("arrival", puller.recv()).await.unwrap();
            transfer.collect(8).await.unwrap();
        }
    };
    let drain = with_timeout("the drain", client.drain(TIMEOUT));
    let (drained, ()) = tokio::join!(drain, receiving);
    assert_eq!(drained.outstanding, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_outlives_its_handle_and_ends_with_its_runtime() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let url = server.url("/jobs");
    let Server {
        runtime,
        listener,
        binding,
        ..
    } = server;
    let client = client_runtime();
    let pusher = client.pusher(client::Trust::by_address());
    with_timeout("connect", pusher.connect(&url)).await.unwrap();
    drop(binding);
    with_timeout("send", pusher.send(b"old")).await.unwrap();
    drop(with_timeout("arrival", puller.recv()).await.unwrap());
    let other = client_runtime();
    let late = other.pusher(client::Trust::by_address());
    with_timeout("connect", late.connect(&url)).await.unwrap();
    with_timeout("send", late.send(b"new")).await.unwrap();
    drop(with_timeout("arrival", puller.recv()).await.unwrap());

    drop((puller, listener));
    with_timeout("shutdown", runtime.shutdown()).await;
    wait_for("both clients to notice the shutdown", || {
        pusher.peer_count() + late.peer_count() == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_close_during_a_request_is_indeterminate() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = client_runtime();
    let requester = client.requester(client::Trust::by_address());
    with_timeout("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let closing = async {
        let mut request = replier.accept().await.unwrap();
        request.body().read_capped(64).await.unwrap();
        server.binding.close().await;
        drop(request);
    };
    let ((), outcome) = with_timeout("the outcome", async {
        tokio::join!(closing, requester.request(b"x"))
    })
    .await;
    assert!(
        matches!(outcome, Err(client::Error::Indeterminate)),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_client_reconnects() {
    let server = Server::start_with(
        server::RuntimeConfig::for_test(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::ClientTrust::AnyKey),
        loopback(),
    )
    .await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let identity = client::Identity::generate().unwrap();
    let key = identity
        .fingerprint()
        .unwrap()
        .to_string()
        .parse::<server::Fingerprint>()
        .unwrap();
    let pusher =
        client.pusher(client::ClientTls::new(client::Trust::by_address()).with_identity(identity));
    let mut events = pusher.events();
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    with_timeout("send", pusher.send(b"1")).await.unwrap();
    drop(with_timeout("arrival", puller.recv()).await.unwrap());
    assert_eq!(server.binding.disconnect(key), 1);
    with_timeout("reconnect", async {
        let mut lost = false;
        loop {
            match events.recv().await.expect("the endpoint is alive") {
                client::PeerEvent::Lost { .. } => lost = true,
                client::PeerEvent::Connected { .. } if lost => break,
                _ => {}
            }
        }
    })
    .await;
    with_timeout("send", pusher.send(b"2")).await.unwrap();
    assert_eq!(
        with_timeout("arrival", puller.recv())
            .await
            .unwrap()
            .collect(8)
            .await
            .unwrap(),
        b"2"
    );
}
