//! Two peers that announce the same routing ID to a ROUTER with handover.

use std::time::Duration;

use tokio::time::timeout;
use weida_testkit::wait_until;
use weida_zmq::{Context, DealerSocket, DuplicatePolicy, EventKind, RouterSocket, SocketOptions};

use crate::sockets::support::{RawPeer, with_timeout};

const IDENTITY: &[u8] = b"\x08Identity\0\0\0\x03ann";

fn handover_router(context: &Context) -> RouterSocket {
    let options = SocketOptions::new().router_duplicate(DuplicatePolicy::Handover);
    RouterSocket::with_options(context, options).unwrap()
}

#[tokio::test]
async fn displaced_connection_is_held_until_the_routing_id_is_free() {
    let router = handover_router(&Context::new());
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let mut old = RawPeer::connect_with(endpoint.as_str(), "DEALER", IDENTITY, 1).await;
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    let mut new = RawPeer::connect_with(endpoint.as_str(), "DEALER", IDENTITY, 1).await;
    assert_eq!(old.read_frame().await, (4, b"\x04PING\0\0".to_vec()));
    assert_eq!(router.peers().len(), 1);

    old.send(b"\x00\x07ignored\x04\x07\x04PING\0\0").await;
    assert_eq!(old.read_frame().await, (4, b"\x04PONG".to_vec()));
    assert_eq!(router.counters().dropped_unwanted, 1);
    router.send(["ann", "for the new one"]).await.unwrap();
    assert_eq!(new.read_frame().await, (0, b"for the new one".to_vec()));

    drop(new);
    assert!(old.read_to_end().await.is_empty());
}

#[tokio::test]
async fn live_peers_do_not_evict_each_other() {
    for transport in ["tcp://127.0.0.1:*", "inproc://handover"] {
        let context = Context::new();
        let router = handover_router(&context);
        let mut handshakes = router.monitor(EventKind::HANDSHAKE_SUCCEEDED);
        let endpoint = router.bind(transport).unwrap();
        let options = SocketOptions::new()
            .routing_id("ann")
            .reconnect_ivl(Duration::from_millis(1));
        let [old, new] = [options.clone(), options]
            .map(|options| DealerSocket::with_options(&context, options).unwrap());
        for dealer in [&old, &new] {
            dealer.connect(&endpoint).unwrap();
            with_timeout(handshakes.next()).await.unwrap();
        }
        let third = timeout(Duration::from_millis(200), handshakes.next()).await;
        assert!(third.is_err(), "{transport}: the old peer came back");
        router.send(["ann", "first"]).await.unwrap();
        assert_eq!(with_timeout(new.recv()).await.unwrap()[0], "first");

        drop(new);
        with_timeout(handshakes.next()).await.unwrap();
        wait_until(|| router.peers().len() == 1).await;
        router.send(["ann", "second"]).await.unwrap();
        assert_eq!(with_timeout(old.recv()).await.unwrap()[0], "second");
    }
}
