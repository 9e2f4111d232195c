//! Ends: drains, shutdowns, disconnects. `[wire 30]`

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_lets_finished_pushes_arrive() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let pusher = client.pusher(client::Trust::by_address());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for number in 0..100u8 {
        pusher.send(&[number]).await.unwrap();
    }
    drop(pusher);
    // Taken while it drains: the published release hands out only what its tasks have seen when the close comes, for which
    // a drain of ours lingers.
    let arrivals = async {
        for _ in 0..100 {
            let transfer = soon("arrival", puller.recv()).await.unwrap();
            transfer.collect(8).await.unwrap();
        }
    };
    let drain = soon("the drain", client.drain(Duration::from_secs(10)));
    let (drained, ()) = tokio::join!(drain, arrivals);
    assert_eq!(drained.outstanding, 0);
}

/// The handle of a binding is not the binding: it serves until it is closed, or its runtime ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_binding_outlives_its_handle_and_ends_with_its_runtime() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let url = server.url("/jobs");
    let Server {
        runtime,
        listener,
        binding,
        ..
    } = server;
    let client = dialler();
    let pusher = client.pusher(client::Trust::by_address());
    soon("connect", pusher.connect(&url)).await.unwrap();
    drop(binding);
    soon("send", pusher.send(b"old")).await.unwrap();
    drop(soon("arrival", puller.recv()).await.unwrap());
    let other = dialler();
    let late = other.pusher(client::Trust::by_address());
    soon("connect", late.connect(&url)).await.unwrap();
    soon("send", late.send(b"new")).await.unwrap();
    drop(soon("arrival", puller.recv()).await.unwrap());

    drop((puller, listener));
    soon("the end", runtime.shutdown()).await;
    eventually("both to notice", || {
        pusher.peer_count() + late.peer_count() == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_leaves_while_asked_leaves_the_outcome_unknown() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let client = dialler();
    let requester = client.requester(client::Trust::by_address());
    soon("connect", requester.connect(&server.url("/ask")))
        .await
        .unwrap();
    let leaving = async {
        let mut request = replier.accept().await.unwrap();
        request.body().read_capped(64).await.unwrap();
        server.binding.close().await;
        drop(request);
    };
    let ((), outcome) = soon("the outcome", async {
        tokio::join!(leaving, requester.request(b"x"))
    })
    .await;
    assert!(
        matches!(outcome, Err(client::Error::Indeterminate)),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disconnected_peer_hears_of_it_and_may_return() {
    let server = Server::with(
        server::RuntimeConfig::default(),
        server::Identity::generate().unwrap(),
        |identity| server::ServerTls::new(identity).require_client(server::ClientTrust::AnyKey),
        loopback(),
    )
    .await;
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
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
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    soon("send", pusher.send(b"1")).await.unwrap();
    drop(soon("arrival", puller.recv()).await.unwrap());
    assert_eq!(server.binding.disconnect(key), 1);
    soon("reconnect", async {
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
    soon("send", pusher.send(b"2")).await.unwrap();
    assert_eq!(
        soon("arrival", puller.recv())
            .await
            .unwrap()
            .collect(8)
            .await
            .unwrap(),
        b"2"
    );
}
